"""Hypothesis strategies for the resize of a pod, and for a node's history of resizes with its occupancy reports."""

from dataclasses import replace
from typing import Any

from hypothesis import strategies as st

from pinfold.model.pod import Container, ContainerKind, Pod, ResourceRequirements
from pinfold.model.quantity import Quantity
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.occupancy.rules.values import Occupancy
from pinfold.policies.managers import Managers
from tests.harness.nodes import named
from tests.harness.pods import app
from tests.policies.admission.strategies import nodes, pods
from tests.reconcile.resizing import Node, capacity

GIB = 2**30
ORIGIN = NodeIdentity("worker-1")
SMALL = capacity("cpu=7 memory=12Gi")


def resized_container(container: Container, cpus: int, memory: int) -> Container:
    """Return the container with its CPUs and GiB changed by these amounts."""

    def change(amounts: Any) -> dict[str, Quantity]:
        changed = dict(amounts)
        if "cpu" in changed:
            changed["cpu"] = Quantity.of(max(changed["cpu"].number + cpus, 1))
        if "memory" in changed:
            changed["memory"] = Quantity.of(max(changed["memory"].number + memory * GIB, GIB))
        return changed

    resources = ResourceRequirements(change(container.resources.requests), change(container.resources.limits))
    return replace(container, resources=resources)


@st.composite
def edits(draw: st.DrawFn, pod: Pod) -> Pod:
    """Generate new sizes for the pod's resizable containers, and for its pod-level resources if it has any."""
    delta = st.sampled_from([-2, -1, 0, 0, 1, 1, 2, 3])
    containers = tuple(
        each
        if each.kind is ContainerKind.INIT
        else resized_container(each, draw(delta), draw(st.sampled_from([-1, 0, 0, 1, 2])))
        for each in pod.containers
    )
    whole = pod.resources
    if whole is not None:
        whole = resized_container(
            Container("", resources=whole), draw(delta), draw(st.sampled_from([-1, 0, 0, 1, 2]))
        ).resources
    return replace(pod, containers=containers, resources=whole)


def report_of(node: Node) -> Occupancy:
    return OccupancyMaker(ORIGIN).report(node.state, node.managers, node.node, 1.5)


def shared_pods(uid: str) -> st.SearchStrategy[Pod]:
    """Return Burstable pods, whose resizes are limited only by the node's capacity."""
    return st.builds(
        lambda cpu, memory: named(uid, app(f"cpu={cpu} memory={memory}Gi", "cpu=64 memory=64Gi")),
        st.sampled_from(["500m", "1", "2"]),
        st.integers(1, 3),
    )


@st.composite
def histories(draw: st.DrawFn) -> list[tuple[Node, Occupancy]]:
    """Generate a report for every generation of random admissions, deletions, edits and cgroup write results."""
    managers: Managers = draw(nodes())
    gates = replace(
        managers.gates,
        in_place_pod_vertical_scaling_exclusive_cpus=draw(st.booleans()),
        in_place_pod_vertical_scaling_exclusive_memory=draw(st.booleans()),
    )
    node_ = Node(replace(managers, gates=gates), draw(st.sampled_from([capacity("cpu=31 memory=40Gi"), SMALL])))
    reports = []
    ops = draw(
        st.lists(st.sampled_from(["add", "edit", "edit", "edit", "end", "kernel", "error"]), min_size=6, max_size=14)
    )
    for index, what in enumerate(["add", "add", "add", *ops]):
        here = sorted(set(node_.wanted) & {record.pod.name for record in node_.state.pods.values()})
        if what == "add":
            node_.want(draw(pods(f"p{index}") | shared_pods(f"p{index}")))
        elif not here:
            continue
        elif what == "edit":
            node_.want(draw(edits(node_.wanted[draw(st.sampled_from(here))])))
        elif what == "end":
            node_.end(draw(st.sampled_from(here)))
        elif what == "kernel":
            node_.kernel()
        else:
            node_.kernel({draw(st.sampled_from(here)): "below current usage"})
        copy = Node(node_.managers, node_.node)
        copy.state = node_.state
        reports.append((copy, report_of(node_)))
    return reports
