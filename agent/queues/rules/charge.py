"""What a pod costs its queue, and the sums for every queue.

Amounts are exact integers in billionths (of a CPU, a byte, a GPU), finer than any Kubernetes quantity, so sums never drift.
Only the rules use floats in the scheduler's units. A change costs as much as the tree is deep.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from math import ceil
from operator import add, sub
from typing import NamedTuple

from agent.model.pod import CPU, MEMORY, Pod, ResourceList
from agent.model.quantity import Quantity
from agent.model.queue import QUEUE_LABEL, ZERO, QueueShare, ResourceQuantities
from agent.policy.pods.kai import DEVICES, FRACTION, MEMORY_MIB, gpu_request, pod_preemptibility, resource_gpus
from agent.policy.pods.requests import SizingOptions, pod_requests
from agent.queues.rules.quantities import plus
from agent.queues.rules.resize_admission import CPUMemory, is_allocated
from agent.queues.rules.tree import QueueTree, ancestry
from agent.queues.rules.workloads import SCHEDULER_NAME, Directory, is_preemptible, pod_group_of, queue_of

NANO = 10**9
_MILLI = 10**6  # billionths in a thousandth
GPU_HUNDREDTH = NANO // 100

# pods that KAI itself makes, for GPUs that are shared and for autoscalers
UTILITY_NAMESPACES = ("kai-resource-reservation/", "kai-scale-adjust/")

_SPEC = SizingOptions()
_EFFECTIVE = SizingOptions(use_status_resources=True, in_place_pod_level_resources=True)


class QueueAmounts(NamedTuple):
    """CPU, memory and GPU in billionths of a CPU, a byte, a device."""

    cpu: int = 0
    memory: int = 0
    gpu: int = 0

    @classmethod
    def of(cls, resources: ResourceList, gpu_hundredths: int = 0) -> QueueAmounts:
        """CPU and memory of a resource list, exact; GPUs as counted."""
        return _interned(_nanos(resources.get(CPU)), _nanos(resources.get(MEMORY)), gpu_hundredths * GPU_HUNDREDTH)

    def quantities(self) -> ResourceQuantities:
        """In the scheduler's units: millicores, bytes, devices."""
        return ResourceQuantities(self.cpu / _MILLI, self.memory / NANO, self.gpu / NANO)

    def cpu_memory(self) -> CPUMemory:
        """In the resize check's units, rounded up: whole millicores and bytes."""
        return CPUMemory(-(-self.cpu // _MILLI), -(-self.memory // NANO))


NO_AMOUNTS = QueueAmounts()
_interned = lru_cache(4096)(QueueAmounts)  # thousands of pods have the same size


def _nanos(amount: Quantity | None) -> int:
    """In billionths, of which a quantity is always a whole number. Fractions multiply ten times slower."""
    return 0 if amount is None else amount.number.numerator * NANO // amount.number.denominator


class PodCharge(NamedTuple):
    """What one pod costs."""

    pod: str  # "namespace/name", for people
    queue: str  # "": no queue pays for it
    preemptible: bool
    allocated: QueueAmounts  # what it occupies, nothing while it is pending
    requested: QueueAmounts  # the same once it runs; while it is pending, what its spec requests


def larger(a: PodCharge, b: PodCharge) -> PodCharge:
    """Two sources' views of one pod as one: the larger amounts, `a`'s queue unless it has none, non-preemptible if
    either is.
    """
    return PodCharge(
        a.pod,
        a.queue or b.queue,
        a.preemptible and b.preemptible,
        QueueAmounts(*map(max, a.allocated, b.allocated)),
        QueueAmounts(*map(max, a.requested, b.requested)),
    )


def with_core(charge: PodCharge, core: Collection[str] | None) -> PodCharge:
    """The charge of a pod whose group has these pods that are not preemptible; None: all of its pods are alike."""
    return charge if core is None else charge._replace(preemptible=charge.pod not in core)


@dataclass(frozen=True, slots=True)
class ChargeOptions:
    """What the charge of a pod depends on beside its objects."""

    device_memory_mib: Mapping[str, int]  # memory of one GPU, by node name
    queue_label: str = QUEUE_LABEL  # KAI's configurable queue label
    scheduler_name: str = SCHEDULER_NAME

    @property
    def smallest_device_mib(self) -> int | None:
        """By which KAI measures the GPU memory that a waiting pod requests."""
        return min(self.device_memory_mib.values(), default=None)

    @property
    def largest_device_mib(self) -> int | None:
        """By which KAI measures it when it compares with limits and quotas."""
        return max(self.device_memory_mib.values(), default=None)


def amounts_held(pod: Pod) -> QueueAmounts:
    """CPU and memory that a running pod of the API server is charged for."""
    return QueueAmounts.of(pod_requests(pod, _EFFECTIVE))


def occupies(pod: Pod) -> CPUMemory:
    """The same in the units of the resize check."""
    return amounts_held(pod).cpu_memory()


def pod_charge(pod: Pod, directory: Directory, options: ChargeOptions) -> PodCharge | None:
    """What a pod of the API server costs; None where it costs nothing any more (or not yet): any phase but Pending and
    Running.

    Occupied is what the pod holds during a resize too (the largest of desired, allocated and actual), pod-level
    requests and overhead included. A pod with a scheduling gate requests nothing yet. A pod without a pod group is
    preemptible unless it says otherwise, as where preemptibility cannot be resolved.
    """
    if pod.status.phase not in ("Pending", "Running"):
        return None
    return _charge(pod, _amounts(pod, options), directory, options)


class PodCharges:
    """`pod_charge` of many pods. Pods of one template share their parts (`agent.formats.queue_pods`), and so their amounts."""

    def __init__(self, directory: Directory, options: ChargeOptions) -> None:
        self._directory, self._options = directory, options
        self._amounts: dict[tuple[object, ...], tuple[QueueAmounts, QueueAmounts]] = {}
        self._pods: list[Pod] = []  # whose parts are known by their ids, which would be given anew otherwise

    def of(self, pod: Pod) -> PodCharge | None:
        """What the pod costs."""
        if pod.status.phase not in ("Pending", "Running"):
            return None
        gpus = tuple(pod.annotations.get(key) for key in (FRACTION, MEMORY_MIB, DEVICES))
        parts = pod.containers, pod.status, pod.resources, pod.overhead
        key = (*map(id, parts), *gpus, pod.scheduling_gates, gpus[1] and pod.node_name, not pod.node_name)
        if (amounts := self._amounts.get(key)) is None:
            amounts = self._amounts[key] = _amounts(pod, self._options)
            self._pods.append(pod)
        return _charge(pod, amounts, self._directory, self._options)


def _amounts(pod: Pod, options: ChargeOptions) -> tuple[QueueAmounts, QueueAmounts]:
    """What a pod occupies and requests."""
    if is_allocated(pod):
        requests = pod_requests(pod, _EFFECTIVE)
        device_memory = options.device_memory_mib.get(pod.node_name)
        held = QueueAmounts.of(requests, gpu_request(pod, requests).hundredths(device_memory))
        return held, held
    return NO_AMOUNTS, NO_AMOUNTS if pod.scheduling_gates else waiting_amounts(pod, options.smallest_device_mib)


def _charge(
    pod: Pod, amounts: tuple[QueueAmounts, QueueAmounts], directory: Directory, options: ChargeOptions
) -> PodCharge:
    group = pod_group_of(pod, directory)
    return PodCharge(
        pod.namespaced_name,
        queue_of(pod, group, options.queue_label, options.scheduler_name),
        is_preemptible(group, directory) if group is not None else pod_preemptibility(pod) is not False,
        *amounts,
    )


def waiting_amounts(pod: Pod, device_mib: int | None) -> QueueAmounts:
    """What a pod without a node requests. device_mib: the memory of a GPU, for a request of GPU memory; None: not known."""
    requests = pod_requests(pod, _SPEC)
    gpus = gpu_request(pod, requests)
    amounts = QueueAmounts.of(requests, gpus.hundredths(None))
    if gpus.memory is None or not device_mib:
        return amounts
    return amounts._replace(gpu=amounts.gpu + gpus.devices * gpus.memory_mib * NANO // device_mib)


@dataclass(frozen=True, slots=True)
class QueueTotals:
    """What a queue is charged for, descendants included."""

    allocated: QueueAmounts = NO_AMOUNTS
    allocated_non_preemptible: QueueAmounts = NO_AMOUNTS
    requested: QueueAmounts = NO_AMOUNTS
    pods: int = 0  # how many cost it something

    def without(self, part: PodCharge) -> QueueTotals:
        """The sums without a part of what some pod is charged for."""
        fixed = NO_AMOUNTS if part.preemptible else part.allocated
        return replace(
            self,
            allocated=QueueAmounts(*map(sub, self.allocated, part.allocated)),
            allocated_non_preemptible=QueueAmounts(*map(sub, self.allocated_non_preemptible, fixed)),
        )


class Totals:
    """Running sums. Queues that are not in the tree are summed under their own name, so that nothing gets lost unseen."""

    def __init__(self, tree: QueueTree) -> None:
        self._tree = tree
        # three resources of allocated, non-preemptible and requested, and the number of pods
        self._own: dict[str, Sequence[int]] = {}  # what stands directly in each queue
        self._sums: dict[str, Sequence[int]] = {}
        self._paths: dict[str, tuple[str, ...]] = {}

    @property
    def tree(self) -> QueueTree:
        """The tree that is summed up over."""
        return self._tree

    def copy(self) -> Totals:
        """The sums as they are now, for a reader that takes its time."""
        copied = Totals(self._tree)
        copied._own, copied._sums = dict(self._own), dict(self._sums)  # sums are replaced, never edited in place
        return copied

    def within(self, tree: QueueTree) -> Totals:
        """Those of a part of the tree that has all queues above each of its own. Nothing is summed up anew."""
        others = self._tree.queues.keys() - tree.queues.keys()
        part = Totals(tree)
        part._own = {name: own for name, own in self._own.items() if name not in others}
        part._sums = {name: sums for name, sums in self._sums.items() if name not in others}
        return part

    def move_to(self, tree: QueueTree) -> None:
        """Another tree: where queues have come, gone or moved, everything is summed up again from what stands in each."""
        before, self._tree = self._tree, tree
        if before.children == tree.children:
            return  # other limits, another status
        self._paths, self._sums = {}, {}
        for name, own in self._own.items():
            for above in self._path(name):
                _add(self._sums, above, own)

    def add(self, charge: PodCharge) -> None:
        """Charge a pod."""
        self._change(charge, 1)

    def remove(self, charge: PodCharge) -> None:
        """Take away what was added before."""
        self._change(charge, -1)

    def of(self, queue: str) -> QueueTotals:
        """The sums of one queue; zero where nothing is charged to it."""
        return _frozen(self._sums.get(queue))

    def charged(self) -> Iterable[str]:
        """The queues of the tree that anything is charged to, descendants included."""
        return self._sums.keys() & self._tree.queues.keys()

    def unknown(self) -> Mapping[str, QueueTotals]:
        """Queues that pods name but the tree does not have; "" are pods that name none."""
        return {name: _frozen(own) for name, own in self._own.items() if name not in self._tree.queues}

    def changed_since(self, before: Totals) -> set[str]:
        """The queues of the tree that are other ones, or hold or ask for something else, than in this earlier copy."""
        now, then = self._sums, before._sums
        changed = {name for name, sums in now.items() if then.get(name) is not sums} | (then.keys() - now.keys())
        queues, had = self._tree.queues, before._tree.queues
        if queues is not had:
            changed |= {name for name, queue in queues.items() if had.get(name) is not queue}
        return changed & queues.keys()

    def shares(self, names: Iterable[str] | None = None) -> dict[str, QueueShare]:
        """Queues of the tree with their sums, as the rules read them; fair shares are still 0. names: None is all of them."""
        shares, queues = {}, self._tree.queues
        for name in queues if names is None else names:
            queue = queues[name]
            sums = _frozen(self._sums.get(name))
            shares[name] = QueueShare(
                queue,
                sums.allocated.quantities(),
                sums.allocated_non_preemptible.quantities(),
                sums.requested.quantities(),
            )
        return shares

    def _change(self, charge: PodCharge, sign: int) -> None:
        fixed = NO_AMOUNTS if charge.preemptible else charge.allocated
        amounts = [*charge.allocated, *fixed, *charge.requested, 1]
        if sign < 0:
            amounts = [-amount for amount in amounts]
        _add(self._own, charge.queue, amounts)
        for name in self._path(charge.queue):
            _add(self._sums, name, amounts)

    def _path(self, queue: str) -> tuple[str, ...]:
        path = self._paths.get(queue)
        if path is None:
            path = tuple(each.name for each in self._tree.path(queue)) or (queue,)
            self._paths[queue] = path
        return path


def _add(sums: dict[str, Sequence[int]], name: str, amounts: Sequence[int]) -> None:
    held = sums.get(name)
    total = list(amounts) if held is None else list(map(add, held, amounts))
    if total[-1]:
        sums[name] = total
    elif held is not None:
        del sums[name]  # no pods left: amounts are exact, so nothing else is left either


def _frozen(sums: Sequence[int] | None) -> QueueTotals:
    if sums is None:
        return QueueTotals()
    return QueueTotals(QueueAmounts(*sums[0:3]), QueueAmounts(*sums[3:6]), QueueAmounts(*sums[6:9]), sums[9])


def quantities_of(resources: ResourceList) -> ResourceQuantities:
    """A resource list in the scheduler's units; GPUs of any vendor and MIG slices, fractions as they are."""
    return QueueAmounts.of(resources).quantities()._replace(gpu=resource_gpus(resources))


def capacity_of(allocatable: ResourceList) -> QueueAmounts | None:
    """Return the most that a node's pods can hold; None for a Node object that lists no CPU or memory."""
    if CPU not in allocatable or MEMORY not in allocatable:
        return None
    return QueueAmounts.of(allocatable, ceil(resource_gpus(allocatable) * 100))


def charge_shares(
    shares: MutableMapping[str, QueueShare], queue: str, amounts: ResourceQuantities, fixed: ResourceQuantities = ZERO
) -> None:
    """Charge a queue and its ancestors; negative amounts take away. fixed: the part of work that cannot be preempted."""
    for share in ancestry(shares, queue):
        shares[share.queue.name] = replace(
            share,
            allocated=plus(share.allocated, amounts),
            allocated_non_preemptible=plus(share.allocated_non_preemptible, fixed),
        )
