"""The release targets reject wrong input before they build or push anything. tests/e2e/test_release.py builds a release."""

import os
import re
import shutil
import subprocess
import sys
import tarfile

import pytest

from pinfold import __version__
from release.building import CHECKOUT, run
from release.versions import UNRELEASED, find_mismatches
from tests.e2e import packages

VERSIONED = ("CHANGELOG.md", "debian/changelog", "charts/pinfold/Chart.yaml", "examples/kubernetes/daemonset.yaml")


@pytest.fixture
def tree(tmp_path):
    """A copy of the files that the quick targets read."""
    for name in ("charts", "debian", "examples/kubernetes", "release"):
        shutil.copytree(CHECKOUT / name, tmp_path / name)
    (tmp_path / "agent/pinfold").mkdir(parents=True)
    for name in ("Makefile", "CHANGELOG.md", "agent/pinfold/__init__.py"):
        shutil.copy(CHECKOUT / name, tmp_path / name)
    return tmp_path


def make(tree, *arguments, **variables):
    if shutil.which("make") is None:
        pytest.skip("make is not installed")
    environment = {"PATH": os.environ["PATH"], "HOME": str(tree), "PYTHON": sys.executable, **variables}
    return subprocess.run(["make", *arguments], cwd=tree, env=environment, capture_output=True, text=True, check=False)


def test_checkout_has_one_version():
    assert find_mismatches(CHECKOUT, __version__) == []


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("name", VERSIONED)
def test_release_stops_at_a_file_with_another_version(tree, name):
    (tree / name).write_text((tree / name).read_text().replace(__version__, "9.8.7"))
    done = make(tree, "release", "REGISTRY=localhost")
    assert f"{name} has 9.8.7, but agent/pinfold/__init__.py has {__version__}; " in done.stderr
    assert "check-version] Error" in done.stderr
    assert not (tree / "dist").exists()


def test_tag_must_name_the_version_of_a_finished_changelog(tree):
    (tree / "CHANGELOG.md").write_text(f"## {__version__}\n\n{UNRELEASED}\n")
    assert UNRELEASED in make(tree, "check-version", f"GIT_TAG=v{__version__}").stderr
    (tree / "CHANGELOG.md").write_text(f"## {__version__}\n")
    assert make(tree, "check-version", f"GIT_TAG=v{__version__}").returncode == 0
    assert "the tag is v9.8.7" in make(tree, "check-version", "GIT_TAG=v9.8.7").stderr


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("registry", ["", "REGISTRY", "team", "oci://localhost", "localhost/", "localhost/Team"])
def test_malformed_registry_is_rejected(tree, registry):
    for target in ("release", "push"):
        done = make(tree, target, f"REGISTRY={registry}")
        assert (done.returncode, done.stdout) == (2, "")
        assert f"REGISTRY is '{registry}'; set it to a host" in done.stderr


@pytest.mark.parametrize("registry", ["localhost:5000", "registry.example", "registry.example:443/a-b/c_d"])
def test_manifests_name_only_the_image_of_the_registry(tree, registry):
    assert make(tree, "manifests", f"REGISTRY={registry}").returncode == 0
    with tarfile.open(tree / f"dist/pinfold-{__version__}-manifests.tar.gz") as archive:
        text = "".join(archive.extractfile(member).read().decode() for member in archive if member.isfile())
    assert set(re.findall(r'image: "?(\S*pinfold[^"\s]*)', text)) == {f"{registry}/pinfold:{__version__}"}


def test_smoke_test_ignores_the_kubeconfig_of_the_environment(tree):
    done = make(tree, "test-smoke", "NODE=node1", KUBECONFIG=str(tree / "kubeconfig"))
    assert (done.returncode, done.stdout) == (2, "")
    assert "name the cluster and the node" in done.stderr


def test_every_page_installs_the_chart_that_the_guide_builds():
    """The chart of the clone names the image of localhost, and the guide pushes no chart to the registry."""
    command = re.compile(r"helm (upgrade|install) .*charts/pinfold(?!/values)")  # a values file of the clone is fine
    assert [page.name for page in CHECKOUT.glob("docs/**/*.md") if command.search(page.read_text())] == []


@pytest.mark.real
def test_nothing_is_pushed_if_the_chart_names_another_registry(tree):
    helm = f"HELM={packages.helm()}/helm"
    assert make(tree, "chart", helm, "REGISTRY=localhost/first").returncode == 0
    done = make(tree, "push", helm, "REGISTRY=localhost/second", "BUILDER=false")
    assert (done.returncode, done.stdout) == (2, "")
    assert "dist/ has no chart for localhost/second" in done.stderr


@pytest.mark.real
def test_workflows_pass_actionlint():
    programs = packages.actionlint()
    assert run([f"{programs}/actionlint", f"-shellcheck={programs}/shellcheck"], CHECKOUT) == ""
