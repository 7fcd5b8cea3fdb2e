"""Installs pinfold from registries in the cluster's network: as the guide describes, and as a release from a fresh clone."""

import json
import os
import re
import shutil
import sys
from contextlib import contextmanager
from importlib.metadata import distributions

import pytest

from pinfold import __version__
from release import PYTHON
from release.building import run
from tests.e2e import packages
from tests.e2e.cluster import AGENT, NODE
from tests.e2e.guide import SECTIONS, commands
from tests.e2e.node import POLLING
from tests.e2e.workloads import ONE_CPU, assert_pinned, pod
from tests.harness.waiting import wait_until
from tests.systemd.cache import REPOSITORY, dependency_wheels

pytestmark = [pytest.mark.real, pytest.mark.exhaustive("release"), pytest.mark.timeout(1800)]

HOST = "10.200.0.1:5000"  # on the first node, so the API server's certificate is valid for it
PLAIN_HOST = "10.200.0.1:5001"  # without TLS
REGISTRY = f"{PLAIN_HOST}/releases"
NAME = f"pinfold-{__version__}"
IMAGE = f"{REGISTRY}/pinfold:{__version__}"
CACHE_LAYERS = "BUILDAH_LAYERS=true"


@contextmanager
def run_registry(machine, scheme, host, **http):
    storage = {"filesystem": {"rootdirectory": f"/var/lib/registry-{scheme}"}}
    config = machine.directory / f"registry-{scheme}.yaml"
    config.write_text(json.dumps({"version": "0.1", "http": {"addr": host, **http}, "storage": storage}))
    start = 'setsid "$0" serve "$1" >> log/registry.log 2>&1 & echo $!'
    pid = machine.run("sh", "-c", start, packages.registry() / "docker-registry", config).strip()
    probe = ("curl", "--silent", f"{scheme}://{host}/v2/")
    wait_until(lambda: machine.run(*probe, check=False) == "{}", "the registry", **POLLING)
    yield
    machine.run("kill", pid)


@pytest.fixture(scope="module")
def registry(machine, guide):
    tls = {"certificate": f"{machine.directory}/pki/apiserver.crt", "key": f"{machine.directory}/pki/apiserver.key"}
    with run_registry(machine, "https", HOST, tls=tls):
        yield


@pytest.fixture
def plain_registry(cluster):
    """A registry without TLS, which containerd allows. The node shares /etc with the host."""
    directory, url = cluster.directory / "certs.d", f"http://{PLAIN_HOST}"
    (directory / PLAIN_HOST).mkdir(parents=True)
    hosts = f'server = "{url}"\n\n[host."{url}"]\n  capabilities = ["pull", "resolve"]\n'
    (directory / PLAIN_HOST / "hosts.toml").write_text(hosts)
    lines = f'[plugins."io.containerd.grpc.v1.cri".registry]\n  config_path = "{directory}"\n'
    with (
        run_registry(cluster, "http", PLAIN_HOST),
        cluster.with_lines("containerd", cluster.directory / "containerd.toml", lines),
    ):
        yield
        cluster.restore_release()  # `with_lines` waits for an agent


@pytest.fixture(scope="module")
def clone(machine, guide):
    """A new clone with the uncommitted changes, after `make release`.

    The build needs PyPI, so it runs outside the cluster's network. It shares the image store of the node's Buildah.
    """
    clone = machine.directory / "release"
    run(["git", "clone", "--quiet", str(REPOSITORY), str(clone)])
    run(["sh", "-c", 'git diff --binary HEAD | git -C "$0" apply --allow-empty', str(clone)], REPOSITORY)
    store = f"--root={machine.directory}/var/lib/containers/storage --runroot={machine.directory}/buildah"
    settings = ["--unset=PYTHONPATH", "BUILDAH_ISOLATION=chroot", "STORAGE_DRIVER=overlay", CACHE_LAYERS]
    settings += [f"TMPDIR={machine.directory}", f"PATH={packages.helm()}:{os.environ['PATH']}"]
    run(["env", *settings, "make", "release", f"REGISTRY={REGISTRY}", f"BUILDER=buildah {store}"], clone)
    return clone


def uninstall(cluster):
    cluster.helm("uninstall", "pinfold", "--ignore-not-found")
    cluster.wait("delete", "pod", *AGENT)


def list_images(cluster):
    return cluster.run("ctr", "-n", "k8s.io", "images", "list", "--quiet").split()


def run_smoke_test(cluster, *variables, **options):
    target = (f"KUBECONFIG={cluster.directory}/super-admin.conf", f"NODE={NODE}", f"PYTHON={sys.executable}")
    return cluster.run("make", "test-smoke", *target, *variables, cwd=REPOSITORY, **options)


def test_every_file_of_the_release_has_a_checksum(clone):
    dist = clone / "dist"
    checked = re.findall(r"^(.*): OK$", run(["sha256sum", "--check", "SHA256SUMS"], dist), re.M)
    assert {*checked, "SHA256SUMS"} == {path.name for path in dist.iterdir()}
    for ending in (".tar.gz", "-*.whl", "+*.deb", "-offline-*.tar.gz", ".tgz", "-manifests.tar.gz", ".cdx.json"):
        assert len(list(dist.glob(f"pinfold?{__version__}{ending}"))) == 1, ending


def test_sbom_lists_the_libraries_of_the_debian_package(machine, clone):
    (package,) = clone.glob("dist/*.deb")
    root = machine.directory / "package"
    run(["dpkg", "--extract", str(package), str(root)])
    libraries = distributions(path=[str(root / "usr/lib/pinfold/site-packages")])
    packaged = {library.name.lower().replace("_", "-"): library.version for library in libraries}
    sbom = json.loads((clone / f"dist/{NAME}.cdx.json").read_text())
    wheels = [sbom["metadata"]["component"], *(each for each in sbom["components"] if "pkg:pypi/" in each["purl"])]
    assert {component["name"]: component["version"] for component in wheels} == packaged


def test_wheel_from_the_source_archive_runs_the_demo(machine, clone, tmp_path, monkeypatch):
    """`python -m build` builds the wheel from the unpacked source archive."""
    monkeypatch.delenv("PYTHONPATH", raising=False)
    venv = machine.directory / "wheel"
    run([sys.executable, "-m", "venv", str(venv)])
    wheel = f"{clone}/dist/{NAME}-py3-none-any.whl"
    run(
        [
            f"{venv}/bin/pip",
            "install",
            "--no-compile",
            "--no-index",
            f"--find-links={dependency_wheels(PYTHON)}",
            wheel,
        ],
        tmp_path,
    )
    assert run(["git", "rev-parse", "HEAD"], clone)[:12] in run([f"{venv}/bin/pinfold", "--version"], tmp_path)
    assert "exclusive" in run([f"{venv}/bin/pinfold", "demo"], tmp_path)


def test_index_joins_the_images_of_two_architectures(machine, registry, clone):
    """The images are empty, because this machine can build pinfold only for its own architecture."""
    target = f"REGISTRY={HOST}/both"
    for architecture in ("amd64", "arm64"):
        container = machine.run("buildah", "from", "scratch").strip()
        machine.run("buildah", "config", f"--arch={architecture}", container)
        machine.run("buildah", "commit", "--rm", container, f"{HOST}/both/pinfold:{__version__}-{architecture}")
        machine.run("make", "push-image", target, f"IMAGE_SUFFIX=-{architecture}", cwd=clone)
    machine.run("make", "push-index", target, cwd=clone)
    url = f"https://{HOST}/v2/both/pinfold/manifests/{__version__}"
    index = json.loads(machine.run("curl", "--header", "Accept: application/vnd.oci.image.index.v1+json", url))
    assert [image["platform"]["architecture"] for image in index["manifests"]] == ["amd64", "arm64"]


def test_smoke_test_leaves_an_existing_installation_alone(cluster):
    agent = cluster.agent_pod()["metadata"]["uid"]
    assert "not run: pinfold is already installed" in run_smoke_test(cluster, check=False)
    assert cluster.agent_pod()["metadata"]["uid"] == agent


class TestWithoutPinfold:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def _default_release(machine, guide):
        yield
        machine.restore_release()

    def test_guide_pushes_only_the_image_and_installs_the_built_chart(self, cluster, guide, registry, neighbour):
        own_clone = cluster.directory / "clone-with-registry"  # later tests need the chart in `guide.clone`
        shutil.copytree(guide.clone, own_clone, symlinks=True, ignore=shutil.ignore_patterns("dist", "pinfold.tar"))
        image = f"{HOST}/user/pinfold:{__version__}"

        def follow(blocks):
            for command in commands(blocks, f"{HOST}/user"):
                cluster.run("env", CACHE_LAYERS, "bash", "-ec", command, cwd=own_clone)

        uninstall(cluster)
        follow(SECTIONS["1. Build the image"])
        repositories = json.loads(cluster.run("curl", f"https://{HOST}/v2/_catalog"))["repositories"]
        assert [name for name in repositories if name.startswith("user/")] == ["user/pinfold"]
        assert image not in list_images(cluster)
        follow(SECTIONS["3. Deploy"])
        cluster.start(pod("app", ONE_CPU))
        assert cluster.affinity(neighbour) == cluster.cpus - assert_pinned(cluster.first_cpus("app"))

        follow(SECTIONS["Change a setting"])
        objects = cluster.helm("get", "manifest", "pinfold") + cluster.helm("get", "hooks", "pinfold")
        assert set(re.findall(r'image: "(.*)"', objects)) == {image}

        follow(SECTIONS["Push the chart"])
        assert image in cluster.helm("template", "pinfold", f"oci://{HOST}/user/charts/pinfold:{__version__}")

    def test_smoke_test_passes_with_a_release_in_a_registry_without_tls(self, cluster, plain_registry, clone):
        uninstall(cluster)
        cluster.run("make", "push", f"REGISTRY={REGISTRY}", "PLAIN_HTTP=1", cwd=clone)
        assert IMAGE not in list_images(cluster)
        namespaces = cluster.kubectl("get", "namespaces", "-o", "name").split()
        assert "ok: the uninstall" in run_smoke_test(cluster, f"CHART=oci://{REGISTRY}/charts/pinfold", "PLAIN_HTTP=1")
        assert IMAGE in list_images(cluster)
        assert set(cluster.kubectl("get", "namespaces", "-o", "name").split()) <= set(namespaces)
