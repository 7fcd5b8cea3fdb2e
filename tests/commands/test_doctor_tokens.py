"""`pinfold doctor` names each missing part of the alignment with devices. The agent is real; the cluster is a fake."""

import itertools
import json
import threading
from dataclasses import dataclass, field

import pytest
import yaml
from click.testing import CliRunner

from pinfold.commands.doctor import command
from pinfold.daemon.control.client import ControlClient
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.parts.device_plugin.directory import PluginDirectory
from pinfold.reconcile.tokens.token_requests import ADDED_ANNOTATION, NAMESPACE_LABEL, POLICY_NAME
from tests.harness.device_node import ALL, GPU, default_agent, has_exclusive_cpus, pod_with_device
from tests.podresources.kubelets import device, holding, serving
from tests.support.kube.servers import pod_list, served

pytestmark = pytest.mark.long

API = "/apis/admissionregistration.k8s.io"
POLICIES, BINDINGS, NAMESPACES = "mutatingadmissionpolicies", "mutatingadmissionpolicybindings", "namespaces"
INSTALLED, LABELED = "2026-02-01T00:00:00Z", "2026-03-01T00:00:00Z"
LABEL = {NAMESPACE_LABEL: "true"}
TOKENS = device(CPU_TOKENS, "0-0", numa=0)
SET_UP = (
    "ok alignment is set up: the device plugin is registered, the kubelet has topologyManagerPolicy: best-effort, "
    f"and the admission policy adds {CPU_TOKENS} in 1 namespace (default)"
)
SIGNS = {
    "plugin": "without the device plugin",
    "topology": "the kubelet has topologyManagerPolicy: none",
    "policy": "the admission policy is missing",
    "label": f"no namespace has the label {NAMESPACE_LABEL}=true",
}


@dataclass
class Cluster:
    """An API server that checks permissions before it looks for an object, and a kubelet's /configz."""

    kubelet_policy: str = "best-effort"
    version: str = "v1"  # the one that has the policies
    installed: tuple[str, ...] = (POLICIES, BINDINGS)
    selector: dict = field(default_factory=lambda: {"matchLabels": LABEL})
    labels: dict = field(default_factory=lambda: {"default": LABEL})
    has_managed_fields: bool = True
    faults: dict = field(default_factory=dict)  # resource -> a status, a wrong response, or "hang"
    over: threading.Event = field(default_factory=threading.Event)

    def answer(self, asked, to):
        parts = asked.path.split("/")
        fault = next((fault for resource, fault in self.faults.items() if resource in parts), None)
        if fault == "hang":
            self.over.wait()
        elif isinstance(fault, int):
            to.json({"kind": "Status", "message": "refused"}, fault)
        elif fault is not None:
            to.json(fault)
        elif (found := self._find(asked, parts)) is not None:
            to.json(found)
        else:
            to.json({"kind": "Status", "message": "the server could not find the requested resource"}, 404)

    def _find(self, asked, parts):
        if asked.path == "/configz":
            return {"kubeletconfig": {"topologyManagerPolicy": self.kubelet_policy}}
        if asked.path == "/api/v1/namespaces":
            return self._list_namespaces(int(asked.query.get("continue", 0)))
        if not asked.path.startswith(API):
            return pod_list()
        if asked.path == f"{API}/{self.version}":
            return {"resources": [{"name": POLICIES}, {"name": BINDINGS}]}
        if asked.path == f"{API}/v1":
            return {"resources": [{"name": "validatingadmissionpolicies"}]}
        if parts[3] != self.version or parts[4] not in self.installed or parts[5] != POLICY_NAME:
            return None
        match = {"matchPolicy": "Equivalent", "namespaceSelector": self.selector, "objectSelector": {}}
        spec = {"policyName": POLICY_NAME, "matchResources": match} if parts[4] == BINDINGS else {}
        return {"metadata": {"name": POLICY_NAME, "creationTimestamp": INSTALLED}, "spec": spec}

    def _list_namespaces(self, page):
        """Return one namespace on each page."""
        namespaces = list({"kube-system": {}, **self.labels}.items())
        name, labels = namespaces[page]
        metadata = {"name": name, "labels": {"kubernetes.io/metadata.name": name, **labels}}
        if self.has_managed_fields:
            fields = {"f:metadata": {"f:labels": {f"f:{key}": {} for key in labels}}}
            other = {"manager": "other", "time": "2026-09-01T00:00:00Z", "fieldsV1": {"f:metadata": {}}}
            metadata["managedFields"] = [other, {"manager": "kubectl-label", "time": LABELED, "fieldsV1": fields}]
        more = str(page + 1) if namespaces[page + 1 :] else ""
        return {"metadata": {"continue": more}, "items": [{"metadata": metadata}]}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with default_agent(tmp_path_factory.mktemp("node")) as node, serving(node.resources, node.path):
        yield node


@pytest.fixture
def doctor(node, tmp_path, monkeypatch):
    """A function that returns the `devices` lines after the list of devices, as "LEVEL TEXT -> HINT"."""

    def run(
        cluster, *, plugin=True, in_pod=True, devices=(*ALL, TOKENS), has_apiserver=True, has_process=True, **values
    ):
        monkeypatch.setenv("PINFOLD_POD", "pinfold-x" if in_pod else "")
        monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
        node.resources.devices = list(devices)
        config = yaml.safe_load((node.agent.directory / "config.yaml").read_text())
        directory = PluginDirectory(tmp_path)
        directory.subdirectory.mkdir(exist_ok=True)
        with served(cluster.answer) as server, directory.try_lock(is_process=has_process):
            config["sources"] = {"manifests": None, "kubelet": {"url": server.url}}
            if has_apiserver:
                seconds = 0.3 if "hang" in cluster.faults.values() else 10
                config["sources"]["apiserver"] = {"url": server.url, "timeoutSeconds": seconds}
            config["devicePlugin"] = {"directory": str(tmp_path)} if plugin else None
            (tmp_path / "config.yaml").write_text(json.dumps(config | values))
            flags = ["--config", str(tmp_path / "config.yaml"), "-o", "json"]
            result = CliRunner().invoke(command, flags, standalone_mode=False, catch_exceptions=False)
            cluster.over.set()
        findings = [line for line in json.loads(result.stdout)["findings"] if line["check"] == "devices"]
        assert findings[0]["text"].startswith("NUMA-local devices: ")
        return [f"{line['level']} {line['text']} -> {line['hint']}" for line in findings[1:]]

    return run


def gpu_pod(name, namespace="default", created="2026-01-01T00:00:00Z", tokens="", annotations=None):
    pod = pod_with_device(name)
    pod["metadata"] |= {"namespace": namespace, "creationTimestamp": created, "annotations": annotations or {}}
    if tokens:
        for amounts in pod["spec"]["containers"][0]["resources"].values():
            amounts[CPU_TOKENS] = tokens
    return pod


def run_pods(node, *pods):
    """Replace the node's pods. Their GPUs are on NUMA node 0."""
    node.resources.pods = []
    for pod in pods:
        listed = holding(pod["metadata"]["name"], device(GPU, f"gpu-{pod['metadata']['name']}", numa=0))
        listed.namespace = pod["metadata"]["namespace"]
        node.resources.pods.append(listed)
    node.resources.devices = ALL
    ended = {name: {**pod, "status": {"phase": "Succeeded"}} for name, pod in node.pods.items()}
    node.pods = ended | {pod["metadata"]["name"]: pod for pod in pods}

    def are_pinned(status):
        pinned = {pod["name"] for pod in status["pods"] if pod["containers"][0]["isolation"] == "container"}
        return pinned == {pod["metadata"]["name"] for pod in pods}

    node.agent.until(are_pinned)


def assert_lines(lines, *expected):
    assert len(lines) == len(expected), lines
    for line, text in zip(lines, expected, strict=True):
        assert text in line


class TestWithoutPods:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def _pods(node):
        run_pods(node)

    @pytest.mark.parametrize("present", list(itertools.product([True, False], repeat=4)), ids=str)
    def test_exactly_the_missing_parts_are_named(self, doctor, present):
        has = dict(zip(SIGNS, present, strict=True))
        cluster = Cluster(
            kubelet_policy="best-effort" if has["topology"] else "none",
            installed=(POLICIES, BINDINGS) if has["policy"] else (),
            labels={"default": LABEL if has["label"] else {}},
        )
        missing = [SIGNS[part] for part in SIGNS if not has[part]]
        assert_lines(doctor(cluster, plugin=has["plugin"]), *(missing or [SET_UP]))

    def test_agent_that_is_the_plugin_itself_is_named(self, doctor):
        assert_lines(doctor(Cluster(), has_process=False), "check the pods of the DaemonSet pinfold-device-plugin")

    def test_all_parts_are_named_if_pinfold_has_no_topology_policy_either(self, doctor):
        cluster = Cluster(kubelet_policy="none", installed=(), labels={})
        lines = doctor(cluster, plugin=False, topologyManagerPolicy="none")
        assert_lines(lines, "pinfold's topologyManagerPolicy is none", *SIGNS.values())

    @pytest.mark.parametrize(
        ("cluster", "expected"),
        [
            ({"version": "v1beta1"}, [SET_UP]),
            ({"version": "v1alpha1"}, ["does not serve MutatingAdmissionPolicy (v1 or v1beta1)"]),
            ({"installed": (POLICIES,)}, [f"there is no MutatingAdmissionPolicyBinding {POLICY_NAME}"]),
            ({"installed": (BINDINGS,)}, [f"there is no MutatingAdmissionPolicy {POLICY_NAME}"]),
            ({"labels": {"a": {NAMESPACE_LABEL: "True"}}}, [f"a has {NAMESPACE_LABEL}=True", SIGNS["label"]]),
            ({"labels": {"a": {NAMESPACE_LABEL: ""}, "b": LABEL}}, [f"a has {NAMESPACE_LABEL}= "]),
            ({"labels": {"a": {"pinfold.dev/align-devices": "true"}, "b": LABEL}}, ["a has pinfold.dev/align-devices"]),
            ({"labels": {"a": {NAMESPACE_LABEL: "false"}, "b": LABEL}}, ["ok alignment is set up"]),
            ({"selector": {}, "labels": {}}, ["warning not checked: which pods the changed binding"]),
        ],
    )
    def test_state_of_the_policy_and_the_labels_is_reported(self, doctor, cluster, expected):
        assert_lines(doctor(Cluster(**cluster)), *expected)

    @pytest.mark.parametrize("fault", [403, 500, {"items": [7], "metadata": 7, "spec": {}}, "hang"], ids=str)
    @pytest.mark.parametrize("resource", [BINDINGS, NAMESPACES])
    def test_what_cannot_be_read_is_never_fine(self, doctor, resource, fault):
        (line,) = doctor(Cluster(faults={resource: fault}))
        assert line.startswith("warning not checked: ")
        assert ("the admission policy" if resource == BINDINGS else "the namespaces' labels") in line

    @pytest.mark.parametrize(
        ("options", "expected"),
        [
            ({"has_apiserver": False}, ["not checked: the admission policy and the namespaces' labels: sources.api"]),
            ({"in_pod": False, "has_apiserver": False}, ["labels: sources.apiserver is not set -> run this command"]),
            ({"in_pod": False}, ["may not read them -> run this command again while a pinned pod"]),
            ({"plugin": False}, [SIGNS["plugin"], "again once the device plugin is enabled"]),
        ],
    )
    def test_nothing_is_proven_without_access_and_without_pods(self, doctor, options, expected):
        assert_lines(doctor(Cluster(faults={POLICIES: 403, NAMESPACES: 403}), **options), *expected)

    def test_plugin_that_is_enabled_but_not_registered_is_named(self, doctor):
        assert_lines(doctor(Cluster(), devices=ALL), f"is enabled, but the kubelet has no {CPU_TOKENS}")

    def test_pods_are_not_checked_without_an_agent(self, doctor, tmp_path):
        lines = doctor(Cluster(), control={"socket": str(tmp_path / "none.sock")})
        assert_lines(lines, "warning not checked: whether the pods request")

    def test_nothing_is_required_where_the_kubelet_has_no_choice(self, doctor):
        bare = Cluster(kubelet_policy="none", installed=(), labels={})
        assert_lines(doctor(bare, plugin=False, devices=ALL[:1]), "ok alignment is set up: each device resource")
        assert doctor(bare, plugin=False, devices=[device(GPU, "gpu-0")]) == []


def test_pods_without_tokens_are_grouped_by_their_cause(node, doctor):
    run_pods(
        node,
        gpu_pod("old", created="2026-02-15T00:00:00Z"),
        gpu_pod("new", created="2026-03-02T00:00:00Z"),
        gpu_pod("other", "ml"),
        gpu_pod("static", "kube-system", annotations={"kubernetes.io/config.source": "file"}),
        gpu_pod("short", "own", tokens="1"),
        gpu_pod("written", "own", tokens="2"),
    )
    lacks = f"1 pinned pod with devices requests no {CPU_TOKENS}"
    lines = doctor(Cluster())
    assert_lines(
        [lines[0], *sorted(lines[1:])],
        f"is missing on namespace ml -> kubectl label --overwrite namespace ml {NAMESPACE_LABEL}=true",
        f"in namespace default, {lacks} (default/new): the admission policy had no effect",
        f"{lacks} (default/old): created before the label or the admission policy -> recreate the pods",
        f"in namespace kube-system, {lacks} (kube-system/static): no admission policy changes a static pod",
        f"in namespace ml, {lacks} (ml/other): the namespace lacks the label",
        f"requests too few {CPU_TOKENS} (own/short)",
    )
    without_times = "\n".join(doctor(Cluster(has_managed_fields=False)))
    assert "(default/new, default/old): possibly created before the label" in without_times
    on_host = doctor(Cluster(), in_pod=False, has_apiserver=False)
    assert "in namespaces default, ml, 3 pinned pods with devices request no" in "\n".join(on_host)


def test_written_requests_need_neither_the_policy_nor_the_label(node, doctor):
    run_pods(node, gpu_pod("by-hand", tokens="2"))
    for cluster in (Cluster(version="v1alpha1", labels={}), Cluster(faults={POLICIES: 403, NAMESPACES: 403})):
        assert_lines(doctor(cluster), "and every pinned pod with devices (1) has its own request")


def test_added_requests_are_the_evidence_for_a_kubelets_credentials(node, doctor):
    run_pods(node, gpu_pod("added", tokens="2", annotations={ADDED_ANNOTATION: "true"}))
    forbidden = {POLICIES: 403, NAMESPACES: 403}
    assert_lines(doctor(Cluster(faults=forbidden), in_pod=False), "this is judged by the pods alone")
    assert_lines(doctor(Cluster(faults={NAMESPACES: 500}), in_pod=False), "warning not checked: the namespaces' labels")
    assert_lines(doctor(Cluster(faults=forbidden)), "not checked: the admission policy", "not checked: the namespaces")
    assert_lines(doctor(Cluster(labels={"ml": LABEL})), "is missing on namespace default")


def test_resource_without_a_plugin_is_named_if_it_alone_has_brought_a_pod_its_tokens(node, doctor):
    run_pods(node)
    for name, resource, held in (("seat", "example.com/seat", []), ("both", "example.com/key", [ALL[0]])):
        pod = gpu_pod(name, tokens="2", annotations={ADDED_ANNOTATION: "true"})
        for amounts in pod["spec"]["containers"][0]["resources"].values():
            amounts |= {resource: "1", GPU: str(len(held))}
        node.resources.pods.append(holding(name, *held))
        node.pods[name] = pod
        node.until(name, has_exclusive_cpus)
    _, line = doctor(Cluster())
    assert line.startswith("warning no device plugin provides example.com/seat, ")
    assert "(default/seat)" in line
    assert "-> add example.com/seat to the chart's devicePlugin.ignoredResources" in line


def test_all_checks_share_one_snapshot(doctor, monkeypatch):
    methods = []
    call = ControlClient.call

    def record(client, method, *arguments, **options):
        methods.append(method)
        return call(client, method, *arguments, **options)

    monkeypatch.setattr(ControlClient, "call", record)
    doctor(Cluster())
    assert methods.count("snapshot") == 1
