"""The resources that each pod counts against its queue (its charge), and their sums for every queue.

Amounts are exact integers in billionths of a CPU, byte or GPU. This is finer than any Kubernetes quantity, so sums have
no rounding errors. The sums are converted to floats only for the queue rules. Adding or removing a pod takes time
proportional to the depth of the queue tree.

An init container that shrinks is charged its actual size until the node has applied that, also on Kubernetes 1.36, where
KAI-Scheduler charges only its spec. Its infeasible increase stays charged on 1.36, and on any version if the container has not
been created. A pod whose queue does not exist is not charged.
"""

from collections.abc import Collection, Iterable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from math import ceil
from operator import add, sub
from typing import NamedTuple

from pinfold.model.pod import CPU, MEMORY, Pod, ResourceList, maximum
from pinfold.model.quantity import Quantity
from pinfold.model.queue import QUEUE_LABEL, SCHEDULER_NAME
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.rules.quantities import plus
from pinfold.parts.queues.rules.resize_admission import CPUMemory, is_allocated
from pinfold.parts.queues.rules.tree import QueueTree, ancestry
from pinfold.parts.queues.rules.workloads import Directory, is_preemptible, pod_group_of, queue_of
from pinfold.parts.queues.values import ZERO, ClusterNode, QueueShare, ResourceQuantities
from pinfold.policies.pods.kai import gpu_request, pod_preemptibility, resource_gpus, shared_gpu_request
from pinfold.policies.pods.requests import SizingOptions, held_requests, pod_requests

NANO = 10**9
_MILLI = 10**6  # the number of billionths in one milli-unit, such as a millicore
GPU_HUNDREDTH = NANO // 100

# namespaces of the pods that KAI creates for shared GPUs and for autoscalers
UTILITY_NAMESPACES = ("kai-resource-reservation/", "kai-scale-adjust/")

_SPEC = SizingOptions()


class QueueAmounts(NamedTuple):
    """Exact amounts of CPU, memory and GPU, in billionths of a CPU, of a byte and of a GPU respectively."""

    cpu: int = 0
    memory: int = 0
    gpu: int = 0

    @classmethod
    def of(cls, resources: ResourceList, gpu_hundredths: int = 0) -> QueueAmounts:
        """Build amounts from the exact CPU and memory of a resource list and a GPU count in hundredths."""
        return _interned(
            _to_billionths(resources.get(CPU)), _to_billionths(resources.get(MEMORY)), gpu_hundredths * GPU_HUNDREDTH
        )

    def quantities(self) -> ResourceQuantities:
        """Convert to the scheduler's units: millicores, bytes and devices."""
        return ResourceQuantities(self.cpu / _MILLI, self.memory / NANO, self.gpu / NANO)

    def cpu_memory(self) -> CPUMemory:
        """Convert to whole millicores and bytes for the resize check, rounding up."""
        return CPUMemory(-(-self.cpu // _MILLI), -(-self.memory // NANO))


NO_AMOUNTS = QueueAmounts()
_interned = lru_cache(4096)(QueueAmounts)  # thousands of pods have the same size


def _to_billionths(amount: Quantity | None) -> int:
    """Convert a quantity exactly to billionths. This uses integer arithmetic, which is ten times faster than Fraction."""
    return 0 if amount is None else amount.number.numerator * NANO // amount.number.denominator


class PodCharge(NamedTuple):
    """The resources that one pod counts against its queue."""

    pod: str  # "namespace/name", for display
    queue: str  # "" if the pod belongs to no queue
    preemptible: bool
    allocated: QueueAmounts  # zero while the pod is pending
    requested: QueueAmounts  # the spec's requests while pending; equal to `allocated` once running


def larger(a: PodCharge, b: PodCharge) -> PodCharge:
    """Merge two usage records of the same pod, taking the larger amount of each resource.

    The queue comes from `a`, falling back to `b`. The result is preemptible only if both records are preemptible.
    """
    return PodCharge(
        a.pod,
        a.queue or b.queue,
        a.preemptible and b.preemptible,
        QueueAmounts(*map(max, a.allocated, b.allocated, strict=True)),
        QueueAmounts(*map(max, a.requested, b.requested, strict=True)),
    )


def with_core(charge: PodCharge, core: Collection[str] | None) -> PodCharge:
    """Return a pod's usage record, marked as non-preemptible if the pod is listed in `core` and as preemptible otherwise.

    core: the names of the non-preemptible pods of a semi-preemptible pod group. If None, the record is returned unchanged.
    """
    return charge if core is None else charge._replace(preemptible=charge.pod not in core)


@dataclass(frozen=True, slots=True)
class ChargeOptions:
    """The settings that determine how pod resources are counted against queues."""

    device_memory_mib: Mapping[str, int]  # memory of one GPU, by node name
    queue_label: str = QUEUE_LABEL  # KAI's configurable queue label
    scheduler_name: str = SCHEDULER_NAME
    resize_rules: Mapping[str, ResizeRule] = frozendict()  # by node name

    def find_resize_rule(self, pod: Pod) -> ResizeRule:
        """Return the rule of the pod's node. For an unknown node, that is the rule that charges more."""
        return self.resize_rules.get(pod.node_name, ResizeRule.PER_CONTAINER)

    @property
    def smallest_device_mib(self) -> int | None:
        """The smallest GPU memory size, which KAI uses to convert a pending pod's GPU memory request to devices."""
        return min(self.device_memory_mib.values(), default=None)

    @property
    def largest_device_mib(self) -> int | None:
        """The largest GPU memory size, which KAI uses to compare a GPU memory request with limits and quotas."""
        return max(self.device_memory_mib.values(), default=None)


def index_resize_rules(nodes: Iterable[ClusterNode]) -> dict[str, ResizeRule]:
    """Return each node's rule by its name."""
    return {node.name: node.resize_rule for node in nodes}


def amounts_held(pod: Pod, rule: ResizeRule = ResizeRule.PER_CONTAINER) -> QueueAmounts:
    """Return the CPU and memory that a running pod from the API server counts against its queue."""
    return QueueAmounts.of(held_requests(pod, rule))


def occupies(pod: Pod, rule: ResizeRule = ResizeRule.PER_CONTAINER) -> CPUMemory:
    """Return the CPU and memory that a running pod counts against its queue, in whole millicores and bytes."""
    return amounts_held(pod, rule).cpu_memory()


def pod_charge(pod: Pod, directory: Directory, options: ChargeOptions) -> PodCharge | None:
    """Return the resources that a pod from the API server counts against its queue.

    Returns None unless the pod is Pending or Running. The allocated amount is the largest of the desired, allocated and
    actual resources, including pod-level requests and overhead. A pod with a scheduling gate requests nothing yet. A pod
    defaults to preemptible if it has no pod group or its preemptibility is unknown.
    """
    if pod.status.phase not in ("Pending", "Running"):
        return None
    return _build_pod_charge(pod, _compute_allocated_and_requested(pod, options), directory, options)


class PodCharges:
    """A caching version of `pod_charge` that computes the amounts only once per pod template."""

    def __init__(self, directory: Directory, options: ChargeOptions) -> None:
        self._directory, self._options = directory, options
        self._amounts: dict[tuple[object, ...], tuple[QueueAmounts, QueueAmounts]] = {}
        self._pods: list[Pod] = []  # references that prevent the ids in the cache keys from being reused

    def of(self, pod: Pod) -> PodCharge | None:
        """Return the resources that a pod counts against its queue, or None unless the pod is Pending or Running."""
        if pod.status.phase not in ("Pending", "Running"):
            return None
        gpus = shared_gpu_request(pod)
        parts = pod.containers, pod.status, pod.resources, pod.overhead
        key = (
            *map(id, parts),
            gpus,
            pod.claimed_gpus,
            pod.scheduling_gates,
            gpus.memory_mib and pod.node_name,
            not pod.node_name,
            self._options.find_resize_rule(pod),
        )
        if (amounts := self._amounts.get(key)) is None:
            amounts = self._amounts[key] = _compute_allocated_and_requested(pod, self._options)
            self._pods.append(pod)
        return _build_pod_charge(pod, amounts, self._directory, self._options)


def _compute_allocated_and_requested(pod: Pod, options: ChargeOptions) -> tuple[QueueAmounts, QueueAmounts]:
    """Return a pod's allocated and requested amounts."""
    if is_allocated(pod):
        requests = held_requests(pod, rule := options.find_resize_rule(pod))
        if rule is not ResizeRule.LARGEST_TOTAL and pod.status.container_statuses:
            # Only that rule sees the status of an init container, and the ledger measures growth by it on every node.
            requests = maximum(requests, held_requests(pod, ResizeRule.LARGEST_TOTAL))
        device_memory = options.device_memory_mib.get(pod.node_name)
        held = QueueAmounts.of(requests, gpu_request(pod, requests).hundredths(device_memory))
        return held, held
    return NO_AMOUNTS, NO_AMOUNTS if pod.scheduling_gates else waiting_amounts(pod, options.smallest_device_mib)


def _build_pod_charge(
    pod: Pod, allocated_and_requested: tuple[QueueAmounts, QueueAmounts], directory: Directory, options: ChargeOptions
) -> PodCharge:
    group = pod_group_of(pod, directory)
    return PodCharge(
        pod.namespaced_name,
        queue_of(pod, group, options.queue_label, options.scheduler_name),
        is_preemptible(group, directory) if group is not None else pod_preemptibility(pod) is not False,
        *allocated_and_requested,
    )


def waiting_amounts(pod: Pod, device_mib: int | None) -> QueueAmounts:
    """Return the requests of an unscheduled pod.

    device_mib: the memory of one GPU, used to convert a GPU memory request; None if it is unknown.
    """
    requests = pod_requests(pod, _SPEC)
    gpus = gpu_request(pod, requests)
    amounts = QueueAmounts.of(requests, gpus.hundredths(None))
    if gpus.memory is None or not device_mib:
        return amounts
    return amounts._replace(gpu=amounts.gpu + gpus.devices * gpus.memory_mib * NANO // device_mib)


@dataclass(frozen=True, slots=True)
class QueueTotals:
    """The total resources of the pods in a queue and its descendants."""

    allocated: QueueAmounts = NO_AMOUNTS
    allocated_non_preemptible: QueueAmounts = NO_AMOUNTS
    requested: QueueAmounts = NO_AMOUNTS
    pods: int = 0  # the number of charged pods

    def without(self, part: PodCharge) -> QueueTotals:
        """Return the totals with the allocated amounts of `part` subtracted. The pod count does not change."""
        fixed = NO_AMOUNTS if part.preemptible else part.allocated
        return replace(
            self,
            allocated=QueueAmounts(*map(sub, self.allocated, part.allocated, strict=True)),
            allocated_non_preemptible=QueueAmounts(*map(sub, self.allocated_non_preemptible, fixed, strict=True)),
        )


class Totals:
    """The running totals of pod resources for each queue. Totals are also kept for queue names that do not exist."""

    def __init__(self, tree: QueueTree) -> None:
        self._tree = tree
        # Each sum has CPU, memory and GPU for allocated, non-preemptible and requested, then the number of pods.
        self._own: dict[str, Sequence[int]] = {}  # the pods directly in each queue
        self._sums: dict[str, Sequence[int]] = {}
        self._paths: dict[str, tuple[str, ...]] = {}

    @property
    def tree(self) -> QueueTree:
        """The queue tree over which the totals are computed."""
        return self._tree

    def copy(self) -> Totals:
        """Return a snapshot of the queue totals, which can be read without locking while the original is updated."""
        copied = Totals(self._tree)
        copied._own, copied._sums = dict(self._own), dict(self._sums)  # sums are replaced, never edited in place
        return copied

    def within(self, tree: QueueTree) -> Totals:
        """Return the totals of a subset of the queues, without recomputing them.

        tree: the tree of the queues to include. It must contain the ancestors of each included queue.
        """
        others = self._tree.queues.keys() - tree.queues.keys()
        part = Totals(tree)
        part._own = {name: own for name, own in self._own.items() if name not in others}
        part._sums = {name: sums for name, sums in self._sums.items() if name not in others}
        return part

    def move_to(self, tree: QueueTree) -> None:
        """Switch to a new queue tree, and recompute the totals if queues were added, removed or reparented."""
        before, self._tree = self._tree, tree
        if before.children == tree.children:
            return  # only limits or status changed
        self._paths, self._sums = {}, {}
        for name, own in self._own.items():
            for above in self._path_to_root(name):
                _add_to_sums(self._sums, above, own)

    def add(self, charge: PodCharge) -> None:
        """Add a pod's resources to the totals of its queue and the queue's ancestors."""
        self._update_sums(charge, 1)

    def remove(self, charge: PodCharge) -> None:
        """Subtract a previously added pod's resources from the queue totals."""
        self._update_sums(charge, -1)

    def of(self, queue: str) -> QueueTotals:
        """Return the totals of one queue, which are zero if the queue has no pods."""
        return _sums_to_queue_totals(self._sums.get(queue))

    def charged(self) -> Iterable[str]:
        """Return the queues that have pods, either directly or in a descendant queue."""
        return self._sums.keys() & self._tree.queues.keys()

    def unknown(self) -> Mapping[str, QueueTotals]:
        """Return the totals of unknown queues that pods refer to. The key "" is for pods without a queue."""
        return {name: _sums_to_queue_totals(own) for name, own in self._own.items() if name not in self._tree.queues}

    def changed_since(self, before: Totals) -> set[str]:
        """Return the queues whose Queue object or totals differ from those in an earlier copy."""
        now, then = self._sums, before._sums
        changed = {name for name, sums in now.items() if then.get(name) is not sums} | (then.keys() - now.keys())
        queues, had = self._tree.queues, before._tree.queues
        if queues is not had:
            changed |= {name for name, queue in queues.items() if had.get(name) is not queue}
        return changed & queues.keys()

    def bounding_shares(self, queue: str) -> dict[str, QueueShare]:
        """Return the shares of a queue and its ancestors, without those that set no limits or quotas."""
        return self.shares([ancestor.name for ancestor in self._tree.path(queue) if ancestor.has_resources])

    def shares(self, names: Iterable[str] | None = None) -> dict[str, QueueShare]:
        """Return a QueueShare for each queue, filled in with the queue's totals. Fair shares are left at 0.

        names: the names of the queues to include, or None for all queues.
        """
        shares, queues = {}, self._tree.queues
        for name in queues if names is None else names:
            queue = queues[name]
            sums = _sums_to_queue_totals(self._sums.get(name))
            shares[name] = QueueShare(
                queue,
                sums.allocated.quantities(),
                sums.allocated_non_preemptible.quantities(),
                sums.requested.quantities(),
            )
        return shares

    def _update_sums(self, charge: PodCharge, sign: int) -> None:
        fixed = NO_AMOUNTS if charge.preemptible else charge.allocated
        amounts = [*charge.allocated, *fixed, *charge.requested, 1]
        if sign < 0:
            amounts = [-amount for amount in amounts]
        _add_to_sums(self._own, charge.queue, amounts)
        for name in self._path_to_root(charge.queue):
            _add_to_sums(self._sums, name, amounts)

    def _path_to_root(self, queue: str) -> tuple[str, ...]:
        path = self._paths.get(queue)
        if path is None:
            path = tuple(each.name for each in self._tree.path(queue)) or (queue,)
            self._paths[queue] = path
        return path


def _add_to_sums(sums_by_queue: dict[str, Sequence[int]], queue_name: str, amounts: Sequence[int]) -> None:
    held = sums_by_queue.get(queue_name)
    total = list(amounts) if held is None else list(map(add, held, amounts, strict=True))
    if total[-1]:
        sums_by_queue[queue_name] = total
    elif held is not None:
        del sums_by_queue[queue_name]  # no pods are left, and the amounts are exact, so they are zero too


def _sums_to_queue_totals(sums: Sequence[int] | None) -> QueueTotals:
    if sums is None:
        return QueueTotals()
    return QueueTotals(QueueAmounts(*sums[0:3]), QueueAmounts(*sums[3:6]), QueueAmounts(*sums[6:9]), sums[9])


def quantities_of(resources: ResourceList) -> ResourceQuantities:
    """Convert a resource list to the scheduler's units. GPUs include all vendors and MIG slices, and are not rounded."""
    return QueueAmounts.of(resources).quantities()._replace(gpu=resource_gpus(resources))


def compute_max_node_charge(allocatable: ResourceList) -> QueueAmounts | None:
    """Return the maximum total queue usage of the pods on a node, or None if its allocatable CPU or memory is missing."""
    if CPU not in allocatable or MEMORY not in allocatable:
        return None
    return QueueAmounts.of(allocatable, ceil(resource_gpus(allocatable) * 100))


def charge_shares(
    shares: MutableMapping[str, QueueShare], queue: str, amounts: ResourceQuantities, fixed: ResourceQuantities = ZERO
) -> None:
    """Add resource amounts to the allocation of a queue and its ancestors. Pass negative amounts to subtract.

    fixed: the non-preemptible part of the amounts.
    """
    for share in ancestry(shares, queue):
        held, held_fixed = plus(share.allocated, amounts), plus(share.allocated_non_preemptible, fixed)
        shares[share.queue.name] = QueueShare(
            share.queue, held, held_fixed, share.request, share.usage, share.fair_share
        )
