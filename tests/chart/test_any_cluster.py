"""The chart on full nodes, with other people's mounts, in other namespaces, and as a part of another chart."""

import json
import shutil
from pathlib import PurePosixPath

import pytest
import yaml

from release.chart import CHART, WITH_ACCOUNTANT
from tests.chart.helm import helm
from tests.chart.rendering import config, host_path, pod, rendered

__all__ = ["rendered"]
pytestmark = pytest.mark.real
DIRECTORY = "DirectoryOrCreate"
EVERYTHING = {
    "migration": {"enabled": True},
    "devicePlugin": {"enabled": True},
    "config": {"enforcement": {"hostIsolation": True}},
}


def pod_specs(objects, *kinds):
    """Return the pod specs of the objects of these kinds, except for the pod of `helm test`."""
    found = {name: each for name, each in objects.items() if each["kind"] in kinds and name != "Pod/pinfold-test"}
    return {name: each["spec"].get("template", each)["spec"] for name, each in found.items()}


def containers(spec):
    return [*spec.get("initContainers", ()), *spec["containers"]]


def test_a_pod_either_requests_nothing_or_does_not_preempt(rendered):
    objects = rendered(EVERYTHING, *WITH_ACCOUNTANT)
    specs = pod_specs(objects, "DaemonSet", "Pod", "Deployment")
    requests = {
        name: {each for c in containers(spec) for each in c["resources"]["requests"].values()}
        for name, spec in specs.items()
    }
    assert [name for name, amounts in requests.items() if amounts != {"0"}] == ["Deployment/pinfold-queues"]
    classes = {name: objects.get(f"PriorityClass/{spec['priorityClassName']}", {}) for name, spec in specs.items()}
    assert [name for name, each in classes.items() if each.get("preemptionPolicy") != "Never"] == [
        "DaemonSet/pinfold",
        "DaemonSet/pinfold-device-plugin",
    ]


def test_unmounts_reach_every_container_and_no_read_only_mount_has_volumes_below_it(rendered):
    volumes = ("/var/lib/kubelet/pods", "/var/lib/kubelet/plugins", "/run/containerd/io.containerd.runtime.v2.task")
    for spec in pod_specs(rendered(EVERYTHING), "DaemonSet", "Pod").values():
        paths = {each["name"]: each["hostPath"]["path"] for each in spec["volumes"] if "hostPath" in each}
        mounts = [each for c in containers(spec) for each in c.get("volumeMounts", ()) if each["name"] in paths]
        assert {each.get("mountPropagation") for each in mounts} == {"HostToContainer"}
        read_only = [paths[each["name"]] for each in mounts if each.get("readOnly")]
        assert [path for path in read_only for each in volumes if PurePosixPath(each).is_relative_to(path)] == []


def test_agent_gets_only_the_kubelets_files_that_its_settings_name(rendered):
    root, kubelet = "/var/lib/kubelet", {"caFile": "/var/lib/kubelet/pki/kubelet.crt"}
    paths = [f"{root}/{each}" for each in ("pki/kubelet.crt", "config.yaml", "pods-api/pods-api.sock", "pods/uid")]
    assert [host_path(pod(rendered({})), each) for each in paths] == [None] * 4
    template = pod(rendered({"config": {"kubeletConfig": paths[1], "sources": {"kubelet": kubelet, "pods": {}}}}))
    assert [host_path(template, each) for each in paths] == [*paths[:3], None]
    assert host_path(template, f"{root}/pki/kubelet.key") is None
    assert {"path": paths[1], "type": "File"} in [each.get("hostPath") for each in template["spec"]["volumes"]]


@pytest.mark.parametrize(
    ("settings", "types"),
    [
        ({"sources": {"apiserver": {"kubeconfig": "ROOT/kubeconfig"}}}, {"kubeconfig": "File", "pki": DIRECTORY}),
        ({"sources": {"kubelet": {"caFile": "ROOT/pki/a.crt"}}}, {"pki/a.crt": "File"}),
        (
            {"sources": {"apiserver": {"kubeconfig": "ROOT/kubeconfig"}, "kubelet": {"caFile": "ROOT/pki/a.crt"}}},
            {"kubeconfig": "File", "pki": DIRECTORY},
        ),
        ({"sources": {"kubelet": {"tokenFile": "ROOT/token"}}}, {"token": "File"}),
        ({"kubeletConfig": "ROOT/config", "kubeletConfigDir": "ROOT/a.conf"}, {"config": "File", "a.conf": DIRECTORY}),
        ({"kubeletConfig": "ROOT/a.json/config"}, {"a.json": DIRECTORY}),
        ({"podResources": {"upstream": {"socket": "ROOT/a.sock"}}}, {"a.sock": None}),
    ],
)
def test_type_of_a_mount_from_the_kubelets_directory_follows_the_setting_and_not_the_name(rendered, settings, types):
    root = "/var/lib/kubelet"
    objects = rendered({"config": json.loads(json.dumps(settings).replace("ROOT", root))})
    volumes = [each["hostPath"] for each in pod(objects)["spec"]["volumes"] if each["name"].startswith("kubelet-")]
    expected = {f"{root}/{name}": kind for name, kind in (types | {"pod-resources": DIRECTORY}).items()}
    assert {each["path"]: each.get("type") for each in volumes} == expected
    assert [host_path(pod(objects), path) for path in expected] == list(expected)


@pytest.mark.parametrize("text", ["a: b", "a, {b}", "a #b", 'it\'s "x"\n- y'])
def test_values_stay_text(rendered, text):
    paths = {name: f"/{text}/{name}/x" for name in ("runtimeSocket", "nriSocket", "kubeletRoot", "state")}
    values = {
        "paths": {name: path.replace("\n", "") for name, path in paths.items()},
        "image": {"repository": text, "tag": text},
    }
    values |= {"migration": {"enabled": True}, "accountant": {"config": {"schedulerName": text}}}
    objects = rendered(values | {"config": {"state": {"directory": f"/{text}"}}}, "--namespace=123", *WITH_ACCOUNTANT)
    spec = pod(objects)["spec"]
    assert spec["containers"][0]["image"] == f"{text}:{text}"
    assert host_path(pod(objects), config(objects).state.directory) == values["paths"]["state"]
    assert host_path(pod(objects), config(objects).enforcement.nri.socket) == values["paths"]["nriSocket"]
    assert {each["metadata"].get("namespace", "123") for each in objects.values()} == {"123"}
    (webhook,) = objects["ValidatingWebhookConfiguration/pinfold-queues"]["webhooks"]
    assert json.loads(webhook["matchConditions"][0]["expression"].partition(" == ")[2]) == text


DEFAULTS = yaml.safe_load((CHART / "values.yaml").read_text())


def sections(values, prefix=""):
    """Yield the dotted paths of the values that have defaults below them."""
    for key, value in values.items():
        if isinstance(value, dict) and value and f"{prefix}{key}" not in ("paths", "monitoring.dashboard.labels"):
            yield f"{prefix}{key}"
            yield from sections(value, f"{prefix}{key}.")


@pytest.mark.parametrize("path", list(sections(DEFAULTS)))
def test_null_section_is_rejected_or_named_in_the_notes(path):
    done = helm("install", "pinfold", CHART, "--dry-run=client", f"--set={path}=null")
    if done.returncode:
        assert f"{path} is null" in done.stderr
    else:
        assert path in done.stdout.partition("These values are null")[2]


@pytest.mark.parametrize(
    ("setting", "is_warned"),
    [("test.cpus=1", False), ("resources.requests.cpu=1", True), ("resources.requests.memory=null", True)],
)
def test_notes_warn_of_requests(setting, is_warned):
    done = helm("install", "pinfold", CHART, "--dry-run=client", f"--set={setting}")
    assert (done.returncode, "can preempt a workload" in done.stdout) == (0, is_warned)


def test_notes_of_the_defaults_end_with_the_commands_that_check_the_nodes():
    done = helm("install", "pinfold", CHART, "--dry-run=client")
    assert done.stdout.rstrip().endswith("helm -n default test pinfold")


def test_pool_can_remove_the_default_reservation(rendered):
    objects = rendered({"pools": {"a": {"config": {"kubeReserved": None, "reservedSystemCPUs": "0"}}}})
    assert (config(objects).kubeReserved, config(objects, "pinfold-pool-a").kubeReserved) == ({"cpu": "1"}, {})


def test_konnectivity_agents_may_call_the_webhook_of_a_release_in_any_namespace(rendered):
    policy = rendered({}, "--namespace=other", *WITH_ACCOUNTANT)["NetworkPolicy/pinfold-queues"]
    system = {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}
    assert policy["spec"]["ingress"][1]["from"][:2] == [
        {"namespaceSelector": system, "podSelector": {"matchLabels": {key: "konnectivity-agent"}}}
        for key in ("k8s-app", "app")
    ]


@pytest.mark.parametrize("enabled", [True, False])
def test_chart_works_as_a_conditional_dependency(tmp_path, enabled):
    shutil.copytree(CHART, tmp_path / "charts/pinfold")
    dependency = {"name": "pinfold", "version": "*", "condition": "pinfold.enabled"}
    (tmp_path / "Chart.yaml").write_text(
        json.dumps({"apiVersion": "v2", "name": "all", "version": "1.0.0", "dependencies": [dependency]})
    )
    (tmp_path / "values.yaml").write_text(json.dumps({"global": {"a": 1}, "pinfold": {"enabled": enabled}}))
    done = helm("template", "all", tmp_path, "--kube-version=1.34.0")
    assert (done.returncode, "kind: DaemonSet" in done.stdout) == (0, enabled), done.stderr
    assert "only a condition" in helm("template", CHART, "--kube-version=1.34.0", "--set=enabled=false").stderr
