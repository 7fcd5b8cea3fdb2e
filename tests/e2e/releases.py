"""The images, manifests and charts of earlier releases, for upgrade tests."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

from agent import __version__
from tests.systemd.cache import REPOSITORY

COMMITS = {"0.1.0": "cebf10e", "0.2.0": "8a4be03", "0.3.0": "c5f1b90e"}


def import_release(cluster, version: str, *paths: str) -> Path:
    """Build the image of a release and import it on all nodes. Return a directory with these paths of its tree."""
    command = ["git", "-C", REPOSITORY, "archive", COMMITS[version], "agent", *paths]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"the checkout lacks commit {COMMITS[version]}")
    directory = cluster.directory / f"released-{version}"
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extractall(directory)
    (directory / "Containerfile").write_text(
        f"FROM localhost/pinfold:{__version__}\nCOPY agent /released/agent\nENV PYTHONPATH=/released\n"
        "RUN python3 -m compileall -q /released\n"
    )
    image, saved = f"localhost/pinfold:{version}", directory / "image.tar"
    cluster.run("buildah", "build", "-t", image, directory)
    cluster.run("buildah", "push", image, f"docker-archive:{saved}:{image}")
    for node in (cluster, *cluster.workers.values()):
        node.run("ctr", "-n", "k8s.io", "images", "import", saved)
    saved.unlink()
    return directory
