"""The example configurations load, the manifests parse, and the RBAC rules match what the pod sources use."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from pinfold.config.load import load
from pinfold.config.resolve.sources import build_pod_sources
from pinfold.model.pod import QOSClass
from pinfold.pods.formats.manifests import decode_manifests
from pinfold.pods.sources import kubelet as kubelet_source
from pinfold.policies.cpumanager.static import exclusive_cpus
from pinfold.policies.pods.qos import pod_qos
from pinfold.support.servers.loop import ServingLoop

ROOT = Path(__file__).resolve().parents[3]
pytestmark = pytest.mark.skipif(
    not (ROOT / "examples").is_dir(), reason="the examples are in the checkout, not in the wheel"
)
KUBERNETES = ROOT / "examples" / "kubernetes"


def documents(name: str) -> dict[str, Any]:
    return {each["kind"]: each for each in yaml.safe_load_all((KUBERNETES / name).read_text())}


def test_daemonset_configuration_loads_and_uses_the_local_kubelet(tmp_path: Path) -> None:
    path = tmp_path / "config.yaml"
    path.write_text(documents("daemonset.yaml")["ConfigMap"]["data"]["config.yaml"])
    config = load(path).config
    with ServingLoop() as loop:
        found = build_pod_sources(config, loop, {"NODE_NAME": "n1", "KUBERNETES_SERVICE_HOST": "127.0.0.1"})
    assert [source.name for source in found] == [kubelet_source.NAME, "apiserver"]
    assert config.enforcement.nri is not None


def test_daemonset_mounts_the_paths_in_its_configuration() -> None:
    pod = documents("daemonset.yaml")["DaemonSet"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    mounts = {each["name"]: each["mountPath"] for each in container["volumeMounts"]}
    assert set(mounts) == {each["name"] for each in pod["volumes"]}
    config = yaml.safe_load(documents("daemonset.yaml")["ConfigMap"]["data"]["config.yaml"])
    assert config["enforcement"]["runtimeEndpoint"].rpartition("/")[0] in mounts.values()
    assert pod["serviceAccountName"] == documents("rbac.yaml")["ServiceAccount"]["metadata"]["name"]


@pytest.mark.parametrize(
    ("name", "allowed"),
    [
        (
            "rbac.yaml",
            {
                ("nodes/pods", "get"),
                ("nodes/configz", "get"),
                ("pods", "list"),
                ("pods", "watch"),
                ("pods", "patch"),
                ("events", "create"),
                ("nodes", "get"),
                ("nodes", "patch"),
                ("resourceclaims", "get"),
                ("resourceslices", "list"),
                ("resourceslices", "watch"),
                *(("noderesourcetopologies", verb) for verb in ("create", "patch", "get", "delete")),
            },
        ),
        ("rbac-apiserver.yaml", {("pods", "list"), ("pods", "watch")}),
    ],
)
def test_rbac_rules_are_least_privilege(name: str, allowed: set[tuple[str, str]]) -> None:
    rules = documents(name)["ClusterRole"]["rules"]
    assert {(resource, verb) for rule in rules for resource in rule["resources"] for verb in rule["verbs"]} == allowed


def test_kustomization_includes_everything_the_daemonset_needs() -> None:
    kustomization = yaml.safe_load((KUBERNETES / "kustomization.yaml").read_text())
    assert kustomization["sortOptions"] == {"order": "fifo"}
    resources = kustomization["resources"]
    kinds = [each["kind"] for name in resources for each in yaml.safe_load_all((KUBERNETES / name).read_text())]
    assert kinds[:4] == ["ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"] * 2
    assert kinds[4:] == ["ServiceAccount", "ClusterRole", "ClusterRoleBinding", "ConfigMap", "DaemonSet"]


def test_example_pod_gets_an_exclusive_cpu() -> None:
    text = (KUBERNETES / "pinned-pod.yaml").read_bytes()
    (listed,) = decode_manifests(text, "pinned-pod.yaml", pod_level_resources=True).pods
    pod = listed.pod
    assert pod_qos(pod, pod_level_resources=True) is QOSClass.GUARANTEED
    assert [exclusive_cpus(container) for container in pod.containers] == [1]
