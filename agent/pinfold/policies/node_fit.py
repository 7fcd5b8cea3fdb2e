"""Checks that a pod fits the node's remaining allocatable resources (kubelet lifecycle/predicate.go).

This check runs after topology admission, so a pod that is larger than the node is often rejected before it gets
here. Running pods are counted at their allocated resources.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from pinfold.model.pod import Pod, is_memory
from pinfold.model.quantity import ZERO, Quantity
from pinfold.model.state import PodPhase, PodRecord, ResizeState
from pinfold.model.text.plurals import join_names
from pinfold.policies.pods.partitions import counts_reserved_cpus
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.policies.rejection import LackOfRoom, RejectionError

_NO_DEVICES_HINT = "devices are allocated by the kubelet's device plugins: create the pod through the API server"
HELD_BY = "; held by "  # in a rejection message, separates the kubelet's text from the list of unfinished resizes
_MAX_LISTED_RESIZES = 3  # the maximum number of resizes listed in one message


@dataclass(frozen=True, slots=True)
class NodeCapacity:
    """The node's capacity and allocatable resources. The resource "pods" is the number of pods."""

    capacity: Mapping[str, Quantity]  # the node's total resources
    allocatable: Mapping[str, Quantity]  # the part that is available to pods
    # if true, the kubelet allocates devices, and they are not listed here
    has_kubelet: bool = False


class OutOfResource(RejectionError):  # noqa: N818 - named after the reasons `OutOfcpu` and `OutOfmemory`
    """A pod rejection because the node has too little of one resource left.

    reason: "OutOf" followed by the resource name.
    lacking: the missing amount, in the unit that the rejection message uses.
    """

    rule = "the pod must fit the node's allocatable resources minus the requests of the running pods"

    def __init__(self, resource: str, requested: int, used: int, capacity: int) -> None:
        is_device = capacity == 0 and "/" in resource
        super().__init__(
            f"Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}",
            hint=_NO_DEVICES_HINT if is_device else "request less, or delete other pods",
            shortage=None if is_device else LackOfRoom(),
        )
        self.reason = f"OutOf{resource}"
        self.resource = resource
        self.lacking = requested + used - capacity


@dataclass(slots=True)
class PodCensus:
    """A summary of a node's pods, with which the cost of an admission does not depend on their number.

    changing: the pods that are terminating, or may hold or wait for resources because of a resize; in admission order.
    """

    pods: Mapping[str, PodRecord]
    changing: dict[str, PodRecord]
    is_counted: bool = False  # whether `PodAmounts` has the total of all other pods


def _is_changing(record: PodRecord) -> bool:
    resize = record.resize
    is_resized = resize.desired is not None or resize.actual is not None or record.was_resized
    return is_resized or record.degraded is not None or record.phase is PodPhase.TERMINATING


class PodAmounts:
    """A cache of the running pods' requests, most of which do not change between node fit checks.

    A caller that checks often should reuse one instance. The cache retains only the pods of the most recent check.
    """

    def __init__(self) -> None:
        self._counted: dict[str, tuple[Pod, Mapping[str, int]]] = {}  # with its requests, by UID
        self._total = Counter[str]()  # of the counted pods
        self._census = PodCensus({}, {})

    def census(self, pods: Mapping[str, PodRecord]) -> PodCensus:
        """Return the summary of these pods. It is reused for the same object, which must not be modified."""
        if not pods:  # a trial on an empty node must not replace the summary
            return PodCensus(pods, {})
        if pods is not self._census.pods:
            self._census = PodCensus(pods, {uid: record for uid, record in pods.items() if _is_changing(record)})
        return self._census

    def add(self, before: Mapping[str, PodRecord], after: Mapping[str, PodRecord], record: PodRecord) -> None:
        """Extend the summary of `before` to `after`, which has one more pod."""
        if (census := self._census).pods is not before:
            return
        census.pods = after
        if _is_changing(record):
            census.changing[record.pod.uid] = record
        elif census.is_counted:
            self._count(record.pod.uid, record.pod)

    def sum_requests(
        self, pods: Mapping[str, PodRecord], pod_with_counted_requests: Callable[[PodRecord], Pod]
    ) -> Counter[str]:
        """Return the total requests of these pods by resource."""
        if not pods:  # a trial on an empty node must not replace the total
            return Counter()
        census = self.census(pods)
        if not census.is_counted:
            self._correct_total(census)
        total = self._total.copy()
        for record in census.changing.values():
            total.update(pod_requests_as_integers(pod_with_counted_requests(record)))
        return total

    def _correct_total(self, census: PodCensus) -> None:
        """Account for the pods that have come, gone or changed since the last check."""
        pods, changing = census.pods, census.changing
        outdated = [
            uid
            for uid, (pod, _) in self._counted.items()
            if uid not in pods or pods[uid].pod is not pod or uid in changing
        ]
        for uid in outdated:
            self._total.subtract(self._counted.pop(uid)[1])
        for uid in pods.keys() - self._counted.keys() - changing.keys():
            self._count(uid, pods[uid].pod)
        census.is_counted = True

    def _count(self, uid: str, pod: Pod) -> None:
        requests = pod_requests_as_integers(pod)
        self._counted[uid] = pod, requests
        self._total.update(requests)


def check_node_fit(
    node: NodeCapacity, pod_count: int, requests: Mapping[str, int], pod: Pod, allocated: Pod | None = None
) -> None:
    """Check that a pod fits the node's allocatable resources together with the other pods.

    CPU is counted in millicores, and other resources in whole units. Only resources that the pod requests are checked.

    pod_count, requests: the number and the total requests of the other pods.
    allocated: the pod at its size before a resize. If set, only increased requests are checked, so that a pod on an
        overcommitted node can shrink.

    Raises OutOfResource if the pod does not fit.
    """
    allocatable = node.allocatable
    if allocated is None and "pods" in allocatable and pod_count + 1 > allocatable["pods"].value():
        raise OutOfResource("pods", 1, pod_count, allocatable["pods"].value())
    asked = pod_requests_as_integers(pod)
    had = {} if allocated is None else pod_requests_as_integers(allocated)
    for resource in sorted(asked):
        requested, held = asked[resource], requests.get(resource, 0)
        total = amount(resource, allocatable.get(resource, ZERO))
        if resource == "ephemeral-storage" or (counts_reserved_cpus(resource) and resource not in allocatable):
            continue
        if requested > had.get(resource, 0) and requested + held > total:
            raise OutOfResource(resource, requested, held, total)


def describe_resize_reservations(
    resource: str, records: Iterable[PodRecord], pod_with_counted_requests: Callable[[PodRecord], Pod]
) -> str:
    """Describe the unfinished pod resizes that reserve this resource, largest first, for a rejection message.

    The reserved amount is the request that is counted against the node, minus the smaller of the pod's allocated and
    desired requests.
    Returns "" if no resize reserves the resource.

    pod_with_counted_requests: a function that returns a pod with the requests that are counted against the node.
    """
    holders = []
    for record in records:
        if (counted := pod_with_counted_requests(record)) is record.pod:
            continue
        deferred = record.resize.desired if record.resize.state is ResizeState.DEFERRED else None
        most, *sizes = (
            pod_requests_as_integers(each).get(resource, 0) for each in (counted, record.pod, deferred or record.pod)
        )
        if (held := most - min(sizes)) > 0:
            kind = "deferred" if deferred else "unfinished"
            holders.append(
                (-held, f"the {kind} resize of {record.pod.namespaced_name} ({_format_amount(resource, held)})")
            )
    if not holders:
        return ""
    return HELD_BY + join_names([text for _, text in sorted(holders)], _MAX_LISTED_RESIZES)


def pod_requests_as_integers(pod: Pod) -> dict[str, int]:
    return {name: amount(name, quantity) for name, quantity in pod_requests(pod, SizingOptions()).items()}


def amount(resource: str, quantity: Quantity) -> int:
    """Convert a quantity to the integer that the kubelet compares: millicores for cpu, whole units otherwise."""
    return quantity.milli_value() if resource == "cpu" else quantity.value()


def _format_amount(resource: str, kubelet_amount: int) -> str:
    return in_words(resource, kubelet_amount / 1000 if resource == "cpu" else kubelet_amount)


def in_words(resource: str, size: float) -> str:
    """Format an amount for display: "1 CPU", "3 GiB of memory", "2 nvidia.com/gpu".

    size: CPUs, bytes, or a count.
    """
    if resource == "cpu":
        return f"{size:g} CPU" + ("" if size == 1 else "s")
    if not is_memory(resource) and resource != "ephemeral-storage":
        return f"{size:g} {resource}"
    for unit, name in ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")):
        if size >= unit:
            return f"{size / unit:.1f}".removesuffix(".0") + f" {name} of {resource}"
    return f"{size:g} bytes of {resource}"
