"""Answers how many replicas of a workload fit on a node, by admitting one after another."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

from pinfold.model.pod import Pod
from pinfold.model.state import PodRecord
from pinfold.model.text.kubelet_texts import describe_cause
from pinfold.model.text.plurals import format_count
from pinfold.model.text.verdicts import format_cause
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.node_fit import PodAmounts
from pinfold.reconcile.tokens.device_choice import DeviceInventory, predict_admission

_MAX_TRIED = 1000  # on one node, whatever its maxPods


@dataclass(frozen=True, slots=True)
class ReplicaFit:
    """How many of a workload's replicas fit on one node."""

    wanted: int
    fit: int
    reason: str  # why the next replica does not fit; "" if all do
    message: str
    fit_if_empty: int  # on a node of the same kind without other pods

    @property
    def nodes(self) -> int | None:
        """The number of such nodes without other pods that all replicas need; None if no replica fits on one."""
        return -(-self.wanted // self.fit_if_empty) if self.fit_if_empty else None

    @property
    def verdict(self) -> str:
        return f"{self.fit} of {self.wanted} replicas {'fits' if self.fit == 1 else 'fit'} on this node"

    def describe(self) -> Iterator[str]:
        """Yield why not all replicas fit, and how many nodes they need."""
        if self.fit == self.wanted:
            return
        if self.fit:  # the explanation itself is about the first
            yield f"replica {self.fit + 1} does not fit: {self.reason}: {format_cause(self.message)}"
        if self.nodes is None:
            yield "no replica would fit on such a node, even without other pods"
        else:
            each = f", which fit {self.fit_if_empty} each" if self.nodes > 1 else ""
            yield f"all replicas need {format_count(self.nodes, 'such node')} without other pods{each}"


def count_replicas(node: AdmissionNode, inventory: DeviceInventory, pod: Pod, wanted: int) -> ReplicaFit:
    """Admit copies of a pod until one is rejected: beside the node's pods, and on an empty node of the same kind."""
    fit, reason, message = _fill(node, inventory, pod, wanted)
    if fit == wanted:
        return ReplicaFit(wanted, fit, reason, message, fit)
    another = replace(node.without_any_pod(), hugepages=None, is_paused=False)
    unused = replace(inventory, free=inventory.allocatable, unpinned={})
    return ReplicaFit(wanted, fit, reason, message, _fill(another, unused, pod, wanted)[0])


def _fill(node: AdmissionNode, inventory: DeviceInventory, pod: Pod, wanted: int) -> tuple[int, str, str]:
    """Return how many copies are admitted, and the reason and the message for the next one."""
    amounts = PodAmounts()
    for number in range(min(wanted, _MAX_TRIED)):
        copy = replace(pod, uid=f"replica-{number}-{pod.uid}", name=f"{pod.name}-{number}")
        admit = partial(admit_pod, node, copy, amounts=amounts)
        found = predict_admission(node.managers, node.state, copy, inventory, admit)
        if not found.verdict.admitted:
            return number, found.verdict.reason, describe_cause(found.verdict.message)
        state = replace(node.state, grants=found.verdict.grants, pods={**node.state.pods, copy.uid: PodRecord(copy)})
        node, inventory = replace(node, state=state), found.inventory
    return (wanted, "", "") if wanted <= _MAX_TRIED else (_MAX_TRIED, "NotChecked", "no more replicas are tried")
