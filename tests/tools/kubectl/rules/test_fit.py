"""`fit` predicts the agent's decision, and marks results that are only estimates."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import read_machine
from pinfold.errors import BadInputError
from pinfold.model.cpuset import CPUSet
from pinfold.model.occupancy import ADMISSION, ALLOCATION_DETAILS
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.occupancy.annotations.admission_inputs import (
    AdmissionInputs,
    decode_admission_inputs,
    encode_admission_inputs,
)
from pinfold.occupancy.formats.heartbeat import Heartbeat
from pinfold.occupancy.rules.values import Pinning
from pinfold.parts.queues.formats.queue_objects import decode_node
from pinfold.policies.grants import fresh
from pinfold.policies.managers import ManagerConfig, start
from pinfold.tools.kubectl.rules.fit import WorkloadFit, evaluate_workload_fit
from pinfold.tools.kubectl.rules.workloads import Workload, decode_workloads
from pinfold.topology.sysfs.capture import open_sysroot
from tests.harness.agents import TWO_SOCKETS
from tests.harness.machines import read_machine as read_captured
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed
from tests.occupancy.cluster.agents import NOW, Worker, node_view, small
from tests.reconcile.resizing import deferred_swap
from tests.tools.kubectl.rules.fitting import fit_on_node, manifest, spec, workload
from tests.topology.sysfs.sysfs_machines import FIXTURES

MACHINES = sorted(each for each in TWO_SOCKETS.parent.iterdir() if each.is_dir() or each.name.endswith(".tar.gz"))


def fit(document: dict[str, Any], *workers: Worker) -> WorkloadFit:
    return evaluate_workload_fit(workload(document), [(decode_node(each.node()), each.node_view()) for each in workers])


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("path", MACHINES, ids=lambda path: path.name)
def test_admission_inputs_round_trip_for_every_captured_machine(path: Path) -> None:
    with open_sysroot(path) as root:
        machine = read_machine(Config.model_validate({"node": {"root": str(root)}}))
    managers = start(machine, ManagerConfig("static", reserved_cpu_millis=1000))
    inputs = AdmissionInputs(managers, fresh(managers), {}, 0)
    expected = replace(
        inputs, managers=replace(managers, machine=replace(machine, memory_bytes=None, core_types={}, has_l3=True))
    )
    assert decode_admission_inputs(encode_admission_inputs(inputs)) == expected


@pytest.mark.parametrize(("strategy", "fits"), [("none", True), ("least-allocated", False)])
def test_fit_follows_the_allocation_strategy(strategy, fits) -> None:
    containers = [spec(cpu)["containers"][0] | {"name": name} for name, cpu in zip("abc", "114", strict=True)]
    worker = Worker(small(topology_options={"numa-allocation-strategy": strategy}))
    assert bool(fit_on_node(worker, {"containers": containers}).cpus) == fits


PREFERENCES = st.sampled_from(
    [
        "",
        "",
        "",
        "whole-cores",
        "one-thread-per-core,one-l3-cache",
        "one-l3-cache",
        "efficiency-cores",
        "numa-node=0",
        "one-numa-node",
    ]
)
SIZES = st.lists(st.tuples(st.integers(1, 9), st.sampled_from(["1Gi", "3Gi", "7Gi"])), min_size=1, max_size=2)


@given(
    st.sampled_from(["none", "best-effort", "restricted", "single-numa-node"]),
    st.sampled_from(["container", "pod"]),
    st.sampled_from([{}, {"full-pcpus-only": "true"}, {"strict-cpu-reservation": "true"}]),
    st.sampled_from(["None", "Static"]),
    st.lists(st.tuples(SIZES, PREFERENCES), min_size=1, max_size=6),
    st.sampled_from(["two-socket-smt", "two-socket-smt", "hybrid-p-e-cores", "q-no-l3", "q-l3-per-die-l2-per-module"]),
)
def test_exact_fit_prediction_matches_the_agents_decision(
    policy: str, scope: str, options: Any, memory: str, pods: Any, captured: str
) -> None:
    machine = read_captured(FIXTURES / captured)
    machine = replace(machine, numa_memory={node: {"memory": 8 << 30} for node in machine.numa_nodes})
    config = ManagerConfig(
        "static", options, CPUSet.parse("0"), None, memory, {0: {"memory": 1 << 30}}, None, policy, scope
    )
    worker = Worker(start(machine, config))
    for number, (sizes, preferences) in enumerate(pods):
        pod = named(
            f"p{number}", *(guaranteed(str(cpus), size, f"c{index}") for index, (cpus, size) in enumerate(sizes))
        )
        pod = replace(pod, annotations={CPU_PREFERENCES: preferences})
        nodes = [(decode_node(worker.node(allocatable={"cpu": "999", "memory": "1Ti"})), worker.node_view())]
        (predicted,) = evaluate_workload_fit(Workload("pod/p", pod, 1), nodes).nodes
        worker.run(pod)
        unplaced = worker.state.pods[pod.uid].unplaced
        assert not predicted.estimate
        if unplaced is None:
            assert (predicted.fits, predicted.cpus) == ("Yes", worker.state.grants.cpu.held_by(pod.uid))
        else:
            assert (predicted.fits, predicted.reason.partition(":")[0]) == ("No", unplaced.reason)


def test_room_of_a_waiting_resize_is_not_offered() -> None:
    worker = Worker(
        small(), named("db", guaranteed("1")), named("old", guaranteed("1")), named("full", guaranteed("4"))
    )
    roomy = {"allocatable": {"cpu": "99", "memory": "1Ti"}}
    assert fit_on_node(worker, spec("1"), **roomy).fits == "Yes"
    worker.run(named("db", guaranteed("3")))
    assert fit_on_node(worker, spec("1"), **roomy).fits == "No"
    zones = worker.topology()["zones"]
    assert [each["available"] for zone in zones for each in zone["resources"] if each["name"] == "cpu"] == ["0", "0"]


def test_replicas_consume_node_resources() -> None:
    workers = Worker(name="n1"), Worker(small(), named("db", guaranteed("4")), name="n2")
    assert fit(manifest("Deployment", spec(), replicas=4), *workers).all_replicas_fit
    result = fit(manifest("Deployment", spec(), replicas=5), *workers)
    assert (result.all_replicas_fit, result.placed) == (False, 4)


def test_daemonset_must_fit_on_every_eligible_node() -> None:
    free, full = Worker(name="n1"), Worker(small(), named("db", guaranteed("4")), name="n2")
    assert not fit(manifest("DaemonSet", spec("4")), free, full).all_replicas_fit
    assert fit(manifest("DaemonSet", spec("4", nodeName="n1")), free, full).all_replicas_fit
    assert not fit(manifest("DaemonSet", spec("4", nodeName="absent")), free, full).all_replicas_fit


TAINT = {"key": "dedicated", "value": "db", "effect": "NoSchedule"}
ZONE_A = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a"]}]}]}


@pytest.mark.parametrize(
    ("pod_spec", "node", "reason"),
    [
        (spec("5"), {}, "TopologyAffinityError"),
        (spec(nodeSelector={"pool": "db"}), {}, "pool=db"),
        (spec(nodeSelector={"pool": "db"}), {"labels": {"pool": "db"}}, ""),
        (
            spec(affinity={"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": ZONE_A}}),
            {},
            "node affinity",
        ),
        (spec(), {"taints": [TAINT]}, "taint dedicated=db"),
        (spec(tolerations=[TAINT]), {"taints": [TAINT]}, ""),
        (spec(), {"allocatable": {"cpu": "2"}}, "OutOfcpu"),
        (spec(), {"allocatable": {"pods": "1"}}, "OutOfpods"),
        (spec(limits={"example.com/nic": "1"}), {}, "OutOfexample.com/nic"),
        ({"containers": [{"name": "app"}]}, {}, "would not be pinned: QoS class BestEffort"),
    ],
)
def test_fit_result_explains_why_a_node_is_unsuitable(
    pod_spec: dict[str, Any], node: dict[str, Any], reason: str
) -> None:
    result = fit_on_node(Worker(small(), named("busy", app("cpu=500m"))), pod_spec, **node)
    assert (result.fits, result.estimate) == ("No" if reason else "Yes", ())
    assert reason in result.reason


def test_fit_requires_a_working_agent_and_the_static_cpu_policy() -> None:
    worker = Worker()
    assert fit_on_node(worker, spec(), node_view(None, [])).fits == "No"
    assert fit_on_node(worker, spec(), node_view(worker.topology(), [])).fits == "No"
    assert fit_on_node(worker, spec(), worker.node_view(worker.topology(Heartbeat(NOW - 999, 60)))).fits == "Unknown"
    assert fit_on_node(worker, spec(), node_view(worker.topology(status=False), [])).fits == "Unknown"
    worker.show(paused=True, pinning=Pinning.PAUSED)
    assert fit_on_node(worker, spec()).reason.startswith("Paused")
    assert fit_on_node(Worker(small(cpu_policy="none")), spec()).reason.startswith(
        "the pod would not be pinned: cpuManagerPolicy is none"
    )


@pytest.mark.parametrize(
    "change", [{"topology": {"cores": ["0"]}}, {"config": {}}, {"config": {"cpu_policy": "new"}}, {"free": 1}]
)
def test_corrupt_admission_annotation_makes_the_fit_result_unknown(change: dict[str, Any]) -> None:
    worker = Worker()
    topology = worker.topology()
    annotations = topology["metadata"]["annotations"]
    annotations[ADMISSION] = json.dumps(json.loads(annotations[ADMISSION]) | change)
    result = fit_on_node(worker, spec(), worker.node_view(topology))
    assert result.fits == "Unknown"
    assert ADMISSION in result.reason


@pytest.mark.parametrize(
    ("pod_spec", "fits", "numa"),
    [
        (spec("1"), "Yes", "0"),
        (spec("2"), "Yes", "1"),
        (spec("5"), "No", "None"),
        (spec("1", {"memory": "65Gi"}), "No", "None"),
    ],
)
def test_fit_is_an_estimate_when_status_reporting_is_disabled(pod_spec: dict[str, Any], fits: str, numa: str) -> None:
    worker = Worker(small(), named("db", guaranteed("2")))
    result = fit_on_node(worker, pod_spec, worker.node_view(worker.topology(status=False)))
    assert (result.fits, result.cpus, str(result.numa_nodes)) == (fits, None, numa)
    assert "reports.kubernetes.status" in result.estimate[0]


@pytest.mark.parametrize(
    ("pod_spec", "why"),
    [
        (spec(limits={"example.com/nic": "1"}), "NUMA nodes of example.com/nic"),
        (spec(volumes=[{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]), "volumes"),
        (spec(topologySpreadConstraints=[{"whenUnsatisfiable": "DoNotSchedule"}]), "topology spread"),
        (spec(runtimeClassName="kata"), "runtime class"),
    ],
)
def test_unevaluated_constraints_make_the_result_an_estimate(pod_spec: dict[str, Any], why: str) -> None:
    result = fit_on_node(Worker(), pod_spec, allocatable={"example.com/nic": "2"})
    assert result.fits == "Yes"
    assert why in result.estimate[0]


@pytest.mark.parametrize(
    ("kind", "fields", "replicas"),
    [
        ("Pod", {}, 1),
        ("Deployment", {"replicas": 3}, 3),
        ("StatefulSet", {"replicas": 0}, 1),
        ("ReplicationController", {}, 1),
        ("Job", {"completions": 9}, 1),
        ("Job", {"parallelism": 4, "completions": 9}, 4),
        ("CronJob", {"parallelism": 2}, 2),
        ("DaemonSet", {}, None),
        ("Rollout", {"replicas": 2}, 2),
    ],
)
def test_supported_workload_kinds_are_decoded(kind: str, fields: dict[str, int], replicas: int | None) -> None:
    found = workload(manifest(kind, spec(), **fields))
    assert (found.name, found.replicas) == (f"{kind.lower()}/web", replicas)
    assert (
        fit_on_node(Worker(), spec()).cpus
        == fit(manifest(kind, spec(), **fields), Worker()).nodes[0].cpus
        == CPUSet.parse("1-2")
    )


def test_pod_level_resources_require_pod_topology_scope() -> None:
    pod = {"containers": [{"name": "app"}], "resources": {"limits": {"cpu": "2", "memory": "1Gi"}}}
    gates = {"PodLevelResourceManagers": True}
    found = fit_on_node(Worker(small(feature_gates=gates)), pod)
    assert found.fits == "No"
    assert "set topologyManagerScope: pod" in found.reason
    assert fit_on_node(Worker(small(feature_gates=gates, topology_scope="pod")), pod).fits == "Yes"


def test_each_template_of_a_custom_resource_is_a_workload_and_nothing_is_skipped_silently() -> None:
    roles = {"Master": {"template": {"spec": spec()}}, "Worker": {"replicas": 3, "template": {"spec": spec("1")}}}
    metadata = {"name": "train", "annotations": {"pinfold.dev/cpu-preferences": "whole-cores"}}
    job = {"apiVersion": "kubeflow.org/v1", "kind": "TFJob", "metadata": metadata, "spec": {"tfReplicaSpecs": roles}}
    service = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}}
    notes: list[str] = []
    found = decode_workloads(yaml.safe_dump_all([service, job]).encode(), "all.yaml", on_note=notes.append)
    worker = "tfjob/train:spec.tfReplicaSpecs.Worker.template"
    assert [(each.name, each.replicas) for each in found] == [(worker.replace("Worker", "Master"), 1), (worker, 3)]
    assert notes[0] == "note: skipped 1 Service (web)"
    assert notes[-2].endswith("all pods of this object may not fit together")
    assert notes[-3].startswith(f"warning: {worker}: metadata.annotations[pinfold.dev/cpu-preferences]: ")
    assert notes[-1].startswith(f"note: {worker}: the controller can add sidecars")


def test_list_items_are_decoded_and_non_workload_objects_are_skipped() -> None:
    running = manifest("Pod", spec(nodeName="n9")) | {"metadata": {"name": "old", "uid": "u"}}
    documents = [
        {"kind": "Service", "spec": {"ports": []}},
        None,
        {"kind": "List", "items": [running, manifest("Job", spec())]},
    ]
    found = decode_workloads(yaml.safe_dump_all(documents).encode(), "all.yaml")
    assert [(each.name, each.template.node_name) for each in found] == [("pod/old", ""), ("job/web", "")]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a: [", "web.yaml:"),
        ("spec: {}", "apiVersion and kind are required"),
        (json.dumps(manifest("Pod", {"containers": []})), "containers: Required value"),
        (json.dumps(manifest("Deployment", spec("two"))), "web.yaml:1: deployment default/web: spec.template.spec"),
        (json.dumps(manifest("Pod", spec("-1"))), "Invalid value"),
        (json.dumps(manifest("Pod", spec())).replace("limits", "limit"), "unknown field"),
        (json.dumps({"kind": "RayJob", "spec": {"clusterSelector": {"a": "b"}}}), "spec: has no pod template"),
    ],
)
def test_invalid_manifest_is_reported(text: str, message: str) -> None:
    with pytest.raises(BadInputError, match=message):
        decode_workloads(text.encode(), "web.yaml")


@pytest.mark.parametrize("policy", ["none", "best-effort", "restricted"])
@pytest.mark.parametrize("memory", ["None", "Static"])
def test_estimate_spans_numa_nodes_where_the_policy_allows_it(policy: str, memory: str) -> None:
    worker = Worker(small(topology_policy=policy, memory_policy=memory))
    estimated, exact = (
        fit_on_node(worker, spec("6"), worker.node_view(worker.topology(status=False))),
        fit_on_node(worker, spec("6")),
    )
    assert (estimated.fits, estimated.numa_nodes) == (exact.fits, exact.numa_nodes)


def test_pod_template_can_request_isolated_cpus() -> None:
    worker, deployment = Worker(small(isolated_cpus=CPUSet.parse("6-7"))), manifest("Deployment", spec("2"))
    assert not fit(deployment, worker).nodes[0].cpus & CPUSet.parse("6-7")
    deployment["spec"]["template"]["metadata"] = {"annotations": {"cpu-load-balancing.crio.io": "disable"}}
    assert fit(deployment, worker).nodes[0].cpus == CPUSet.parse("6-7")


def test_full_node_is_not_described_as_unexpected() -> None:
    worker = Worker(small(topology_policy="none"), named("db", guaranteed("4")))
    nodes = [(decode_node(worker.node()), worker.node_view())]
    (found,) = evaluate_workload_fit(workload(manifest("Pod", spec("4"))), nodes).nodes
    assert found.reason.endswith(": not enough cpus available to satisfy request: requested=4, available=3")


def test_agent_that_would_ignore_preferences_does_not_fit_a_pod_that_has_some() -> None:
    worker = Worker()
    topology, pod = worker.topology(), named("p", guaranteed("2"))
    del topology["metadata"]["annotations"][ALLOCATION_DETAILS]
    nodes = [(decode_node(worker.node()), node_view(topology, None))]
    fits = (
        evaluate_workload_fit(Workload("pod/p", replace(pod, annotations=each), 1), nodes).nodes[0].fits
        for each in ({}, {CPU_PREFERENCES: "whole-cores"})
    )
    assert list(fits) == ["Yes", "No"]


@pytest.mark.parametrize(("version", "fits"), [("1.36", "No"), ("1.37", "Yes")])
def test_fit_counts_a_resize_between_containers_by_the_nodes_version(version: str, fits: str) -> None:
    host = deferred_swap(version)
    worker = Worker(host.managers)
    worker.state, worker.capacity = host.state, host.node
    worker.show()
    results = [fit_on_node(worker, spec(cpus), allocatable={"memory": "100Gi"}) for cpus in ("2", "3")]
    assert [each.fits for each in results] == [fits, "No"]
    assert results[1].reason.startswith("OutOfcpu")


@pytest.mark.parametrize("memory_policy", ["Static", "None"])
def test_fit_says_where_a_pod_cannot_choose_the_shared_pool(memory_policy) -> None:
    document = manifest("Pod", spec("6"))
    document["metadata"]["annotations"] = {"pinfold.dev/unplaced": "share"}
    (found,) = fit(document, Worker(small(memory_policy=memory_policy))).nodes
    assert (found.fits, "unplaced=share has no effect" in found.reason) == ("No", memory_policy == "Static")
