"""`fit` predicts the kubelet's choice of devices, and agrees with the agent and with `explain`."""

import json
from dataclasses import replace

import pytest

from pinfold.explain.display.explanation import explain_each
from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.occupancy import ADMISSION
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.occupancy.annotations.admission_inputs import decode_admission_inputs
from pinfold.occupancy.annotations.allocation_details import NO_DETAILS
from pinfold.parts.queues.formats.queue_objects import decode_node
from pinfold.parts.scheduler.rules.rebuilt_state import RebuiltState
from pinfold.parts.scheduler.rules.room import NO_DEVICES
from pinfold.pods.formats.pods import encode_pod
from pinfold.pods.formats.workloads.pod_templates import decode_templates
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.tokens.cpu_tokens import count_free_tokens
from pinfold.tools.kubectl.rules.fit import evaluate_workload_fit
from tests.harness.nodes import PODS_ON, named, node
from tests.harness.pods import app, guaranteed, init
from tests.harness.snapshots import snapshot_of
from tests.occupancy.cluster.agents import Worker
from tests.parts.scheduler.rules.kubelets import Node, job
from tests.policies.cpu_machines import regular
from tests.tools.kubectl.rules.fitting import ALLOCATABLE, GPU, fit, fit_on_node, manifest, spec, workload


def gpu_worker(held=(), kubelet="single-numa-node", policy="single-numa-node", **fields):
    """Return a node with 7 and 8 CPUs, and 4 GPUs on each NUMA node. held: (CPUs, GPUs, NUMA node) of each running pod."""
    pods = {f"p{n}": {"app": {GPU: (1 << numa,) * gpus}} for n, (_, gpus, numa) in enumerate(held)}
    devices = NodeDevices(pods, {GPU: (1,) * 4 + (2,) * 4}, True, kubelet_policy=kubelet, **fields)
    worker = Worker(node(regular(16, numa=2), topology_policy=policy), devices=devices)
    for n, (cpus, gpus, _) in enumerate(held):
        asks = f"cpu={cpus} memory=1Gi {GPU}={gpus}"
        worker.run(named(f"p{n}", app(asks, asks)))
    return worker


def explained(worker, cpus, limits):
    return explain_spec(worker, spec(str(cpus), limits))


def explain_spec(worker, pod_spec):
    text = json.dumps(manifest("Deployment", pod_spec)).encode()
    templates = decode_templates(text, "web.yaml", gates=worker.managers.gates).templates
    capacity = NodeCapacity(worker.capacity.capacity, worker.capacity.allocatable)
    (found,) = explain_each(snapshot_of(worker.managers, capacity, worker.state, devices=worker.devices), templates)
    return found


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("worker", "cpus", "limits", "fits", "exact", "numa", "words"),
    [
        pytest.param({}, 2, {GPU: "1"}, "Yes", True, "0", "", id="the lowest NUMA node"),
        pytest.param({"held": [(1, 3, 0)]}, 2, {GPU: "2"}, "Yes", True, "1", "", id="the lowest with enough devices"),
        pytest.param({}, 2, {}, "Yes", True, "1", "", id="no devices"),
        pytest.param(
            {"held": [(6, 1, 0)]}, 2, {GPU: "1"}, "No", True, "", f"1 {GPU} on NUMA node 0", id="no CPUs there"
        ),
        pytest.param(
            {"held": [(1, 1, 0), (1, 1, 1)]},
            4,
            {GPU: "4"},
            "No",
            True,
            "",
            "requested 4, free 3 on NUMA node 0, 3 on NUMA node 1",
            id="the kubelet rejects it",
        ),
        pytest.param(
            {"held": [(1, 4, 0), (1, 3, 1)]}, 1, {GPU: "2"}, "No", True, "", "has 1 free", id="too few devices"
        ),
        pytest.param(
            {"held": [(1, 1, 0), (1, 1, 1)], "kubelet": "none"}, 4, {GPU: "4"}, "No", True, "", "", id="no choice fits"
        ),
        pytest.param(
            {"held": [(6, 1, 0)], "kubelet": "none"}, 2, {GPU: "1"}, "Yes", False, "1", "whether", id="one choice fits"
        ),
        pytest.param({"kubelet": ""}, 2, {GPU: "1"}, "Yes", False, "0", "which CPUs", id="every choice fits"),
        pytest.param(
            {"held": [(1, 4, 0)], "kubelet": "none"}, 2, {GPU: "1"}, "Yes", True, "1", "", id="only one choice"
        ),
        pytest.param(
            {"held": [(7, 1, 0)], "policy": "best-effort"},
            2,
            {GPU: "1"},
            "Yes",
            True,
            "1",
            "misaligned",
            id="best effort",
        ),
        pytest.param(
            {"held": [(6, 1, 0)], "has_tokens": True}, 2, {GPU: "1", CPU_TOKENS: "2"}, "Yes", True, "1", "", id="tokens"
        ),
        pytest.param(
            {"held": [(6, 1, 0)], "has_tokens": True}, 2, {GPU: "1"}, "Yes", False, "1", "is added", id="maybe tokens"
        ),
        pytest.param(
            {"held": [(6, 1, 0), (1, 4, 1)], "has_tokens": True},
            2,
            {GPU: "1", CPU_TOKENS: "2"},
            "No",
            True,
            "",
            f"{CPU_TOKENS}: requested 2, free 1 on NUMA node 0",
            id="tokens and devices on different nodes",
        ),
    ],
)
def test_fit_and_explain_predict_the_kubelets_choice(worker, cpus, limits, fits, exact, numa, words):
    worker = gpu_worker(**worker)
    result, explanation = fit(worker, cpus, limits), explained(worker, cpus, limits)
    assert (result.fits, not result.estimate, str(result.numa_nodes or "")) == (fits, exact, numa)
    assert words in "; ".join((result.reason, *result.estimate))
    assert words in explanation.text
    assert explanation.verdict.grants.cpu.held_by(explanation.pod.uid) == (result.cpus or CPUSet())


def test_pod_without_devices_gets_the_predicted_cpus():
    worker = gpu_worker()
    predicted = fit(worker, 3, {})
    worker.run(named("web", guaranteed(3)))
    assert predicted.cpus == worker.state.grants.cpu.held_by("web") == CPUSet.parse("8-10")


def test_fit_and_explain_divide_the_cpus():
    worker = gpu_worker(kubelet="none", policy="best-effort")
    explanation = explained(worker, 6, {GPU: "8"})
    assert str(explanation.verdict.grants.cpu.held) == str(fit(worker, 6, {GPU: "8"}).cpus) == "1-3,8-10"


def test_fit_explain_and_the_extender_leave_room_beside_the_gpu_of_an_unpinned_pod():
    worker, pod = gpu_worker([("5500m", 1, 1)]), named("web", guaranteed(3))
    inputs = decode_admission_inputs(worker.topology()["metadata"]["annotations"][ADMISSION])
    rebuilt = RebuiltState.of(inputs, {}, NO_DETAILS)
    predicted = {
        fit(worker, 3, {}).cpus,
        explained(worker, 3, {}).verdict.grants.cpu.held,
        rebuilt.predict(pod).verdict.grants.cpu.held,
        rebuilt.bind(pod)[0].state.grants.cpu.held,
    }
    worker.run(pod)
    assert predicted == {worker.state.grants.cpu.held} == {CPUSet.parse("1-3")}
    assert str(rebuilt.release(["p0"]).predict(pod).verdict.grants.cpu.held) == "8-10"


@pytest.mark.parametrize("gpus", [0, 1])
def test_fit_explain_the_extender_and_the_tokens_agree_on_a_pod_with_an_init_container(gpus):
    """The first NUMA node has room for the init container alone. For a pod without devices, that is node 1."""
    held = [(4, 1, 0)] if gpus else [(5, 1, 1)]
    worker, numa = gpu_worker(held, has_tokens=True), gpus
    small, large = "cpu=1 memory=1Gi", "cpu=6 memory=1Gi" + f" {GPU}=1 {CPU_TOKENS}=6" * gpus
    pod = named("web", init(small, small), app(large, large))
    pod_spec = encode_pod(pod)["spec"]
    inputs = decode_admission_inputs(worker.topology()["metadata"]["annotations"][ADMISSION])
    predicted = {
        fit_on_node(worker, pod_spec, allocatable=ALLOCATABLE).cpus,
        explain_spec(worker, pod_spec).verdict.grants.cpu.held - worker.state.grants.cpu.held,
        RebuiltState.of(inputs, {}, NO_DETAILS).predict(pod).verdict.grants.cpu.held,
    }
    if gpus:
        tokens = {"web": frozenset(f"{numa}-{index}" for index in range(6))}
        own = {"web": {"app": {GPU: (1 << numa,)}}}
        worker.devices = replace(worker.devices, pods={**worker.devices.pods, **own}, tokens=tokens)
    worker.run(pod)
    assert predicted == {worker.state.grants.cpu.held_by("web")} == {CPUSet.parse("8-13" if gpus else "1-6")}
    assert count_free_tokens(worker.managers, worker.state, worker.devices) == ({0: 3, 1: 2} if gpus else {0: 1, 1: 3})


def test_fit_ignores_the_rules_that_an_earlier_agent_has_named_in_its_annotation():
    worker = Worker(node(regular(16, numa=2), topology_policy="single-numa-node"))
    pod_spec = spec("8", initContainers=[spec("1")["containers"][0] | {"name": "setup"}])
    assert str(fit_on_node(worker, pod_spec).cpus) == "8-15"
    topology = worker.topology()
    inputs = json.loads(topology["metadata"]["annotations"][ADMISSION])
    inputs["config"] |= {"divides_cpus": True, "reorders_init_containers": True, "discounts_reserved_cpus": True}
    topology["metadata"]["annotations"][ADMISSION] = json.dumps(inputs)
    assert str(fit_on_node(worker, pod_spec, agent=worker.node_view(topology)).cpus) == "8-15"


def test_a_pod_level_pod_may_get_tokens_for_all_its_cpus_also_in_scope_container():
    worker = gpu_worker([(4, 1, 0)], has_tokens=True)
    worker.managers = node(regular(16, numa=2), topology_policy="single-numa-node", feature_gates=PODS_ON)
    worker.run()
    total = {"cpu": "6", "memory": "2Gi"}
    pod = spec("2", {GPU: "1"}, resources={"requests": total, "limits": total})
    result = fit_on_node(worker, pod, allocatable=ALLOCATABLE)
    assert (str(result.numa_nodes), "is added" in "".join(result.estimate)) == ("1", True)


@pytest.mark.parametrize(("init_gpus", "gpus", "reason"), [(2, 1, ""), (1, 2, NO_DEVICES), (6, 0, NO_DEVICES)])
def test_the_gpus_of_an_init_container_decide_the_numa_node(init_gpus, gpus, reason):
    cluster = Node(gpus=(4, 4)).run(job("running", 3, 3))  # NUMA node 0 has one free GPU, and no free CPU
    size, pod = f"cpu=500m memory=1Gi {GPU}={init_gpus}", job("new", 2, gpus)
    assert cluster.reason(replace(pod, containers=(init(size, size), *pod.containers))) == reason


def test_replicas_use_up_the_devices():
    worker = gpu_worker()
    deployment = workload(manifest("Deployment", spec("1", {GPU: "3"}), replicas=3))
    nodes = [(decode_node(worker.node(allocatable={GPU: "9"})), worker.node_view())]
    assert evaluate_workload_fit(deployment, nodes).placed == 2


def test_nodes_with_and_without_devices_publish_the_same_schema():
    for worker in (gpu_worker(), Worker(devices=replace(gpu_worker().devices, allocatable={}))):
        assert json.loads(worker.topology()["metadata"]["annotations"][ADMISSION])["schema"] == 3
