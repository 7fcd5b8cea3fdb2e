"""A real API server creates generated pods with and without the mutating policies, which may change only their own fields."""

import random
from contextlib import ExitStack
from http import HTTPStatus

import pytest
import yaml

from benchmarks.scheduling.placement.control_plane import ControlPlane
from pinfold.model.pod import QOSClass
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.pods.formats.manifests import apply_defaults
from pinfold.pods.formats.pods import decode_pod
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.pods.qos import qos_class
from pinfold.policies.pods.required_plugins import REQUIRED_PLUGINS, requires_pinfold
from pinfold.reconcile.tokens.token_requests import ADDED_ANNOTATION
from pinfold.support.kube.client import StatusError
from release.chart import EXAMPLES, render
from tests.e2e import packages
from tests.harness.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.kubernetes_1_34]

API = "admissionregistration.k8s.io/v1beta1"
GPU = {"example.com/gpu": "1"}
TOKENS, REQUIRED = "pinfold-exclusive-cpus", "pinfold-required-plugin"
SCHEDULER, ZERO_REQUESTS = "pinfold-scheduler", "pinfold-pod-level-requests"
SEEDS = range(40)
# The API server accepts duplicates in some lists whose entries should have unique keys.
CONTAINER_FIELDS = {
    "env": [{"name": "B", "value": "1"}, {"name": "A", "value": "$(B)"}, {"name": "B", "value": "<2>"}],
    "ports": [{"containerPort": 90, "name": "b"}, {"containerPort": 80}, {"containerPort": 90, "name": "a"}],
    "args": ["b", "", "a", "b"],
    "securityContext": {},
}
POD_FIELDS = {
    "volumes": [{"name": "b", "emptyDir": {}}, {"name": "a", "emptyDir": {"sizeLimit": "1e6"}}],
    "hostAliases": [{"ip": "192.0.2.1", "hostnames": ["b"]}, {"ip": "192.0.2.1", "hostnames": ["a"]}],
    "imagePullSecrets": [{"name": "b"}, {"name": "a"}, {"name": "b"}],
    "terminationGracePeriodSeconds": 2**53 + 1,
}


def container(name, cpu, devices=None, **fields):
    limits = {"cpu": cpu, "memory": "64Mi"} if cpu else {}
    return {"name": name, "image": "a", "resources": {"limits": limits | (devices or {})}, **fields}


def pod(*containers, **spec):
    spec["containers"] = list(containers)
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec}


def list_containers(manifest):
    return manifest["spec"].get("initContainers", []) + manifest["spec"]["containers"]


def generate_pod(seed):
    chance = random.Random(seed)

    def choose_fields(fields):
        return {key: value for key, value in fields.items() if chance.random() < 0.15}

    manifest = pod(initContainers=[], **choose_fields(POD_FIELDS))
    spec, sizes = manifest["spec"], ["1", "2000m", "3", "500m"]
    if chance.random() < 0.5:
        amounts = {"cpu": "24", "memory": "1Gi"}
        limits = chance.choice([amounts, amounts, {"memory": "1Gi"}, {}])
        spec["resources"] = {"requests": amounts, "limits": limits}
        sizes.append("")
    if chance.random() < 0.5:
        manifest["metadata"]["annotations"] = {"example.com/note": "a"}
    for name in chance.sample("abcdefgh", chance.randint(1, 7)):
        added = container(name, chance.choice(sizes), chance.choice([GPU, {}]), **choose_fields(CONTAINER_FIELDS))
        kind = chance.choice(["app", "init", "sidecar"]) if spec["containers"] else "app"
        if kind == "sidecar":
            added["restartPolicy"] = "Always"
        spec["containers" if kind == "app" else "initContainers"].append(added)
    return manifest


def list_policies():
    settings = "devicePlugin.enabled=true,requiredPlugin.enabled=true,scheduler.enabled=true"
    settings += ",scheduler.namespacePolicy=true,config.topologyManagerScope=pod"
    chart = render(str(packages.helm() / "helm"), f"--set={settings}", f"--api-versions={API}/MutatingAdmissionPolicy")
    objects = yaml.safe_load_all(f"{chart}\n---\n{(EXAMPLES / 'pod-level-requests.yaml').read_text()}")
    return [found for found in objects if found and found["kind"] == "MutatingAdmissionPolicy"]


def install_in_own_namespace(plane, policy):
    name = policy["metadata"]["name"]
    policy["spec"]["failurePolicy"] = "Fail"  # an error must not pass for a pod that needs no change
    selector = {"matchLabels": {"kubernetes.io/metadata.name": name}}
    binding = {"policyName": name, "matchResources": {"namespaceSelector": selector}}
    plane.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    plane.call("POST", f"/apis/{API}/mutatingadmissionpolicies", policy | {"apiVersion": API})
    plane.call("POST", f"/apis/{API}/mutatingadmissionpolicybindings", {"metadata": {"name": name}, "spec": binding})


@pytest.fixture(scope="module")
def create(tmp_path_factory):
    """A function that returns a pod as the API server would store it, under the policy with this name or under none."""

    def create_pod(manifest, policy="default"):
        stored = plane.call("POST", f"/api/v1/namespaces/{policy}/pods", manifest, dryRun="All")
        for key in ("uid", "namespace", "creationTimestamp", "managedFields"):
            stored["metadata"].pop(key, None)
        stored["metadata"].setdefault("annotations", {})
        return stored

    def are_policies_loaded():
        amounts = {"cpu": "2", "memory": "1Gi"}
        probe = pod(container("a", "1", GPU), container("b", ""), resources={"requests": amounts, "limits": amounts})
        try:
            return all(create_pod(probe, name) != create_pod(probe) for name in UNDO)
        except StatusError as error:
            if error.status != HTTPStatus.SERVICE_UNAVAILABLE:  # until the API server has read its own schemas
                raise
            return False

    with ExitStack() as stack:
        plane = ControlPlane(tmp_path_factory.mktemp("api-server"), stack)
        plane.start_api_server(f"--runtime-config={API}=true", "--feature-gates=MutatingAdmissionPolicy=true")
        policies = list_policies()
        assert {policy["metadata"]["name"] for policy in policies} == UNDO.keys()
        for policy in policies:
            install_in_own_namespace(plane, policy)
        wait_until(are_policies_loaded, "the policies", timeout=120, interval=0.2)
        yield create_pod


def remove_tokens(stored):
    stored["metadata"]["annotations"].pop(ADDED_ANNOTATION, None)
    for member in list_containers(stored):
        for amounts in member["resources"].values():
            amounts.pop(CPU_TOKENS, None)


def remove_required_plugins(stored):
    for member in list_containers(stored):
        stored["metadata"]["annotations"].pop(f"{REQUIRED_PLUGINS}/container.{member['name']}", None)


def remove_scheduler(stored):
    stored["spec"]["schedulerName"] = "default-scheduler"


def remove_zero_requests(stored):
    for member in list_containers(stored):
        if member["resources"] == {"requests": {"cpu": "0"}}:
            member["resources"] = {}


UNDO = {
    TOKENS: remove_tokens,
    REQUIRED: remove_required_plugins,
    SCHEDULER: remove_scheduler,
    ZERO_REQUESTS: remove_zero_requests,
}


def list_tokens(stored):
    return [(member["name"], member["resources"]["limits"].get(CPU_TOKENS)) for member in list_containers(stored)]


@pytest.mark.parametrize("policy", UNDO)
def test_policy_changes_only_its_own_fields(create, policy):
    changed = 0
    for seed in SEEDS:
        manifest = generate_pod(seed)
        plain, mutated = create(manifest), create(manifest, policy)
        changed += mutated != plain
        assert create(mutated, policy) == mutated, f"seed {seed}: a second invocation"
        UNDO[policy](mutated)
        assert mutated == plain, f"seed {seed}"
    assert changed >= 3


def test_label_of_pinfold_in_another_namespace_does_not_exempt_a_pod_from_the_scheduler(create):
    manifest = pod(container("main", "1"))
    manifest["metadata"]["labels"] = {"app.kubernetes.io/name": "pinfold"}
    assert create(manifest, SCHEDULER)["spec"]["schedulerName"] == "pinfold"


def test_tokens_keep_the_order_of_init_containers_and_follow_a_later_change(create):
    init = [container("prepare", "4", GPU), container("fetch", "1"), container("cache", "1", restartPolicy="Always")]
    stored = create(pod(container("log", "100m"), container("main", "2", GPU), initContainers=init), TOKENS)
    assert list_tokens(stored) == [("prepare", "2"), ("fetch", None), ("cache", "1"), ("log", None), ("main", "2")]

    for member, cpu in zip(list_containers(stored), ["4", "1", "500m", "1", "2"], strict=True):  # as a webhook may
        member["resources"]["requests"]["cpu"] = member["resources"]["limits"]["cpu"] = cpu
    stored = create(stored, TOKENS)
    assert list_tokens(stored) == [("prepare", "3"), ("fetch", None), ("cache", None), ("log", "1"), ("main", "2")]


def test_pod_that_the_defaults_of_1_37_make_guaranteed_requires_pinfold(create):
    """That release adds pod-level limits after admission, so a policy sees the same pod as on earlier ones."""
    gates = FeatureGates.of({}, kubelet_version="1.37")
    manifests = [manifest for manifest in map(generate_pod, SEEDS) if "resources" in manifest["spec"]]
    only_requests = ({"cpu": "2", "memory": "64Mi"}, {"cpu": "2"}, {"memory": "1Gi"})
    manifests += [pod(container("main", "2"), resources={"requests": requests}) for requests in only_requests]
    burstable = container("main", "2")
    burstable["resources"]["requests"] = {"cpu": "1"}
    manifests.append(pod(burstable, resources={"requests": {"cpu": "1", "memory": "64Mi"}}))
    for manifest in manifests:
        qos = qos_class(apply_defaults(decode_pod(manifest), gates=gates), pod_level_resources=True)
        annotations = create(manifest, REQUIRED)["metadata"]["annotations"]
        for member in list_containers(manifest):
            assert requires_pinfold(annotations, member["name"]) == (qos is QOSClass.GUARANTEED), manifest
