"""Agent health in `kubectl pinfold nodes`. Free resources are shown only while the data is up to date."""

from typing import Any

import pytest

from pinfold.enforcement.rules.verification import ContainerVerdict, EnforcementStatus, NodeVerification
from pinfold.model.occupancy import STATUS_ANNOTATION
from pinfold.model.problems import Problem, ProblemKind
from pinfold.occupancy.cluster.nodes import decode_published_topology, select_agent_pods
from pinfold.occupancy.formats.heartbeat import HEARTBEAT, Heartbeat
from pinfold.occupancy.rules.values import Pinning
from pinfold.tools.kubectl.rules.output import build_node_output
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.occupancy.cluster.agents import NOW, Worker, agent_pod, node_view, small


def cells(worker: Worker, *columns: str) -> list[str]:
    return [build_node_output(worker.node_view(), NOW).cells[column] for column in columns]


def test_node_row_shows_policies_and_free_resources_per_numa_node() -> None:
    worker = Worker(small(), named("db", guaranteed("2", "3Gi")))
    assert cells(worker, "STATUS", "POLICY", "FREE-CPUS", "FREE-MEMORY", "PINNED", "REASON") == [
        "Ready", "static/Static/single-numa-node", "0:1,1:4", "0:60GiB,1:64GiB", "1", ""
    ]  # fmt: skip


def test_free_amount_is_hidden_when_the_manager_policy_is_none() -> None:
    assert cells(Worker(small(memory_policy="None")), "FREE-CPUS", "FREE-MEMORY") == ["0:3,1:4", "<none>"]
    assert cells(Worker(small(cpu_policy="none")), "FREE-CPUS", "FREE-MEMORY") == ["<none>", "0:63GiB,1:64GiB"]


@pytest.mark.parametrize(
    ("view", "status", "free", "reason"),
    [
        ({"paused": True, "pinning": Pinning.PAUSED}, "Ready,Paused", "0:0,1:0", "pinfold pause --off"),
        (
            {"paused": True, "released": True, "pinning": Pinning.OFF},
            "Ready,Released",
            "<none>",
            "no container is pinned",
        ),
        (
            {"verification": NodeVerification(disabled="the kubelet pins")},
            "Ready,Observing",
            "<none>",
            "the kubelet pins",
        ),
        ({"ready": False, "problems": ("state: disk full",)}, "NotReady", "0:1,1:4", "disk full"),
        ({"problems": ("NRI: not connected",)}, "Degraded", "0:1,1:4", "NRI: not connected"),
        (
            {"verification": NodeVerification({"db": {"app": ContainerVerdict(EnforcementStatus.NOT_APPLIED, "x")}})},
            "Degraded",
            "0:1,1:4",
            "1 pod",
        ),
    ],
)
def test_node_row_shows_agent_mode_and_problems(view: dict[str, Any], status: str, free: str, reason: str) -> None:
    worker = Worker(small(), named("db", guaranteed("2")))
    worker.show(**view)
    assert cells(worker, "STATUS", "FREE-CPUS") == [status, free]
    assert reason in worker.node_view().reason


@pytest.mark.parametrize(
    ("heartbeat", "pods", "health", "reason"),
    [
        (Heartbeat(NOW - 151, 60), [agent_pod()], "Stale", "last heartbeat 2m ago"),
        (Heartbeat(NOW - 151, 60), None, "Stale", "last heartbeat"),
        (Heartbeat(NOW + 3600, 60), [agent_pod()], "Stale", "synchronize the clocks"),
        (Heartbeat(NOW, 60, ("reconcile loop stalled",)), [agent_pod()], "Stale", "stalled"),
        (Heartbeat(NOW, 60), [agent_pod(ready=False)], "Stale", "kube-system/pinfold-n1 is not ready"),
        (Heartbeat(NOW, 60), [agent_pod(waiting="CrashLoopBackOff")], "Down", "CrashLoopBackOff"),
        (Heartbeat(NOW, 60), [], "Down", "no pod with the label"),
        (Heartbeat(NOW, 60), [agent_pod("n2"), agent_pod(phase="Succeeded")], "Down", "no pod with the label"),
    ],
)
def test_node_with_a_dead_agent_is_not_shown_as_healthy(
    heartbeat: Heartbeat, pods: Any, health: str, reason: str
) -> None:
    result = build_node_output(node_view(Worker().topology(heartbeat), pods), NOW)
    assert (result.cells["STATUS"], result.cells["FREE-CPUS"], result.encode()["current"]) == (
        health,
        "<unknown>",
        False,
    )
    assert reason in result.cells["REASON"]


def test_node_without_agent_pod_is_ready_if_heartbeat_is_recent() -> None:
    assert node_view(Worker(in_pod=False).topology(Heartbeat(NOW - 150, 60)), []).health == "Ready"
    assert node_view(Worker().topology(), None).health == "Ready"


def test_running_agent_pod_is_preferred_during_a_rolling_update() -> None:
    pods = [agent_pod(), agent_pod(waiting="ContainerCreating")]
    assert {node_view(Worker().topology(), each).health for each in (pods, pods[::-1])} == {"Ready"}


def test_node_with_missing_data_is_never_shown_as_healthy() -> None:
    plain = Worker().topology(status=False)
    assert node_view(None, []).health == "NoAgent"
    assert node_view(None, [agent_pod(ready=False)]).health == "NotReady"
    for topology, pods in ((None, None), (None, [agent_pod()]), (plain, []), (plain, [agent_pod()])):
        assert node_view(topology, pods).health == "Unknown"
    assert "reports.kubernetes.status" in node_view(plain, []).reason
    assert "another exporter" in node_view({**plain, "attributes": []}, []).reason


@pytest.mark.parametrize(
    ("key", "value", "reason"),
    [
        (STATUS_ANNOTATION, "{", "not JSON"),
        (STATUS_ANNOTATION, "[]", "must be an object"),
        (STATUS_ANNOTATION, '{"schema":2}', "upgrade the plugin"),
        (HEARTBEAT, '{"time":"noon"}', "RFC 3339"),
        (HEARTBEAT, None, "is missing"),
    ],
)
def test_damaged_annotation_is_reported(key: str, value: str | None, reason: str) -> None:
    topology = Worker().topology()
    topology["metadata"]["annotations"][key] = value
    node = node_view(topology, [agent_pod()])
    assert (node.health, node.has_current_data) == ("Unknown", False)
    assert key in node.reason
    assert reason in node.reason


def test_reason_for_observing_is_shown_once() -> None:
    worker, why = Worker(), "the kubelet runs with cpuManagerPolicy static"
    worker.show(
        verification=NodeVerification(disabled=why), problems=(Problem(f"observe-only mode, no pod is pinned: {why}"),)
    )
    assert cells(worker, "STATUS", "REASON") == ["Degraded,Observing", f"observe-only mode, no pod is pinned: {why}"]


def test_misspelt_label_of_a_pod_does_not_degrade_the_node() -> None:
    worker = Worker()
    worker.show(problems=(Problem("pod shop/web: ...", ProblemKind.POD_METADATA, ["shop/web"]),))
    assert cells(worker, "STATUS") == ["Ready"]


def test_unrelated_problem_does_not_hide_the_reason_for_observing() -> None:
    worker = Worker()
    worker.show(
        verification=NodeVerification(disabled="enforcement.backend is none"), problems=(Problem("the disk is full"),)
    )
    assert worker.node_view().reason.split("; ") == [
        "no pod is pinned: enforcement.backend is none",
        "the disk is full",
    ]


@pytest.mark.parametrize(
    ("agents", "labelled", "selected"),
    [
        pytest.param([{}], "tenant kube-system", "kube-system", id="beside the agent"),
        pytest.param([{}], "tenant", "", id="while the agent is stopped"),
        pytest.param([{"namespace": "infra"}], "tenant infra", "infra", id="another namespace"),
        pytest.param([{"in_pod": False}], "tenant", "", id="the agent is a service"),
        pytest.param([], "tenant kube-system", "kube-system", id="no status"),
        pytest.param([], "tenant infra", "infra", id="a first agent that cannot start"),
        pytest.param([], "tenant", "", id="no status and no agent"),
    ],
)
def test_label_alone_does_not_make_a_pod_an_agent(agents, labelled, selected) -> None:
    published = [decode_published_topology(Worker(**each).topology()) for each in agents]
    pods = [{"metadata": {"namespace": each}, "spec": {"hostPID": each == "infra"}} for each in labelled.split()]
    assert [each["metadata"]["namespace"] for each in select_agent_pods(pods, published)] == selected.split()
