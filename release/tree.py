"""Builds the directory that both the Debian package and the offline bundle install.

bin/            python3, pinfold and kubectl-pinfold
lib/            the standard library and the shared libraries; see interpreter.py
site-packages/  pinfold and its locked dependencies
share/          the systemd units, the man page, the shell completions and the interpreter's licenses
"""

import os
import sys
import tempfile
import zipfile
from collections.abc import Iterable, Sequence
from pathlib import Path

from release import PYTHON, interpreter
from release.building import CHECKOUT, BuildError, run
from release.lock import locked

# manylinux tags that run on glibc 2.34 and later (Debian 12, RHEL 9); pip does not accept a range
PLATFORMS = ("manylinux2014", "manylinux_2_17", "manylinux_2_28", "manylinux_2_34")
COMMANDS = frozendict({"pinfold": "pinfold.__main__", "kubectl-pinfold": "pinfold.commands.kubectl"})
# -I ignores PYTHONPATH and the user's site-packages.
_COMMAND = f"#!/{interpreter.PREFIX}/bin/python3 -I\nfrom {{module}} import main\n\nmain()\n"
# Stored links of evicted services can lead through lib/pythonVERSION/site-packages, and to this file. Without these paths,
# an upgrade would let those services start. See `pinfold.pins.inhibitor_links`.
_FORMER_PYTHONS = ("3.11", "3.12", "3.13", "3.14")
_FORMER_LINK_TARGET = "agent/node/state/holds.py"


def install(prefix: Path, machine: str) -> None:
    """Build the tree in `prefix`, for an architecture as `uname -m` prints it. Raises BuildError."""
    interpreter.install(prefix, machine)
    with tempfile.TemporaryDirectory() as temporary:
        wheels = Path(temporary)
        download(requirements(), wheels, PYTHON, machine)
        build_wheel(wheels)
        unpack(sorted(wheels.glob("*.whl")), prefix)
    for version in (*_FORMER_PYTHONS, PYTHON):
        (prefix / f"lib/python{version}").mkdir(exist_ok=True)
        (prefix / f"lib/python{version}/site-packages").symlink_to("../../site-packages")
    _write(prefix / "site-packages" / _FORMER_LINK_TARGET, b"")
    for name, module in COMMANDS.items():
        _write(prefix / "bin" / name, _COMMAND.format(module=module).encode())
        (prefix / "bin" / name).chmod(0o755)
    compile_bytecode(prefix)


def compile_bytecode(prefix: Path) -> None:
    """Write the bytecode of all modules, which the agent's sandbox cannot do. It is the same for every architecture.

    Python does not compare it with the sources, because an installation does not keep their modification times.
    """
    if not sys.version.startswith(f"{PYTHON}."):
        raise BuildError(f"{sys.executable} cannot write bytecode for Python {PYTHON}; build with that version")
    options = ("-qf", "-j0", "--invalidation-mode=unchecked-hash", f"-s{prefix}", f"-p/{interpreter.PREFIX}")
    run([sys.executable, "-I", "-m", "compileall", *options, str(prefix)])


def requirements() -> tuple[str, ...]:
    """Return the locked run-time dependencies, as entries of a requirements file."""
    return tuple(locked("runtime").values())


def download(wanted: Sequence[str], directory: Path, python: str, machine: str) -> None:
    """Download the wheels of the locked requirements `wanted` for CPython `python` ("3.15") on `machine` ("x86_64")."""
    abi = f"cp{python.replace('.', '')}"
    target = [f"--python-version={python}", "--implementation=cp", f"--abi={abi}", "--abi=abi3", "--abi=none"]
    platforms = [f"--platform={name}_{machine}" for name in PLATFORMS]
    _run_pip(["download", "--only-binary=:all:", f"--dest={directory}", *target, *platforms], wanted)


def build_wheel(directory: Path, source: Path = CHECKOUT) -> Path:
    """Build pinfold's wheel from `source` with the locked build backend, and return its path in `directory`."""
    with tempfile.TemporaryDirectory() as tools:
        _run_pip(["install", "--no-compile", f"--target={tools}"], locked("build").values())
        command = [sys.executable, "-B", "-m", "hatchling", "build", "--target=wheel", f"--directory={directory}"]
        run(command, source, {**os.environ, "PYTHONPATH": tools})
    (wheel,) = directory.glob("pinfold-*.whl")
    return wheel


def _run_pip(arguments: Sequence[str], wanted: Iterable[str]) -> None:
    with tempfile.NamedTemporaryFile("w", encoding="utf-8") as listing:  # pip accepts hashes only in a file
        print(*wanted, sep="\n", file=listing, flush=True)
        run([sys.executable, "-m", "pip", *arguments, "--quiet", "--no-deps", f"--requirement={listing.name}"])


def unpack(wheels: Iterable[Path], prefix: Path) -> None:
    """Unpack wheels into the site-packages of `prefix`, and their shared data into `prefix` itself."""
    for wheel in wheels:
        with zipfile.ZipFile(wheel) as archive:
            for name in filter(_is_needed, archive.namelist()):
                _, is_shared, shared_name = name.partition(".data/data/")
                _write(prefix / shared_name if is_shared else prefix / "site-packages" / name, archive.read(name))


def _is_needed(name: str) -> bool:
    """Omit directories, C sources, and the RECORD, without which pip leaves a package alone."""
    return not name.endswith(("/", ".dist-info/RECORD", ".c", ".cc", ".h", ".pyx"))


def _write(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
