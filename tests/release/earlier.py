"""The source trees of earlier releases, from the git history."""

import compileall
import io
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.systemd.cache import REPOSITORY

COMMITS = {
    "0.1.0": "cebf10e",
    "0.2.0": "8a4be03",
    "0.3.0": "c5f1b90e",
    "0.4.0": "2e76204e",
    "0.5.0": "d89a9b0f",
    "0.6.0": "32841cff",
    "0.7.0": "676f84b0",
    "0.8.0": "10838a5a",
    "0.9.0": "4900b82b",
    "0.10.0": "eb899226",
}
PREVIOUS = list(COMMITS)[-1]


def extract_release(version: str, directory: Path, *paths: str) -> Path:
    """Extract these paths of a release or commit, or all of it, into the directory, and return that."""
    command = ["git", "-C", REPOSITORY, "archive", COMMITS.get(version, version), *paths]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"the checkout lacks commit {COMMITS.get(version, version)}")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extractall(directory)
    return directory


def find_package(tree: Path) -> Path:
    """Return the package of a source tree whose name `python -m` runs. Up to 0.9.0, that is `agent`."""
    return tree / "agent/pinfold" if (tree / "agent/pinfold").is_dir() else tree / "agent"


def find_import_root(tree: Path) -> Path:
    """Return the directory from which Python imports the packages of a source tree."""
    return find_package(tree).parent


def pack_release(version: str, directory: Path) -> Path:
    """Return an archive with the package of an earlier release, and its bytecode."""
    tree = find_import_root(extract_release(version, directory / version, "agent"))
    assert compileall.compile_dir(tree, quiet=1)
    path = directory / f"{version}.tar"
    with tarfile.open(path, "w") as archive:
        archive.add(tree, version)
    return path
