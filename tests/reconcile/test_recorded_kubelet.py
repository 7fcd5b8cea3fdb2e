"""Replays recorded kubelet responses in which pods start, are resized, crash, survive a kubelet restart and terminate."""

import json
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from pinfold.model.quantity import Quantity
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.occupancy.rules.values import PodOccupancy
from pinfold.pods.sources.listed_pods import PodCache
from pinfold.policies.node_fit import NodeCapacity
from tests.harness.nodes import node
from tests.policies.cpu_machines import regular
from tests.reconcile.reconciling import Node

RECORDED = Path(__file__).resolve().parents[2] / "fixtures" / "kubelet" / "pod-lives-1.36.jsonl"
AMOUNTS = {"cpu": Quantity.of(2), "memory": Quantity.of(16 << 30), "pods": Quantity.of(110)}
ROOM = NodeCapacity(AMOUNTS, {**AMOUNTS, "cpu": Quantity.of(1)})  # pinfold keeps a whole CPU, the kubelet half of one


def recorded_responses() -> Iterator[tuple[str, list[dict[str, Any]] | None]]:
    """Return each step's pod list in time order; None if the kubelet was not listening."""
    pods: dict[str, Any] = {}
    for line in RECORDED.read_text(encoding="utf-8").splitlines()[1:]:
        found = json.loads(line)
        pods = {name: pod for name, pod in {**pods, **found.get("pods", {})}.items() if pod is not None}
        yield found["step"], None if "error" in found else list(pods.values())


@cache
def reports_by_step() -> Mapping[str, list[Mapping[str, PodOccupancy]]]:
    """Return the reported pods after each response, by step."""
    here, listed, maker = Node(node(regular(2)), ROOM), PodCache("kubelet"), OccupancyMaker(NodeIdentity("node1"))
    alive: frozenset[tuple[str, str]] = frozenset()
    found: dict[str, list[Mapping[str, PodOccupancy]]] = {}
    for step, pods in recorded_responses():
        if pods is not None:
            listed.replace(pods)
        if not step.startswith("the kubelet"):  # containers keep running while the kubelet restarts
            alive = frozenset(
                (pod["metadata"]["uid"], each["name"])
                for pod in pods or ()
                for each in pod["status"]["containerStatuses"]
                if "running" in each["state"]
            )
        silent = frozenset({"kubelet"} if pods is None else ())
        here.reconcile(*listed.build_source_view(0.0).wanted, alive=alive, cgroups_seen=True, silent_sources=silent)
        report = maker.report(here.state, here.managers, here.node, 0.0)
        found.setdefault(step, []).append({pod.name: pod for pod in report.pods.values()})
    return found


def test_allocations_survive_kubelet_restart_with_empty_pod_list() -> None:
    reports = [
        each for step, reports in reports_by_step().items() if step.startswith("the kubelet") for each in reports
    ]
    assert len(reports) == 4
    for pods in reports:
        assert pods.keys() == {"agent-node1", "bu", "gu", "mem", "pl"}
        assert [str(each.cpus) for each in pods["gu"].held.values()] == ["1"]


def test_restarted_container_keeps_same_cpu() -> None:
    for pods in reports_by_step()["the container of gu dies and is started again"]:
        assert [str(each.cpus) for each in pods["gu"].held.values()] == ["1"]


def test_deleted_pod_keeps_allocation_until_containers_exit() -> None:
    here = ["bu" in pods for pods in reports_by_step()["bu is deleted"]]
    assert here == [True, True, False, False]


SIZES = {  # for the last response of a step: the pod, its effective CPU and memory, and its resize state
    "bu grows to 100m: done": ("bu", "100m", None, "none"),
    "bu asks for 450m: deferred": ("bu", "450m", None, "deferred"),
    "bu asks for 100m again": ("bu", "100m", None, "none"),
    "mem shrinks below its usage: refused by the kernel": ("mem", "50m", "64Mi", "error"),
    "mem asks for 64Mi again": ("mem", "50m", "64Mi", "none"),
    "gu shrinks to 500m: done": ("gu", "500m", "32Mi", "none"),
    "gu grows to 1: done": ("gu", "1", "32Mi", "none"),
    "pl shrinks its pod-level CPU to 150m": ("pl", "150m", "64Mi", "none"),
}


@pytest.mark.parametrize("step", SIZES)
def test_effective_requests_of_resized_pod_follow_kubelet_status(step: str) -> None:
    name, cpu, memory, state = SIZES[step]
    pod = reports_by_step()[step][-1][name]
    found = {resource: str(amount) for resource, amount in pod.terms.effective.items()}
    assert found == {"cpu": cpu, **({"memory": memory} if memory else {})}
    assert pod.resize.state == state
