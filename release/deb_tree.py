"""Installs pinfold and its locked dependencies for the Debian package. debian/rules runs `python -m release.deb_tree`.

The result is a virtual environment of the system's python3 that works with every version in PYTHONS. Their site-packages are
one directory, in which the extension modules differ by their file names.
"""

import argparse
import re
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import Distribution
from pathlib import Path

from release.bundle import BuildError, download, requirements, run
from release.lock import CHECKOUT, locked

PYTHONS = ("3.11", "3.12", "3.13", "3.14", "3.15")  # as in debian/control and the classifiers in pyproject.toml
PREFIX = "usr/lib/pinfold"
COMMANDS = {"pinfold": "pinfold.__main__", "kubectl-pinfold": "pinfold.commands.kubectl"}
# -I ignores PYTHONPATH and the user's site-packages.
_COMMAND = f"#!/{PREFIX}/bin/python3 -I\nfrom {{module}} import main\n\nmain()\n"
_LICENSE_FILE = re.compile(r"(LICEN[CS]E|COPYING|NOTICE).*")
# Debian has these texts in /usr/share/common-licenses.
_COMMON_LICENSES = {
    "Apache-2.0": r"Apache License\s+Version 2\.0, January 2004.*?limitations under the License\.",
    "LGPL-2.1": r"GNU LESSER GENERAL PUBLIC LICENSE\s+Version 2\.1.*That's all there is to it!",
    "MPL-2.0": r"Mozilla Public License,? [Vv]ersion 2\.0.*defined by the Mozilla Public License, v\. 2\.0\.",
}


def install(root: Path, machine: str) -> None:
    """Install the environment and the commands below `root`, for the architecture `machine`. Raises BuildError."""
    prefix = root / PREFIX
    site = prefix / "site-packages"
    with tempfile.TemporaryDirectory() as temporary, ThreadPoolExecutor() as pool:
        work = Path(temporary)
        jobs = [pool.submit(download, requirements(), work / python, python, machine) for python in PYTHONS]
        own = _build_wheel(work)
        for job in jobs:
            job.result()
        unpack([own, *(*sorted((work / python).glob("*.whl")) for python in PYTHONS)], site)
    for python in PYTHONS:
        (prefix / f"lib/python{python}").mkdir(parents=True)
        (prefix / f"lib/python{python}/site-packages").symlink_to("../../site-packages")
    (prefix / "pyvenv.cfg").write_text("home = /usr/bin\ninclude-system-site-packages = false\n", encoding="ascii")
    (prefix / "bin").mkdir()
    (prefix / "bin/python3").symlink_to("/usr/bin/python3")
    (root / "usr/bin").mkdir(exist_ok=True)
    for name, module in COMMANDS.items():
        (root / "usr/bin" / name).write_text(_COMMAND.format(module=module), encoding="ascii")


def _build_wheel(work: Path) -> Path:
    listing = work / "build.txt"
    listing.write_text("".join(entry for name, entry in locked("build").items() if name != "pip"), encoding="utf-8")
    run(
        [
            sys.executable,
            "-m",
            "pip",
            "install",
            "--quiet",
            "--no-compile",
            "--no-deps",
            "--require-hashes",
            f"--requirement={listing}",
        ]
    )
    run([sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={work}"], CHECKOUT)
    (wheel,) = work.glob("pinfold-*.whl")
    return wheel


def unpack(wheels: Iterable[Path], site: Path) -> None:
    """Unpack wheels into one directory. Raises BuildError if the builds for two Python versions have conflicting files."""
    for wheel in {each.name: each for each in wheels}.values():
        with zipfile.ZipFile(wheel) as archive:
            for name in filter(_is_needed, archive.namelist()):
                path, content = site / name, archive.read(name)
                if path.exists() and ".dist-info/" not in name and path.read_bytes() != content:
                    raise BuildError(f"{wheel.name}: {name} differs between Python versions")
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content)


def _is_needed(name: str) -> bool:
    """Omit directories, files outside site-packages, C sources, and the RECORD, without which pip leaves a package alone."""
    return not name.endswith(("/", ".dist-info/RECORD", ".c", ".cc", ".h", ".pyx")) and ".data/" not in name


def move_licenses(site: Path, copyright_file: Path) -> None:
    """Append the license files of the bundled libraries to the copyright file. Raises BuildError if a library has none."""
    with copyright_file.open("a", encoding="utf-8") as stream:
        for directory in sorted(site.glob("*.dist-info"), key=lambda path: path.name.lower()):
            found = Distribution.at(directory)
            authors = found.metadata.get_all("Author") or found.metadata.get_all("Author-email")
            title = f"{found.name} {found.version}" + (f" by {', '.join(authors)}" if authors else "")
            files = sorted(
                path for path in directory.rglob("*") if path.is_file() and _LICENSE_FILE.fullmatch(path.name)
            )
            if not files:
                raise BuildError(f"{directory.name} has no license file")
            for file in files:
                if found.name != "pinfold":
                    text = _refer_to_common_licenses(file.read_text(encoding="utf-8"))
                    stream.write(f"\n{'=' * 78}\n{title}, {file.name}:\n\n{text.strip()}\n")
                file.unlink()
            shutil.rmtree(directory / "licenses", ignore_errors=True)


def _refer_to_common_licenses(text: str) -> str:
    for name, pattern in _COMMON_LICENSES.items():
        text = re.sub(pattern, f"The {name} license; see /usr/share/common-licenses/{name}.", text, flags=re.DOTALL)
    return text


def main() -> None:
    """Parse the command line and fill the package's directory."""
    parser = argparse.ArgumentParser(prog="python -m release.deb_tree", description=__doc__)
    parser.add_argument("root", type=Path, help="the package's directory, which has the copyright file already")
    parser.add_argument("machine", help="the architecture, as printed by uname -m")
    arguments = parser.parse_args()
    try:
        install(arguments.root, arguments.machine)
        move_licenses(arguments.root / PREFIX / "site-packages", arguments.root / "usr/share/doc/pinfold/copyright")
    except BuildError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
