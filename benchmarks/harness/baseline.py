"""Extracts a release, by default 0.1.0, from this repository's history, as a baseline for comparisons."""

from __future__ import annotations

import subprocess
from pathlib import Path

from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import CannotRunError

BASELINE = "cebf10e"


def checkout(directory: Path, *paths: str, commit: str = BASELINE) -> Path:
    """Extract the release, or only some paths of it, into a new directory. Raises CannotRunError."""
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit, *paths], capture_output=True, check=False)
    if archive.returncode:
        raise CannotRunError(f"needs a git clone with commit {commit}")
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return directory
