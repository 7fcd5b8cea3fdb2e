"""An upgrade from an earlier release's package or bundle starts no evicted service, and unpins nothing.

The steps are in `evictions/upgrade.py`.
"""

import platform
import shutil
import sys
import tarfile
from pathlib import Path

import pytest

from release import PYTHON, bundle, tree
from tests.e2e import packages
from tests.release.earlier import COMMITS, extract_release
from tests.systemd import cache
from tests.systemd.document import bash_blocks
from tests.systemd.two_boots import run_boots, step

pytestmark = [pytest.mark.real, pytest.mark.exhaustive("nspawn"), pytest.mark.timeout(1500)]
OLD_SITE = f"lib/python{cache.DEBIAN_PYTHON}/site-packages"
# What each release builds with its own tools. The links of 0.9.0 lead to a file that only the installers still provide.
BUILDS = {
    "0.9.0": [f"bundle --python={cache.DEBIAN_PYTHON}"],
    "0.10.0": [f"bundle --python={cache.DEBIAN_PYTHON}", f"bundle --python={PYTHON}", "deb"],
}


def build_release(version: str) -> Path:
    """Return the cached tree of an earlier release, with its builds in dist/."""

    def build(directory: Path) -> None:
        extract_release(version, directory)
        for arguments in BUILDS[version]:
            cache.run(["env", "-C", str(directory), sys.executable, "-m", *f"release.{arguments}".split()])

    return cache.kept("release", (COMMITS[version], *BUILDS[version]), build)


@pytest.fixture(scope="module")
def results(package, tmp_path_factory):
    job, dist = (tmp_path_factory.mktemp(name) for name in ("job", "dist"))
    with tarfile.open(bundle.make(dist, platform.machine())) as archive:
        archive.extractall(dist / "unpacked")
    shutil.move(next((dist / "unpacked").iterdir()), job / "bundle")
    shutil.copy(package, job)
    tree.build_wheel(job)
    (job / "pip.sh").write_text("\n".join(bash_blocks("upgrade.md", "Upgrade with pip")))
    (job / "python").write_text(cache.DEBIAN_PYTHON.replace(".", ""))
    binds = {"/complete-python": packages.python().parent, "/wheels": cache.dependency_wheels(PYTHON)}
    for version in BUILDS:
        (job / version).mkdir()
        binds[f"/job/{version}"] = build_release(version)
    return run_boots("evictions.upgrade", job, 1, tmp_path_factory, binds)


@pytest.mark.parametrize(
    ("name", "prefix", "old_target", "new_site"),
    [
        ("bundle", "/opt/pinfold", f"{OLD_SITE}/pinfold/__init__.py", "site-packages"),
        (
            "bundle_with_the_same_python",
            "/opt/pinfold",
            f"lib/python{PYTHON}/site-packages/pinfold/__init__.py",
            "site-packages",
        ),
        ("older_bundle", "/opt/pinfold", f"{OLD_SITE}/agent/node/state/holds.py", "site-packages"),
        ("pip", "/opt/pinfold", f"{OLD_SITE}/pinfold/__init__.py", f"lib/python{PYTHON}/site-packages"),
        ("package", "/usr/lib/pinfold", f"{OLD_SITE}/pinfold/__init__.py", "site-packages"),
    ],
)
def test_upgrade_keeps_a_pin_and_an_eviction_and_the_removal_leaves_nothing(
    results, name, prefix, old_target, new_site
):
    seen = step(results, name)
    assert (seen["exit"], seen["attempts"], seen["gaps"], seen["runs"][1]) == (0, [1], 0, seen["runs"][0])
    assert [cpusets for _, cpusets in seen["pins"]] == [["24-25"]]
    assert seen["targets"] == [f"{prefix}/{old_target}", f"{prefix}/{new_site}/pinfold/__init__.py"]
    assert seen["python"].startswith(f"Python {PYTHON}.")
    assert (seen["returned"], seen["left"]) == ({"cache.service": "active"}, [])
