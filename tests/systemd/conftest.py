"""A copy of the checkout, and the Debian package that is built in it."""

import os
import shutil
from pathlib import Path

import pytest

from tests.systemd.cache import REPOSITORY
from tests.systemd.clone import run_in_clone
from tests.systemd.document import bash_blocks


@pytest.fixture(scope="session")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the checkout. All tests share it, so that the dependencies are installed only once."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    directory = tmp_path_factory.mktemp("install") / "clone"
    generated = shutil.ignore_patterns(".venv*", ".*_cache", ".hypothesis", "__pycache__", "dist", "try")
    shutil.copytree(REPOSITORY, directory, symlinks=True, ignore=generated)
    return directory


@pytest.fixture(scope="session")
def package(clone: Path) -> Path:
    """The package that the installation guide builds. The build must change nothing outside dist/."""
    if shutil.which("dh") is None:
        pytest.skip("needs dh: apt-get install debhelper")
    (commands,) = bash_blocks("systemd.md", "1. Build the package")
    before = set(clone.rglob("*"))
    run_in_clone(commands, clone)
    (built,) = clone.glob("dist/pinfold_*.deb")
    assert set(clone.rglob("*")) - before - {built.parent} == {built}
    return built
