"""Builds a node whose pods are unplaced, and so may be evicted."""

from dataclasses import replace
from typing import Any

from pinfold.model.pod import Pod
from pinfold.model.state import PodProblem, PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.observation import Observation
from tests.harness.nodes import named
from tests.harness.states import EPOCH

FULL = PodProblem("TopologyAffinityError", "no room")


def pod(name: str = "a", priority: int | None = None, *, klass: str = "", **annotations: str) -> Pod:
    notes = {f"kubernetes.io/config.{key}": text for key, text in annotations.items()}
    return replace(named(name), priority=priority, priority_class_name=klass, annotations=notes)


def node(*pods: Pod, source: str = "kubelet", **seen: Any) -> tuple[State, Observation]:
    """Return a node on which these pods are unplaced, and are listed as owned by a ReplicaSet."""
    records = {each.uid: PodRecord(each, source=source, unplaced=FULL) for each in pods}
    wanted = [DesiredPod(each, source, controller="ReplicaSet") for each in pods]
    return State(EPOCH, pods=records), replace(Observation(wanted), **seen)
