"""The version of pinfold and the commit that it was built from."""

import subprocess
from pathlib import Path

from pinfold import __version__

NOTE = "commit.txt"  # written by hatch_build.py into wheels and sdists


def build_commit(package_directory: Path = Path(__file__).parents[1]) -> str:
    """Return the abbreviated commit hash, with `-dirty` appended if files were modified.

    Returns "unknown" if the package is neither a build nor a Git checkout.

    package_directory: the directory of the installed package.
    """
    try:
        return (package_directory / NOTE).read_text(encoding="ascii").strip()
    except OSError, UnicodeDecodeError:
        return _read_commit_from_git(package_directory.parents[1]) or "unknown"


def _read_commit_from_git(root: Path) -> str:
    if not (root / ".git").exists():
        return ""
    command = ["git", "-C", str(root), "describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]
    try:
        result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=10)
    except OSError, subprocess.SubprocessError:
        return ""
    return result.stdout.strip() if result.returncode == 0 else ""


def version_text() -> str:
    """Return the output of `pinfold --version`."""
    return f"pinfold {__version__} (commit {build_commit()})"
