"""Builds occupancy reports of a small node."""

from dataclasses import replace
from typing import Any

from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.occupancy.rules.values import Occupancy
from tests.harness.nodes import named, node
from tests.harness.pods import guaranteed
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE, Node, capacity


def small_node() -> Node:
    managers = node(
        regular(8, numa=2), feature_gates=EXCLUSIVE, memory_policy="Static", topology_policy="single-numa-node"
    )
    return Node(managers, capacity("cpu=7 memory=100Gi"))


def report_of(node_: Node) -> Occupancy:
    return OccupancyMaker(NodeIdentity("worker-1")).report(node_.state, node_.managers, node_.node, 1_700_000_000.25)


def labelled_pod() -> Any:
    pod = named("db", guaranteed("2"))
    return replace(pod, labels={"kai.scheduler/queue": "team-a"}, annotations={"pod-group-name": "pg"}, priority=7)
