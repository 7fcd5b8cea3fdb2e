"""Builds the offline bundle: one archive with checksums that installs pinfold on a node without network access.

Run `python -m release.bundle [--python 3.11] [--output dist]` in a checkout, on a machine with network access. The
archive contains wheels/ (pinfold, its dependencies, and pip), install.sh, uninstall.sh, BUNDLE.txt (version and supported
machines) and SHA256SUMS. The systemd units, the man page and the shell completions are in pinfold's wheel.
"""

import argparse
import gzip
import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path

from pinfold import __version__
from pinfold.support.version import build_commit
from release import OLDEST_PYTHON
from release.lock import CHECKOUT, locked

SCRIPTS = [Path(__file__).with_name(name) for name in ("install.sh", "uninstall.sh")]
# manylinux tags that run on glibc 2.34 and later (Debian 12, RHEL 9); pip does not accept a range
PLATFORMS = ("manylinux2014", "manylinux_2_17", "manylinux_2_28", "manylinux_2_34")
_DEBIAN_ARCHITECTURES = {"amd64": "x86_64", "arm64": "aarch64"}


class BuildError(Exception):
    """A build command failed. The message contains its output."""


def requirements() -> tuple[str, ...]:
    """Return the locked run-time dependencies, as entries of a requirements file."""
    return tuple(locked("runtime").values())


def download(wanted: Sequence[str], directory: Path, python: str, machine: str) -> None:
    """Download the wheels of the locked requirements `wanted` for CPython `python` ("3.11") on `machine` ("x86_64")."""
    abi = f"cp{python.replace('.', '')}"
    target = [f"--python-version={python}", "--implementation=cp", f"--abi={abi}", "--abi=abi3", "--abi=none"]
    platforms = [f"--platform={name}_{machine}" for name in PLATFORMS]
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--only-binary=:all:", f"--dest={directory}"]
    with tempfile.NamedTemporaryFile("w", encoding="utf-8") as listing:  # pip accepts hashes only in a file
        print(*wanted, sep="\n", file=listing, flush=True)
        run([*pip, *target, *platforms, "--no-deps", f"--requirement={listing.name}"])


def build_wheel(directory: Path, source: Path = CHECKOUT) -> Path:
    """Build pinfold's wheel from `source` with the installed (locked) build backend."""
    run([sys.executable, "-m", "build", "--wheel", "--no-isolation", f"--outdir={directory}", str(source)])
    (wheel,) = directory.glob("pinfold-*.whl")
    return wheel


def make(output: Path, python: str, machine: str) -> Path:
    """Build the archive and its checksum file in `output`, and return the archive's path. Raises BuildError."""
    _check_requirements(python, machine)
    check_output_directory(output)
    name = f"pinfold-{__version__}-offline-cp{python.replace('.', '')}-linux_{machine}"
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary) / name
        wheels = root / "wheels"
        wheels.mkdir(parents=True)
        download([*requirements(), locked("build")["pip"]], wheels, python, machine)
        own = build_wheel(wheels)
        for script in SCRIPTS:
            shutil.copy(script, root)
        (root / "BUNDLE.txt").write_text(_about(own, python, machine), encoding="utf-8")
        (root / "SHA256SUMS").write_text(_sums(root), encoding="ascii")
        output.mkdir(parents=True, exist_ok=True)
        archive = output / f"{name}.tar.gz"
        pack(root, archive)
    archive.with_name(f"{archive.name}.sha256").write_text(f"{_sha256(archive)}  {archive.name}\n", encoding="ascii")
    return archive


def _check_requirements(python: str, machine: str) -> None:
    version, oldest = re.fullmatch(r"(\d+)\.(\d+)", python, re.ASCII), ".".join(map(str, OLDEST_PYTHON))
    if version is None or tuple(map(int, version.groups())) < OLDEST_PYTHON:
        raise BuildError(f"--python {python}: must be {oldest} or later, without a patch version")
    if machine in _DEBIAN_ARCHITECTURES:
        raise BuildError(f"--machine {machine}: use the name that uname -m prints, {_DEBIAN_ARCHITECTURES[machine]}")
    if missing := [name for name in ("pip", "build", "hatchling") if find_spec(name) is None]:
        raise BuildError(f"{sys.executable} lacks {', '.join(missing)}; run `make venv`, and use .venv/bin/python")


def check_output_directory(output: Path) -> None:
    """Raise BuildError unless `output` is a writable directory, or can be created."""
    existing = next(each for each in (output, *output.absolute().parents) if os.path.lexists(each))
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        raise BuildError(f"--output {output}: {existing} is not a writable directory")


def _about(own: Path, python: str, machine: str) -> str:
    return (
        f"{own.stem}, commit {build_commit()}\nneeds Python {python} and {machine}, glibc 2.34 or later, systemd 252 or later\n"
        "as root: ./install.sh    (./install.sh --help describes the steps)\n"
        "to remove: ./uninstall.sh\n"
    )


def _sums(root: Path) -> str:
    files = sorted(path for path in root.rglob("*") if path.is_file())
    return "".join(f"{_sha256(path)}  {path.relative_to(root)}\n" for path in files)


def _sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def pack(root: Path, archive: Path) -> None:
    """Pack `root` into a reproducible .tar.gz, which does not depend on the user or the time."""

    def plain(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid = member.gid = 0
        member.uname = member.gname = "root"
        member.mtime = 0
        member.mode = 0o755 if member.isdir() or member.name.endswith(".sh") else 0o644
        return member

    with (
        archive.open("wb") as raw,
        gzip.GzipFile(filename="", fileobj=raw, mode="wb", mtime=0) as packed,
        tarfile.open(fileobj=packed, mode="w", format=tarfile.PAX_FORMAT) as tar,
    ):
        for path in [root, *sorted(root.rglob("*"))]:
            tar.add(path, str(path.relative_to(root.parent)), recursive=False, filter=plain)


def run(command: Sequence[str], directory: Path | None = None, environment: Mapping[str, str] | None = None) -> str:
    """Run a command and return its combined stdout and stderr.

    environment: the complete environment; None to inherit this process's.

    Raises BuildError if the command fails.
    """
    done = subprocess.run(
        command,
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode:
        raise BuildError(f"{' '.join(command)} failed:\n{done.stdout}")
    return done.stdout


def main() -> None:
    """Parse the command line and build the bundle."""
    parser = argparse.ArgumentParser(prog="python -m release.bundle", description=__doc__)
    parser.add_argument(
        "--python", default=f"{sys.version_info.major}.{sys.version_info.minor}", help="Python version of the nodes"
    )
    parser.add_argument(
        "--machine", default=platform.machine(), help="architecture of the nodes, as printed by uname -m"
    )
    parser.add_argument("--output", type=Path, default=CHECKOUT / "dist")
    arguments = parser.parse_args()
    try:
        print(make(arguments.output, arguments.python, arguments.machine))
    except BuildError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
