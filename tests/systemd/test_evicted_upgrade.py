"""An upgrade starts no evicted service. The steps are in `evictions/upgrade.py`."""

import platform
import shutil
import subprocess
import tarfile

import pytest

from release import bundle
from tests.release.earlier import extract_release
from tests.systemd import cache
from tests.systemd.document import bash_blocks
from tests.systemd.two_boots import run_boots, step

pytestmark = [pytest.mark.real, pytest.mark.exhaustive("nspawn"), pytest.mark.timeout(900)]
RELEASE = "0.9.0"  # the last one whose links lead to a file that the current package lacks


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    job, dist = (tmp_path_factory.mktemp(name) for name in ("job", "dist"))
    previous = extract_release(RELEASE, job / "previous")
    bundle.build_wheel(previous, previous)
    with tarfile.open(bundle.make(dist, cache.PYTHON, platform.machine())) as archive:
        archive.extractall(dist / "unpacked")
    shutil.move(next((dist / "unpacked").iterdir()), job / "bundle")
    (before_pip,) = bash_blocks("upgrade.md", "Upgrade with pip")
    (job / "step.sh").write_text(before_pip)
    return run_boots("evictions.upgrade", job, 1, tmp_path_factory)


@pytest.mark.parametrize("name", ["with_pip", "with_bundle"])
def test_evicted_service_cannot_start_during_an_upgrade_and_returns_afterwards(results, name):
    seen = step(results, name)
    assert (seen["exit"], seen["attempts"], seen["runs"][1]) == (0, [1], seen["runs"][0])
    assert seen["targets"] == ["agent/node/state/holds.py", "pinfold/__init__.py"]
    assert seen["returned"] == {"cache.service": "active"}


def test_removal_deletes_the_files_that_the_upgrade_has_kept(results):
    assert step(results, "removed") == {"left": []}


def test_debian_package_has_the_targets_of_all_stored_links(package):
    """dpkg replaces a file atomically, so a file that both versions have is never missing."""
    paths = subprocess.run(["dpkg", "--contents", package], capture_output=True, text=True, check=True).stdout.split()
    for target in ("pinfold/__init__.py", "agent/node/state/holds.py"):
        assert f"./usr/lib/pinfold/site-packages/{target}" in paths
