"""A pod is Pinned only if its cgroups are verified and its agent is up to date. Every other status has a reason."""

from dataclasses import replace
from typing import Any

import pytest

from pinfold.enforcement.rules.verification import APPLIED, ContainerVerdict, EnforcementStatus, NodeVerification
from pinfold.model.occupancy import STATUS_ANNOTATION
from pinfold.occupancy.cluster.nodes import FleetNode
from pinfold.occupancy.formats.heartbeat import Heartbeat
from pinfold.occupancy.rules.values import Pinning
from pinfold.pods.formats.node_pods import MIRROR
from pinfold.reconcile.decide import start_container
from pinfold.tools.kubectl.rules.output import build_pod_output
from pinfold.tools.kubectl.rules.pods import decode_fleet_pod
from tests.harness.nodes import PODS_ON, named
from tests.harness.pods import app, guaranteed, init, sized
from tests.occupancy.cluster.agents import NOW, Worker, agent_pod, node_view, small

DB = named("db", guaranteed("4"))
RELEASED = {"paused": True, "released": True, "pinning": Pinning.OFF}


def row(document: dict[str, Any], node: FleetNode) -> dict[str, str]:
    return dict(build_pod_output(decode_fleet_pod(document, lambda _: node), with_namespace=False).cells)


def pod_table_row(worker: Worker, name: str) -> dict[str, str]:
    return row(worker.pod(name), worker.node_view())


def test_pinned_pod_row_shows_cpus_and_numa_nodes() -> None:
    found = pod_table_row(Worker(small(), named("db", guaranteed("4"), guaranteed("100m", name="log"))), "db")
    assert found == {
        "NAME": "db", "NODE": "n1", "STATUS": "Pinned", "CPUS": "4-7", "NUMA": "1", "MEMORY-NUMA": "0-1",
        "CONTAINERS": "app=4-7;log=shared", "REASON": "",
    }  # fmt: skip


def test_pod_level_resources_are_not_pinned_under_container_scope() -> None:
    pod = named("db", app(), resources=sized("cpu=4 memory=2Gi", "cpu=4 memory=2Gi"))
    found = pod_table_row(Worker(small(feature_gates=PODS_ON), pod), "db")
    assert found["STATUS"] == "Shared"
    assert "set topologyManagerScope: pod" in found["REASON"]


def test_pod_with_pod_level_allocation_has_pinned_status() -> None:
    pod = named("db", guaranteed("1"), app(name="log"), resources=sized("cpu=4 memory=2Gi", "cpu=4 memory=2Gi"))
    found = pod_table_row(Worker(small(feature_gates=PODS_ON, topology_scope="pod"), pod), "db")
    assert (found["STATUS"], found["CPUS"], found["CONTAINERS"]) == ("Pinned", "4-7", "app=4;log=5-7")


@pytest.mark.parametrize(
    ("view", "status", "reason"),
    [
        (
            {
                "verification": NodeVerification(
                    {"db": {"app": ContainerVerdict(EnforcementStatus.NOT_APPLIED, "the CPUs are 0-7")}}
                )
            },
            "NotApplied",
            "container app: the CPUs are 0-7",
        ),
        (
            {"verification": NodeVerification({"db": {"app": ContainerVerdict(EnforcementStatus.UNKNOWN, "gVisor")}})},
            "Unverified",
            "gVisor",
        ),
        ({"verification": NodeVerification()}, "Pending", "none of the containers"),
        ({"verification": NodeVerification(disabled="enforcement.backend is none")}, "Unknown", "backend is none"),
        (RELEASED, "NotPinned", "released"),
        ({"late_starts": {"db": ("app",)}}, "Pinned", "started before its cpuset was applied"),
    ],
)
def test_pod_status_is_updated_when_cgroup_verification_changes(view: dict[str, Any], status: str, reason: str) -> None:
    worker = Worker(small(), DB)
    worker.show(**view)
    assert pod_table_row(worker, "db")["STATUS"] == status
    assert reason in pod_table_row(worker, "db")["REASON"]
    worker.show()
    assert pod_table_row(worker, "db")["STATUS"] == "Pinned"


def test_unchanged_status_is_not_published_again() -> None:
    worker = Worker(small(), DB)
    worker.show()
    worker.show(drift=("a repair",))
    assert len(worker.reports) == 1


def test_pod_is_pending_while_a_non_exclusive_init_container_runs() -> None:
    sizes = "cpu=100m memory=1Gi"
    worker = Worker(small(memory_policy="None"), named("db", init(sizes, sizes), guaranteed("2")))
    worker.show(verification=NodeVerification({"db": {"init": APPLIED}}))
    assert pod_table_row(worker, "db")["STATUS"] == "Pending"


def test_started_pod_whose_init_container_had_exclusive_cpus_is_shared() -> None:
    sizes = "cpu=1 memory=1Gi"
    worker = Worker(small(memory_policy="None"), named("db", init(sizes, sizes), guaranteed("500m")))
    worker.show(verification=NodeVerification())
    assert pod_table_row(worker, "db")["STATUS"] == "Pending"
    worker.state = start_container(worker.state, "db", "app", worker.managers)
    worker.show(verification=NodeVerification({"db": {"app": APPLIED}}))
    found = pod_table_row(worker, "db")
    assert (found["STATUS"], found["CPUS"]) == ("Shared", "1")
    assert "the pod keeps CPU 1" in found["REASON"]


@pytest.mark.parametrize(
    ("config", "containers", "status", "reason"),
    [
        ({}, [guaranteed("4")], "Unplaced", "cannot be NUMA-aligned"),
        ({}, [app()], "Shared", "QoS class BestEffort"),
        (
            {},
            [guaranteed("2"), app(name="log")],
            "Shared",
            "QoS class Burstable: container log has no cpu or memory limit",
        ),
        ({}, [guaranteed("1500m")], "Pinned", "only the pod's memory is pinned: container app requests 1500m cpu"),
        ({"memory_policy": "None"}, [guaranteed("1500m")], "Shared", "not a whole number"),
        ({"cpu_policy": "none"}, [guaranteed("2")], "NotPinned", "cpuManagerPolicy is none"),
    ],
)
def test_pod_without_exclusive_cpus_reports_a_reason(
    config: dict[str, str], containers: Any, status: str, reason: str
) -> None:
    found = pod_table_row(Worker(small(**config), DB, named("web", *containers)), "web")
    assert (found["STATUS"], found["CPUS"]) == (status, "<none>")
    assert reason in found["REASON"]


def test_shared_pool_pod_is_annotated_only_while_its_cgroup_has_drifted() -> None:
    worker = Worker(small(), named("web", app()))
    assert "annotations" not in worker.pod("web")["metadata"]
    worker.show(
        verification=NodeVerification(
            {"web": {"app": ContainerVerdict(EnforcementStatus.NOT_APPLIED, "the CPUs are 0-7")}}
        )
    )
    assert pod_table_row(worker, "web")["STATUS"] == "NotApplied"


def test_pod_row_shows_last_known_status_when_agent_is_down() -> None:
    worker = Worker(small(), DB)
    for node in (worker.node_view(worker.topology(Heartbeat(NOW - 999, 60))), node_view(worker.topology(), [])):
        found = row(worker.pod("db"), node)
        assert (found["STATUS"], found["CPUS"]) == ("Unknown", "<unknown>")
        assert found["REASON"].endswith("last report: Pinned on CPUs 4-7")
    assert row(worker.pod("db"), node_view(None, []))["REASON"] == "node n1 has no agent"


def test_pods_are_unknown_on_a_degraded_node_whose_agent_cannot_annotate_them() -> None:
    worker = Worker(small(), DB)
    node = worker.node_view(worker.topology(Heartbeat(NOW, 60, pod_problem="cannot annotate pods: denied")))
    assert (node.health, node.reason, node.has_current_data) == ("Degraded", "cannot annotate pods: denied", True)
    assert row(worker.pod("db"), node)["STATUS"] == "Unknown"


def test_released_node_status_overrides_a_stale_pod_annotation() -> None:
    worker = Worker(small(), DB)
    before = worker.pod("db")
    worker.show(**RELEASED)
    assert row(before, worker.node_view())["STATUS"] == "NotPinned"


def test_restarted_container_is_not_pinned_until_the_agent_has_reported_it() -> None:
    worker = Worker(small(), DB)
    pod = worker.running_pod("db")
    assert row(pod, worker.node_view())["STATUS"] == "Pinned"
    pod["status"]["containerStatuses"][0]["containerID"] = f"containerd://{'0' * 64}"
    assert row(pod, worker.node_view())["STATUS"] == "Unknown"


def test_invalid_or_missing_annotation_gives_unknown_status() -> None:
    worker = Worker(small(), DB)
    pod = worker.pod("db")
    for change, reason in (
        ({"annotations": {}}, "not reported"),
        ({"uid": "a-copy"}, "not reported"),
        ({"annotations": {STATUS_ANNOTATION: "pinned"}}, STATUS_ANNOTATION),
    ):
        found = row({**pod, "metadata": pod["metadata"] | change}, worker.node_view())
        assert found["STATUS"] == "Unknown"
        assert reason in found["REASON"]


def test_static_pod_is_found_by_its_mirror_annotation() -> None:
    worker = Worker(small(), replace(DB, uid="hash", annotations={MIRROR: "hash"}))
    mirror = worker.pod("db")
    mirror["metadata"]["uid"] = "of-the-mirror"
    assert STATUS_ANNOTATION not in mirror["metadata"]["annotations"]
    assert row(mirror, worker.node_view())["CPUS"] == "4-7"


def test_finished_and_unscheduled_pods_are_not_pinned() -> None:
    worker = Worker(small(), DB)
    assert row({**worker.pod("db"), "status": {"phase": "Succeeded"}}, worker.node_view())["STATUS"] == "Finished"
    waiting = {"conditions": [{"type": "PodScheduled", "message": "0/1 nodes are available"}]}
    found = row({"metadata": {"name": "db"}, "spec": {}, "status": waiting}, worker.node_view())
    assert (found["STATUS"], found["REASON"]) == ("Pending", "not scheduled: 0/1 nodes are available")


def test_pod_on_a_full_node_is_not_described_as_unexpected() -> None:
    found = pod_table_row(
        Worker(small(topology_policy="none"), named("db", guaranteed("4")), named("web", guaranteed("4"))), "web"
    )
    assert found["STATUS"] == "Unplaced"
    assert found["REASON"].startswith("needs 4 exclusive CPUs; 3 are free")
    assert "unexpected" not in found["REASON"]


@pytest.mark.parametrize("metadata", [{"labels": {}}, {"name": "pinfold-queues-0"}], ids=["agent", "by label"])
def test_own_pods_get_no_advice_to_become_guaranteed(metadata: dict[str, Any]) -> None:
    document = agent_pod()
    document["metadata"] |= metadata
    found = row(document, Worker().node_view())
    assert (found["STATUS"], found["REASON"]) == ("Shared", "pinfold's own pod needs no exclusive CPUs")
