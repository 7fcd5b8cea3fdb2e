"""Extracts the previous release from this repository's history, as a baseline for comparisons."""

import subprocess
from pathlib import Path

from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import CannotRunError
from tests.release.earlier import COMMITS, PREVIOUS


def checkout(directory: Path, *paths: str) -> Path:
    """Extract the release, or only some paths of it, into a new directory. Raises CannotRunError."""
    commit = COMMITS[PREVIOUS]
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit, *paths], capture_output=True, check=False)
    if archive.returncode:
        raise CannotRunError(f"needs a git clone with commit {commit}")
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return directory
