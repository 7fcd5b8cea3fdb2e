"""Tests of converting the pod statuses that kubelets write into pod records."""

from typing import Any

import pytest

from pinfold.model.state import Resize, ResizeState
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.node_pods import decode_node_pod
from pinfold.pods.sources.listed_pods import PodCache
from pinfold.policies.resize.state import as_status, effective_container_requests, effective_requests
from tests.harness import nodes
from tests.harness.pods import sized, spelt
from tests.policies.cpu_machines import regular
from tests.reconcile.reconciling import Node
from tests.tools.replay.recordings import differences, record_iterations, redacted

Json = dict[str, Any]
IN_PROGRESS = [{"type": "PodResizeInProgress", "status": "True"}]


def resize_pending_conditions(reason: str = "Deferred") -> list[Json]:
    return [{"type": "PodResizePending", "status": "True", "reason": reason}]


def guaranteed_resources(cpu: str, memory: str = "1Gi") -> Json:
    return {kind: {"cpu": cpu, "memory": memory} for kind in ("requests", "limits")}


def container_statuses(name: str, allocated: Json, actual: Json | None = None, state: str = "running") -> list[Json]:
    return [
        {
            "name": name,
            "state": {state: {}},
            "allocatedResources": allocated["requests"],
            "resources": actual or allocated,
        }
    ]


def pod(main: Json, spec: Json | None = None, **status: object) -> Json:
    return {
        "metadata": {"name": "p", "uid": "p", "generation": 2},
        "spec": {"containers": [{"name": "main", "resources": main}], **(spec or {})},
        "status": {"containerStatuses": [{"name": "main", "state": {"waiting": {}}}], **status},
    }


def pod_with_init_container(desired: Json, allocated: Json, state: str = "running", **status: object) -> Json:
    spec = {"initContainers": [{"name": "load", "resources": desired}]}
    return pod(
        guaranteed_resources("2"),
        spec,
        initContainerStatuses=container_statuses("load", allocated, state=state),
        **status,
    )


def decode_desired_pod(obj: Json) -> DesiredPod:
    pods = PodCache("kubelet")
    pods.put(obj)
    return pods.build_source_view(0.0).wanted[0]


@pytest.mark.parametrize(
    ("cpu", "request_read", "limit_read", "memory_read"),
    [
        ("1", "975m", "1", "999997440"),
        ("100m", "79m", "100m", "999948288"),
        ("1m", "2m", "10m", "1G"),
        ("300", "256", "300", "1G"),
    ],
)
def test_rounded_status_values_are_not_mistaken_for_resize(
    cpu: str, request_read: str, limit_read: str, memory_read: str
) -> None:
    own = guaranteed_resources(cpu, "1G")
    read = {"requests": {"cpu": request_read, "memory": "1G"}, "limits": {"cpu": limit_read, "memory": memory_read}}
    assert decode_node_pod(pod(own, containerStatuses=container_statuses("main", own, read))).resize == Resize()
    whole = pod({}, {"resources": own}, allocatedResources=own["requests"], resources=read)
    assert decode_node_pod(whole).resize == Resize()
    whole["status"]["conditions"] = IN_PROGRESS
    found = decode_node_pod(whole)
    assert found.resize.actual == found.pod


def test_pod_overhead_is_excluded_from_actual_pod_level_resources() -> None:
    spec = {"resources": guaranteed_resources("2"), "overhead": {"cpu": "250m"}}
    actual = decode_node_pod(
        pod({}, spec, resources=guaranteed_resources("4250m"), conditions=IN_PROGRESS)
    ).resize.actual
    assert actual is not None
    assert actual.resources == sized("cpu=4 memory=1Gi", "cpu=4 memory=1Gi")


@pytest.mark.parametrize("qos", ["", "Guaranteed"])
def test_deferred_resize_ignores_rounded_memory_in_pod_status(qos: str) -> None:
    status = {
        "allocatedResources": guaranteed_resources("1", "1G")["requests"],
        "resources": guaranteed_resources("1", "999997440"),
    }
    found = decode_node_pod(
        pod(
            {},
            {"resources": guaranteed_resources("1", "2G")},
            conditions=resize_pending_conditions(),
            qosClass=qos,
            **status,
        )
    )
    assert found.pod.resources == sized("cpu=1 memory=1G", "cpu=1 memory=1G")


def test_resources_added_by_deferred_resize_are_not_allocated() -> None:
    had = {"requests": {"cpu": "1"}}
    found = decode_node_pod(
        pod(
            guaranteed_resources("1"),
            containerStatuses=container_statuses("main", had),
            conditions=resize_pending_conditions(),
        )
    )
    assert (found.pod.containers[0].resources, found.resize.state) == (sized("cpu=1"), ResizeState.DEFERRED)


@pytest.mark.parametrize("recorded_without_class", [False, True])
def test_qos_class_from_status_is_used(recorded_without_class: bool) -> None:
    node = Node()
    if recorded_without_class:
        node.reconcile(decode_desired_pod(pod(guaranteed_resources("2"), {"resources": {}})))
        assert node.cpus == "shared=0-7"
    node.reconcile(decode_desired_pod(pod(guaranteed_resources("2"), {"resources": {}}, qosClass="Guaranteed")))
    assert node.cpus == "p/main=1-2 shared=0,3-7"


def test_redundant_qos_class_in_status_does_not_change_state() -> None:
    node = Node()
    node.reconcile(decode_desired_pod(pod(guaranteed_resources("2"))))
    before = node.state
    node.reconcile(decode_desired_pod(pod(guaranteed_resources("2"), qosClass="Guaranteed")))
    assert node.state is before


def test_decision_based_on_qos_class_is_reproduced_by_replay() -> None:
    desired = decode_desired_pod(pod(guaranteed_resources("2"), {"resources": {}}, qosClass="Guaranteed"))
    records = record_iterations(Node().managers, [[desired]])
    assert list(records[1]["want"]["changes"]["cpus"][desired.pod.uid].values()) == ["1-2"]
    assert differences(records) == differences(redacted(records)) == []


@pytest.mark.parametrize(("reason", "effective"), [("Deferred", "5"), ("Infeasible", "3")])
def test_pending_resize_of_init_container_is_not_allocated(reason: str, effective: str) -> None:
    node = Node()
    node.reconcile(
        decode_desired_pod(
            pod_with_init_container(
                guaranteed_resources("5"), guaranteed_resources("3"), conditions=resize_pending_conditions(reason)
            )
        )
    )
    record = node.state.pods["p"]
    assert (len(node.state.grants.cpu.entries["p"]["load"]), record.resize.state) == (3, reason.lower())
    assert spelt(effective_requests(record)) == f"cpu={effective} memory=1Gi"
    assert effective_container_requests(as_status(record))["load"] == effective_requests(record)


@pytest.mark.parametrize("scope", ["container", "pod"])
def test_allocation_follows_accepted_resize_of_init_container(scope: str) -> None:
    topology = regular(12, sockets=2, numa=2)
    node = Node(nodes.node(topology, memory_policy="Static", topology_policy="single-numa-node", topology_scope=scope))
    for wanted, cpus, memory, degraded in (
        (guaranteed_resources("1"), "p/load=1 p/main=1-2 shared=0,3-11", "load=0@0 main=1@0", False),
        (guaranteed_resources("2"), "p/load=1-2 p/main=1-2 shared=0,3-11", "load=0@0 main=1@0", False),
        (guaranteed_resources("5", "4Gi"), "p/load=1-5 p/main=1-2 shared=0,6-11", "load=3@0 main=1@0", False),
        (guaranteed_resources("6", "4Gi"), "p/load=1-5 p/main=1-2 shared=0,6-11", "load=3@0 main=1@0", True),
        (guaranteed_resources("5", "80Gi"), "p/load=1-5 p/main=1-2 shared=0,6-11", "load=3@0 main=1@0", True),
        (guaranteed_resources("1", "2Gi"), "p/load=1 p/main=1-2 shared=0,3-11", "load=1@0 main=1@0", False),
    ):
        node.reconcile(decode_desired_pod(pod_with_init_container(wanted, wanted)))
        assert (node.cpus, nodes.memory_of(node.state.grants, "p")) == (cpus, memory)
        assert (node.state.pods["p"].degraded is not None) is degraded


def test_growing_init_container_does_not_take_sidecar_cpus() -> None:
    node = Node()
    for cpus in ("1", "3"):
        obj = pod_with_init_container(guaranteed_resources(cpus), guaranteed_resources(cpus))
        obj["spec"]["initContainers"].insert(
            0, {"name": "side", "restartPolicy": "Always", "resources": guaranteed_resources("1")}
        )
        node.reconcile(decode_desired_pod(obj))
    assert node.cpus == "p/side=1 p/load=2-4 p/main=2-3 shared=0,5-7"


def test_stale_init_container_status_is_not_mistaken_for_resize() -> None:
    assert (
        decode_node_pod(
            pod_with_init_container(guaranteed_resources("5"), guaranteed_resources("3"), "terminated")
        ).resize
        == Resize()
    )


@pytest.mark.parametrize("cpus", ["1", "6"])
@pytest.mark.parametrize(
    ("status", "state"),
    [
        ({"conditions": resize_pending_conditions()}, "deferred"),
        ({"conditions": resize_pending_conditions("Infeasible"), "containerStatuses": []}, "infeasible"),
        ({"observedGeneration": 1}, "pending"),
    ],
)
def test_resize_before_container_creation_waits_for_kubelet_acceptance(cpus: str, status: Json, state: str) -> None:
    node = Node()
    node.reconcile(decode_desired_pod(pod(guaranteed_resources("2"))))
    node.reconcile(decode_desired_pod(pod(guaranteed_resources(cpus), **status)))
    before, record = node.state, node.state.pods["p"]
    assert (node.cpus, record.resize.state, record.degraded) == ("p/main=1-2 shared=0,3-7", state, None)
    assert node.reconcile(decode_desired_pod(pod(guaranteed_resources(cpus), **status))) == ""
    assert node.state is before
    node.reconcile(decode_desired_pod(pod(guaranteed_resources(cpus), observedGeneration=2)))
    assert (len(node.state.grants.cpu.held), node.state.pods["p"].resize.state) == (int(cpus), "none")


def test_pod_level_sizes_are_kept_when_status_omits_them() -> None:
    node = Node()
    node.reconcile(decode_desired_pod(pod({}, {"resources": guaranteed_resources("2")})))
    node.reconcile(
        decode_desired_pod(pod({}, {"resources": guaranteed_resources("6")}, conditions=resize_pending_conditions()))
    )
    assert node.state.pods["p"].pod.resources == sized("cpu=2 memory=1Gi", "cpu=2 memory=1Gi")
