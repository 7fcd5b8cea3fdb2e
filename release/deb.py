"""Builds the Debian package with dpkg-buildpackage: `python3 -m release.deb [--output dist]`.

The build runs in a temporary copy of the source, so the checkout stays clean. debian/rules does the work. This module needs
only the standard library, and the build needs debhelper and micromamba.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import format_datetime
from pathlib import Path

from pinfold import __version__
from pinfold.support.version import NOTE, build_commit
from pinfold.tools.manual import ATTACHMENTS
from release.building import CHECKOUT, BuildError, check_output_directory, run

SOURCE = (
    *("agent", "completion", "debian", "docs", "man", "release", "systemd"),
    *("LICENSE", "README.md", "hatch_build.py", "pyproject.toml", "requirements.lock"),
    *ATTACHMENTS.values(),
)
_INSTALL_TOOLS = "on Debian 12, Ubuntu 24.04 or later, run as root: apt-get install debhelper"


def make(output: Path, source: Path = CHECKOUT) -> Path:
    """Build the package in `output`, in place of any earlier one, and return its path. Raises BuildError."""
    if shutil.which("dpkg-buildpackage") is None:
        raise BuildError(f"dpkg-buildpackage is missing; {_INSTALL_TOOLS}")
    try:
        run(["dpkg-checkbuilddeps", "-I"], source)
    except BuildError as error:
        raise BuildError(f"{str(error).splitlines()[-1]}; {_INSTALL_TOOLS}") from error
    check_output_directory(output)
    with tempfile.TemporaryDirectory() as temporary:
        tree = Path(temporary) / "pinfold"
        copy_source(source, tree)
        (tree / "agent/pinfold" / NOTE).write_text(build_commit(source / "agent/pinfold"), encoding="ascii")
        _add_changelog_entry(tree / "debian/changelog", source)
        # No compiler is needed, because the dependencies are installed from wheels.
        options = ("--build=binary", "--no-sign", "--no-pre-clean", "--ignore-builtin-builddeps")
        run(["dpkg-buildpackage", *options], tree, {**os.environ, "PYTHON": sys.executable})
        (built,) = tree.parent.glob("pinfold_*.deb")
        output.mkdir(parents=True, exist_ok=True)
        for earlier in output.glob("pinfold_*.deb"):  # so that `apt install ./pinfold_*.deb` names one file
            earlier.unlink()
        return Path(shutil.copy(built, output))


def copy_source(source: Path, tree: Path) -> None:
    """Copy the files that the build needs from the checkout `source` to the new directory `tree`."""
    for name in SOURCE:
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        if (source / name).is_dir():
            shutil.copytree(source / name, tree / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(source / name, tree / name)


def package_version(committed: datetime) -> str:
    """Return the version of the package. It includes the time of the commit, so that apt upgrades to any later build."""
    return f"{__version__}+{committed:%Y%m%d%H%M%S}"


def _add_changelog_entry(path: Path, source: Path) -> None:
    committed = datetime.now(UTC)
    if (source / ".git").exists():
        with suppress(OSError, ValueError, subprocess.SubprocessError):
            seconds = subprocess.check_output(["git", "-C", source, "log", "-1", "--format=%ct"])
            committed = datetime.fromtimestamp(int(seconds), UTC)
    maintainer = run(["dpkg-parsechangelog", f"--file={path}", "--show-field=Maintainer"]).splitlines()[-1]
    entry = (
        f"pinfold ({package_version(committed)}) unstable; urgency=medium\n\n"
        f"  * Build of commit {build_commit(source / 'agent/pinfold')}.\n\n -- {maintainer}  {format_datetime(committed)}\n\n"
    )
    path.write_text(entry + path.read_text(encoding="utf-8"), encoding="utf-8")


def main() -> None:
    """Parse the command line and build the package."""
    parser = argparse.ArgumentParser(prog="python3 -m release.deb", description=__doc__)
    parser.add_argument("--output", type=Path, default=CHECKOUT / "dist")
    try:
        print(make(parser.parse_args().output))
    except BuildError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
