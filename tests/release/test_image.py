"""The container image builds from the checkout, on a base image assembled from Debian packages, and runs."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from pinfold import __version__
from release.lock import locked
from tests.e2e.images import base_archive
from tests.systemd.cache import memory_directory

ROOT = Path(__file__).resolve().parents[2]
pytestmark = [pytest.mark.real, pytest.mark.timeout(1800)]


class Buildah:
    """Runs buildah with a private image store."""

    def __init__(self, directory: Path) -> None:
        self.options = (
            "--root",
            str(directory / "store"),
            "--runroot",
            str(directory / "run"),
            "--storage-driver",
            "vfs",
        )

    def __call__(self, *arguments: str | Path) -> str:
        command = ["buildah", *self.options, *map(str, arguments)]
        done = subprocess.run(command, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL)
        assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
        return done.stdout.strip()

    def run(self, image: str, *command: str) -> str:
        container = self("from", "--pull-never", image)
        return self("run", "--isolation", "chroot", container, "--", *command)


@pytest.fixture
def folder() -> Iterator[Path]:
    with memory_directory() as directory:
        yield directory


@pytest.mark.exhaustive("image")
def test_the_containerfile_builds_from_a_clone_and_the_image_runs(folder: Path) -> None:
    for tool in ("buildah", "mmdebstrap"):
        if shutil.which(tool) is None:
            pytest.skip(f"{tool} is not installed: apt-get install {tool}")
    buildah = Buildah(folder)
    buildah("pull", f"docker-archive:{base_archive()}")
    buildah(
        "build",
        *("--isolation", "chroot", "--pull-never"),
        *("--file", ROOT / "examples/kubernetes/Containerfile", "--tag", "localhost/pinfold:test", ROOT),
    )
    assert buildah.run("localhost/pinfold:test", "pinfold", "--version").startswith(f"pinfold {__version__}")
    assert "NUMA node 0" in buildah.run("localhost/pinfold:test", "pinfold", "topology")
    installed = buildah.run("localhost/pinfold:test", "pip", "freeze", "--exclude", "pinfold")
    pins = {entry.split()[0] for entry in locked("runtime").values()}
    assert set(installed.lower().replace("_", "-").split()) == pins
