"""Does a pod fit what the node has left: the last check of an admission (kubelet lifecycle/predicate.go).

It runs after the topology admission, on allocated resources, so a pod that is larger than the node is often refused
earlier.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from agent.model.pod import Pod, is_memory
from agent.model.quantity import ZERO, Quantity
from agent.model.state import PodRecord, ResizeState
from agent.policy.pods.partitions import counts_reserved_cpus
from agent.policy.pods.requests import SizingOptions, pod_requests
from agent.policy.refusal import Refusal

_NO_DEVICES = "a device needs a kubelet, whose plugins give it: create the pod through the API server"
HELD_BY = "; held by "  # separates the kubelet's message from the resizes that it does not mention
_NAMED = 3  # resizes in a message


@dataclass(frozen=True, slots=True)
class NodeCapacity:
    """What the node has. "pods" is the number of pods."""

    capacity: Mapping[str, Quantity]  # everything
    allocatable: Mapping[str, Quantity]  # what pods may have of it
    has_kubelet: bool = field(default=False, kw_only=True)  # a kubelet assigns the devices, which are not listed here


class OutOfResource(Refusal):
    """The node has not enough left of one resource. `reason` is OutOf<resource>, the name as it is.

    lacking: how much more would have to be left, in the unit of the message.
    """

    rule = "node fit, judged last: what the node has for pods minus the requests of those that run"

    def __init__(self, resource: str, requested: int, used: int, capacity: int) -> None:
        super().__init__(
            f"Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}",
            hint=_NO_DEVICES
            if capacity == 0 and "/" in resource
            else f"{_left(resource, max(capacity - used, 0))} left: request less, or delete other pods",
        )
        self.reason = f"OutOf{resource}"
        self.resource = resource
        self.lacking = requested + used - capacity


class PodAmounts:
    """What running pods request, computed once for each: most are the same from one check to the next.

    A caller that checks often keeps one. It holds the pods of the last check only.
    """

    def __init__(self) -> None:
        self._known: dict[str, tuple[Pod, Mapping[str, int]]] = {}

    def of(self, pods: Iterable[Pod]) -> list[Mapping[str, int]]:
        """The amounts of each of these pods by resource: whole numbers, as the kubelet judges them."""
        before, self._known, found = self._known, {}, []
        for pod in pods:
            known = before.get(pod.uid)
            if known is None or known[0] is not pod:
                known = pod, _amounts(pod)
            self._known[pod.uid] = known
            found.append(known[1])
        return found


def check_node_fit(
    node: NodeCapacity,
    running: Iterable[Pod],
    pod: Pod,
    amounts: PodAmounts | None = None,
    *,
    allocated: Pod | None = None,
) -> None:
    """Refuse a pod that the node's allocatable amounts no longer hold beside the running ones. Raises OutOfResource.

    cpu is counted in millicores, everything else in whole units. A resource that the node does not know is not judged
    where the pod asks for none of it. amounts: kept from the previous check.
    allocated: the pod before a resize. Only what grows is checked, so that a pod on an overcommitted node can shrink.
    """
    amounts = amounts or PodAmounts()
    others = [other for other in running if other.uid != pod.uid]
    allocatable = node.allocatable
    if allocated is None and "pods" in allocatable and len(others) + 1 > allocatable["pods"].value():
        raise OutOfResource("pods", 1, len(others), allocatable["pods"].value())
    asked, held_by_others = _amounts(pod), amounts.of(others)
    had = {} if allocated is None else _amounts(allocated)
    for resource in sorted(asked):
        requested, held = asked[resource], sum(each.get(resource, 0) for each in held_by_others)
        total = amount(resource, allocatable.get(resource, ZERO))
        if resource == "ephemeral-storage" or (counts_reserved_cpus(resource) and resource not in allocatable):
            continue
        if requested > had.get(resource, 0) and requested + held > total:
            raise OutOfResource(resource, requested, held, total)


def held_by_resizes(resource: str, records: Iterable[PodRecord], charge: Callable[[PodRecord], Pod]) -> str:
    """The end of a rejection's message: the resizes that hold some of the resource, largest first; "" if none does.

    A resize holds what its pod is charged beyond the smaller of its allocated and its deferred size.
    """
    holders = []
    for record in records:
        if (counted := charge(record)) is record.pod:
            continue
        deferred = record.resize.desired if record.resize.state is ResizeState.DEFERRED else None
        most, *sizes = (_amounts(each).get(resource, 0) for each in (counted, record.pod, deferred or record.pod))
        if (held := most - min(sizes)) > 0:
            kind = "deferred" if deferred else "unfinished"
            holders.append((-held, f"the {kind} resize of {record.pod.namespaced_name} ({_left(resource, held)})"))
    if not holders:
        return ""
    more = f" and {len(holders) - _NAMED} more" if holders[_NAMED:] else ""
    return HELD_BY + ", ".join(text for _, text in sorted(holders)[:_NAMED]) + more


def _amounts(pod: Pod) -> Mapping[str, int]:
    return {name: amount(name, quantity) for name, quantity in pod_requests(pod, SizingOptions()).items()}


def amount(resource: str, quantity: Quantity) -> int:
    """The whole number in which the kubelet judges a resource: thousandths of a CPU, else units."""
    return quantity.milli_value() if resource == "cpu" else quantity.value()


def _left(resource: str, whole: int) -> str:
    return in_words(resource, whole / 1000 if resource == "cpu" else whole)


def in_words(resource: str, size: float) -> str:
    """An amount for people: "1 CPU", "3 GiB of memory", "2 nvidia.com/gpu". size: CPUs, bytes, or a number."""
    if resource == "cpu":
        return f"{size:g} CPU" + ("" if size == 1 else "s")
    if not is_memory(resource) and resource != "ephemeral-storage":
        return f"{size:g} {resource}"
    for unit, name in ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")):
        if size >= unit:
            return f"{size / unit:.1f}".removesuffix(".0") + f" {name} of {resource}"
    return f"{size:g} bytes of {resource}"
