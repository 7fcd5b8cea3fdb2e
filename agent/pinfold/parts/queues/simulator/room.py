"""Free node capacity and pod placement. A pod needs a node that has room for its whole request and matches its selector.

If no nodes are known, the cluster is treated as one node. Among the nodes that fit, a pod prefers, in this order:

1. a node in its topology domain;
2. a node with a GPU that is already shared;
3. a node where it need not wait for terminating pods;
4. a node without GPUs, if the pod requests none;
5. the fullest node, or the emptiest with the spread strategy;
6. the first node by name.

Source: KAI-Scheduler plugins gpusharingorder, nodeavailability, resourcetype, nodeplacement.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from copy import copy
from itertools import groupby
from math import floor, inf
from operator import itemgetter
from typing import NamedTuple

from pinfold.parts.queues.rules.quantities import minus, plus, summed
from pinfold.parts.queues.simulator import shared_gpus
from pinfold.parts.queues.simulator.node_fit import NO_NEEDS, NodeFacts, NodeNeeds, why_not
from pinfold.parts.queues.simulator.shared_gpus import Parts
from pinfold.parts.queues.values import ZERO, ResourceQuantities

WHOLE = ""  # the name of the single virtual node of a cluster whose nodes are not known

type Among = Mapping[str, int]  # the candidate nodes with their ranks; the lowest rank is preferred
type _Size = tuple[object, ...]  # a cache key: a pod's request and its node requirements
_NO_FACTS = NodeFacts()


class JobPod(NamedTuple):
    """A running or pending pod of a job."""

    name: str
    amounts: ResourceQuantities  # its allocation, or its request while it is pending
    node: str | None = None  # None while the pod is pending
    selector: tuple[tuple[str, str], ...] = ()  # labels that its node must have
    leaving: bool = False  # the pod is terminating
    bounded: ResourceQuantities | None = None  # the amounts checked against limits and quotas; None uses `amounts`
    part: str = ""  # the subgroup that it belongs to
    deferred: bool = False  # the pod is running, and its resize is deferred for lack of node capacity
    shares: int = 0  # the number of GPUs of which the pod requests an equal fraction; 0 for whole GPUs
    devices: tuple[str, ...] = ()  # the shared GPUs assigned to it, if known
    needs: NodeNeeds = NO_NEEDS  # its other node requirements
    unchecked: tuple[str, ...] = ()  # constraints that placement ignores

    def unplaced(self) -> JobPod:
        """Return a pending copy of the pod, without a node or devices."""
        return self._replace(node=None, devices=())


def have_exact_requests(pods: Iterable[JobPod]) -> bool:
    """Return whether each pod needs its whole request to be free. A pod that shares a claim, or grows, may need less."""
    return not any(pod.needs.shared_claims or pod.needs.grows_on for pod in pods)


class Room:
    """The free capacity of each node. It is mutable; use `copy` for trial placements."""

    def __init__(
        self,
        free: Mapping[str, ResourceQuantities],
        labels: Mapping[str, Mapping[str, str]] | None = None,
        tolerance: float = 0.0,
        facts: Mapping[str, NodeFacts] | None = None,
    ) -> None:
        """Initialize the free capacity from each node's free resources.

        facts: the taints and other scheduling properties of each node. If None, only node labels are checked.
        """
        self.free = dict(free)
        # the free capacity while terminating pods are still running; None if it equals `free`
        self.idle: Room | None = None
        self.spread: Collection[str] = ()  # "gpu" spreads GPU pods across nodes; "cpu" spreads pods without GPUs
        self._capacity = dict(free)
        self._facts = {name: NodeFacts(each) for name, each in (labels or {}).items()} if facts is None else facts
        self._extras: dict[str, Mapping[str, float]] = {name: each.extras for name, each in self._facts.items()}
        self.labels = labels or {}
        self._by_gpus = sorted((free.gpu, node) for node, free in self.free.items())
        self._by_cpus = sorted(self._cpu_sort_key(node, free) for node, free in self.free.items())
        # Few searches need `_by_cpus`, so it is updated on use. These nodes are still sorted by an earlier free amount.
        self._sorted_as: dict[str, ResourceQuantities] = {}
        self._tolerance = tolerance
        # For each request that fit no node, the length of `_grown` at that time. Only nodes added later need a recheck.
        self._too_large: dict[_Size, int] = {}
        # the smallest shortfall of each request that fit no node, with the length of `_grown` at that time
        self._lacked: dict[_Size, tuple[int, ResourceQuantities]] = {}
        self._grown: list[str] = []  # nodes on which resources were released, in order
        self._free_in_all: ResourceQuantities | None = None  # cached sum; None until computed
        self._parts: dict[str, Parts] = {}  # the shared GPUs of each node
        self._has_parts: dict[tuple[str, str], tuple[str, ...]] = {}  # the shared GPUs that a pod uses, by node and pod
        self._claim_users = Counter[tuple[str, str]]()  # the number of pods, by node and shared claim

    @classmethod
    def whole(cls, free: ResourceQuantities, tolerance: float = 0.0) -> Room:
        """Return the capacity of a cluster that is treated as a single node."""
        return cls({WHOLE: free}, tolerance=tolerance)

    def copy(self) -> Room:
        """Return an independent copy for trial placements."""
        self.free_in_all()  # compute the sum once for all copies
        copied = copy(self)
        copied.free, copied._by_gpus = dict(self.free), list(self._by_gpus)
        copied._by_cpus, copied._sorted_as = list(self._sort_by_cpus()), {}
        copied._extras = dict(self._extras)
        copied._claim_users = self._claim_users.copy()
        copied._parts, copied._has_parts = dict(self._parts), dict(self._has_parts)
        copied._too_large, copied._lacked, copied._grown = dict(self._too_large), dict(self._lacked), list(self._grown)
        return copied

    def without(self, pods: Iterable[JobPod]) -> Room:
        """Return a copy of the free node capacity in which the resources of these pods are released."""
        left = self.copy()
        for pod in pods:
            left.give_back(pod)
        left._too_large, left._lacked, left._grown = {}, {}, []
        return left

    def home(self, node: str) -> str:
        """Return the name under which a node's capacity is tracked: its own, or WHOLE if the cluster is treated as one node."""
        return WHOLE if WHOLE in self.free else node

    def located(self, pod: JobPod, node: str) -> JobPod:
        """Return a copy of the pod with its assigned node and shared GPU devices filled in."""
        return pod._replace(node=self.home(node), devices=self._has_parts.get((node, pod.name), ()))

    def take(self, pod: JobPod, node: str) -> None:
        """Allocate the pod's resources on the node."""
        if (node := self.home(node)) in self.free:
            self._set_free_resources(node, minus(self.free[node], self._count_claim_user(node, pod, 1)))
            self._update_extra_resources(node, pod, -1.0)
            if pod.shares and node != WHOLE:
                known = pod.devices if pod.node == node else ()
                found = shared_gpus.take(pod.amounts.gpu, pod.shares, self._parts.get(node, {}), known)
                self._parts[node], self._has_parts[node, pod.name] = found

    def give_back(self, pod: JobPod) -> None:
        """Release the pod's resources on its node."""
        if pod.node is not None and (home := self.home(pod.node)) in self.free:
            self._set_free_resources(home, plus(self.free[home], self._count_claim_user(pod.node, pod, -1)))
            self._grown.append(home)
            self._update_extra_resources(pod.node, pod, 1.0)
            if devices := self._has_parts.pop((pod.node, pod.name), None):
                self._parts[pod.node] = shared_gpus.give_back(pod.amounts.gpu, self._parts[pod.node], devices)

    def _count_claim_user(self, node: str, pod: JobPod, change: int) -> ResourceQuantities:
        """Record a pod's arrival (1) or departure (-1). Return its amounts without the GPUs that other pods claim too."""
        amounts = pod.amounts
        for claim, gpus in () if WHOLE in self.free else pod.needs.shared_claims:
            before = self._claim_users[node, claim]
            self._claim_users[node, claim] += change
            if min(before, before + change) > 0:
                amounts = amounts._replace(gpu=amounts.gpu - gpus)
        return amounts

    def _update_extra_resources(self, node: str, pod: JobPod, sign: float) -> None:
        if before := self._extras.get(node):
            extras = self._extras[node] = dict(before)  # copies of this room share `before`
            for name, amount in pod.needs.extras:
                if name in before:
                    extras[name] = before[name] + sign * amount

    def _cpu_sort_key(self, node: str, free: ResourceQuantities) -> tuple[bool, float, str]:
        return self._capacity[node].gpu > 0, free.cpu, node

    def _sort_by_cpus(self) -> list[tuple[bool, float, str]]:
        """Move the nodes whose free CPUs have changed to their new places in `_by_cpus`, and return that list."""
        while self._sorted_as:
            node, before = self._sorted_as.popitem()
            del self._by_cpus[bisect_left(self._by_cpus, self._cpu_sort_key(node, before))]
            insort(self._by_cpus, self._cpu_sort_key(node, self.free[node]))
        return self._by_cpus

    def _set_free_resources(self, node: str, free: ResourceQuantities) -> None:
        before, self.free[node] = self.free[node], free
        self._sorted_as.setdefault(node, before)
        if free.gpu != before.gpu:
            del self._by_gpus[bisect_left(self._by_gpus, (before.gpu, node))]
            insort(self._by_gpus, (free.gpu, node))
        if self._free_in_all is not None:
            self._free_in_all = plus(minus(self._free_in_all, _clamp_at_zero(before)), _clamp_at_zero(free))

    def fits(self, pod: JobPod, node: str) -> bool:
        """Return whether the node has enough free resources for the pod and meets its requirements."""
        if (free := self.free.get(node)) is None:
            return False
        if pod.needs.grows_on:
            return node == pod.needs.grows_on and not self.is_overcommitted(node)
        for position, want in enumerate(pod.amounts):
            if want > 0 and want - free[position] > self._tolerance:
                return False
        if pod.amounts.gpu and (pod.shares or node in self._parts) and not self._has_free_gpu_devices(pod, node):
            return False
        return not self.why_not(pod, node)

    def is_overcommitted(self, node: str) -> bool:
        """Return whether the node's pods request more CPU or memory than it has."""
        free = self.free.get(node, ZERO)
        return free.cpu < 0 or free.memory < 0

    def why_not(self, pod: JobPod, node: str) -> str:
        """Return why the pod cannot run on the node, such as an untolerated taint, or "" if all node predicates pass."""
        if node == WHOLE:
            return ""
        return why_not(pod.selector, pod.needs, self._facts.get(node, _NO_FACTS), self._extras.get(node, {}))

    def _has_free_gpu_devices(self, pod: JobPod, node: str) -> bool:
        free, parts = self.free[node].gpu, self._parts.get(node, {})
        return node == WHOLE or shared_gpus.fits(pod.amounts.gpu, pod.shares, free, parts)

    def has_only_parts(self, pod: JobPod) -> bool:
        """Return whether some node has enough free GPU capacity for the pod, but cannot fit it because of fragmentation."""
        return any(
            free.gpu >= pod.amounts.gpu > 0 and not self._has_free_gpu_devices(pod, node)
            for node, free in self.free.items()
        )

    def lacks(self, wanted: ResourceQuantities, pod: JobPod) -> bool:
        """Return whether evicting a running pod would free a resource that a pending pod lacks on the same node.

        wanted: the resources that the pending pod requests.
        """
        if pod.node is None or (free := self.free.get(self.home(pod.node))) is None:
            return False
        held = pod.amounts
        return (
            (held[2] > 0 and (wanted[2] > free[2] or (wanted[2] > 0 and pod.node in self._parts)))
            or (held[0] > 0 and wanted[0] > free[0])
            or (held[1] > 0 and wanted[1] > free[1])
        )

    def with_free_gpus(self) -> list[str]:
        """Return the nodes that have a whole or fractional GPU free."""
        return [node for _, node in self._by_gpus[bisect_left(self._by_gpus, (shared_gpus.NOISE, "")) :]]

    def node_for(self, pod: JobPod, among: Among | None = None) -> str | None:
        """Return the node that the scheduler would choose for the pod, or None if the pod fits on no node."""
        if among is not None:
            return self._choose_node(pod, among)
        is_packed = not self.spread and not (self._parts and (pod.shares or pod.amounts.gpu))
        if not is_packed:
            return self._choose_node(pod, dict.fromkeys(self._iter_fitting_nodes(pod), 0))
        nodes = self._iter_fitting_nodes(pod)
        first = next(nodes, None)
        if first is None or self.idle is None or self.idle.fits(pod, first) or not self.idle.has_node_for(pod):
            return first
        return next((node for node in nodes if self.idle.fits(pod, node)), first)

    def has_node_for(self, pod: JobPod) -> bool:
        """Return whether the pod fits on any node."""
        return next(self._iter_fitting_nodes(pod), None) is not None

    def _choose_node(self, pod: JobPod, among: Among) -> str | None:
        """Return the preferred one of these nodes that fits the pod. The nodes are sorted first, because `fits` is slow."""
        keys = sorted(self._node_sort_key(pod, node, rank) for node, rank in among.items() if node in self.free)
        for _, peers in groupby(keys, itemgetter(0)):
            must_wait_on = None
            for *_, node in peers:
                if self.fits(pod, node):
                    if self.idle is None or self.idle.fits(pod, node):
                        return node
                    must_wait_on = node if must_wait_on is None else must_wait_on
            if must_wait_on is not None:
                return must_wait_on
        return None

    def _iter_fitting_nodes(self, pod: JobPod) -> Iterator[str]:
        """Yield the nodes that fit a pod, in bin-packing order."""
        size, found = (pod.amounts, pod.selector, pod.shares, pod.needs), False
        grown = None if (known := self._too_large.get(size)) is None else set(self._grown[known:])
        if grown is not None and not grown:
            return
        if pod.amounts.gpu > 0:
            first = bisect_left(self._by_gpus, (pod.amounts.gpu - self._tolerance, ""))
            places: Sequence[tuple[float, str] | tuple[bool, float, str]] = self._by_gpus[first:]
        else:
            least, by_cpus = pod.amounts.cpu - self._tolerance if pod.amounts.cpu > 0 else -inf, self._sort_by_cpus()
            places = by_cpus[bisect_left(by_cpus, (False, least, "")) : bisect_left(by_cpus, (True, -inf, ""))]
            places = [*places, *by_cpus[bisect_left(by_cpus, (True, least, "")) :]]
        for place in places:
            if (grown is None or place[-1] in grown) and self.fits(pod, place[-1]):
                found = True
                yield place[-1]
        if not found:
            self._too_large[size] = len(self._grown)

    def _node_sort_key(self, pod: JobPod, node: str, rank: int) -> tuple[tuple[int, bool], bool, float, str]:
        """Return the sort key of a node for a pod; the smallest key is preferred.

        Only the first element matters more than whether the pod must wait for terminating pods.
        """
        free, capacity, parts = self.free[node], self._capacity[node], self._parts.get(node, {})
        if pod.amounts.gpu:
            resource, left, of = "gpu", round(shared_gpus.unshared(free.gpu, parts), 6), capacity.gpu
        else:
            resource, left, of = "cpu", free.cpu, capacity.cpu
        joins = bool(pod.shares) and shared_gpus.fits(pod.amounts.gpu / pod.shares, 1, 0.0, parts)
        wastes_gpus = not pod.amounts.gpu and capacity.gpu > 0
        fullness = -left / (of or inf) if resource in self.spread else left
        return (rank, not joins), wastes_gpus, fullness, node

    def may_hold(self, pods: Sequence[JobPod]) -> bool:
        """Run a fast, optimistic check of whether the pods fit on the nodes.

        False means that they cannot fit. True guarantees that they fit only if they are identical and have no constraints.
        """
        if not self.has_in_all(pods):
            return False
        sizes = {pods[0]: 1} if len(pods) == 1 else Counter(pod._replace(name="", part="") for pod in pods)
        for pod, count in sizes.items():
            for node in self._iter_fitting_nodes(pod):
                times = (free / want for want, free in zip(pod.amounts, self.free[node], strict=True) if want > 0)
                count -= floor(min(times, default=count) + shared_gpus.NOISE)
                if count <= 0:
                    break
            else:
                return False
        return True

    def place(self, pods: Sequence[JobPod], among: Among | None = None) -> tuple[str, ...] | None:
        """Allocate capacity to all of the pods and return their nodes. If any does not fit, allocate nothing and return None."""
        placed: list[str] = []
        for pod in pods:
            if (node := self.node_for(pod, among)) is None:
                for earlier, where in zip(pods, placed, strict=False):
                    self.give_back(earlier._replace(node=where))
                return None
            self.take(pod, node)
            placed.append(node)
        return tuple(placed)

    def free_in_all(self) -> ResourceQuantities:
        """Return the total free resources of all nodes."""
        if self._free_in_all is None:
            self._free_in_all = summed(map(_clamp_at_zero, self.free.values()))
        return self._free_in_all

    def has_in_all(self, pods: Sequence[JobPod]) -> bool:
        """Return whether the total free resources of all nodes cover the pods' requests, ignoring fragmentation."""
        return max(minus(summed(pod.amounts for pod in pods), self.free_in_all())) <= shared_gpus.NOISE

    def first_without_place(self, pods: Sequence[JobPod]) -> tuple[int, Room]:
        """Assign pods to nodes in order. Return the index of the first pod that does not fit, and the remaining capacity.

        If all pods fit, the index is that of the last pod.
        """
        tried = self
        for position, pod in enumerate(pods[:-1]):
            if (node := tried.node_for(pod)) is None:
                return position, tried
            tried = self.copy() if tried is self else tried
            tried.take(pod, node)
        return len(pods) - 1, tried

    def shortage(self, pods: Sequence[JobPod]) -> ResourceQuantities:
        """Return the resources that the first unschedulable pod lacks on the node where it comes closest to fitting.

        If the cluster is treated as a single node, return what all the pods lack together.
        """
        if WHOLE in self.free:
            return _compute_resource_shortfall(summed(pod.amounts for pod in pods), self.free[WHOLE])
        position, tried = self.first_without_place(pods)
        return tried._find_smallest_shortfall(pods[position])

    def _find_smallest_shortfall(self, pod: JobPod) -> ResourceQuantities:
        size = pod.amounts, pod.selector, pod.shares, pod.needs
        seen, least = self._lacked.get(size, (0, pod.amounts))
        nodes: Iterable[str] = set(self._grown[seen:]) if size in self._lacked else self.free
        gaps = [
            least,
            *(
                _compute_resource_shortfall(pod.amounts, self.free[node])
                for node in nodes
                if not self.why_not(pod, node)
            ),
        ]
        least = min(gaps, key=lambda gap: (sum(each > 0 for each in gap), gap.gpu, gap.cpu, gap.memory))
        self._lacked[size] = len(self._grown), least
        return least


def _clamp_at_zero(free: ResourceQuantities) -> ResourceQuantities:
    """Clamp a node's free resources at 0, so that an overcommitted node counts as full."""
    if free[0] >= 0 and free[1] >= 0 and free[2] >= 0:
        return free
    return ResourceQuantities(max(0.0, free[0]), max(0.0, free[1]), max(0.0, free[2]))


def _compute_resource_shortfall(wanted: ResourceQuantities, free: ResourceQuantities) -> ResourceQuantities:
    """Return the amount by which each requested resource exceeds the free amount."""
    gaps = (max(0.0, want - more) if want > 0 else 0.0 for want, more in zip(wanted, free, strict=True))
    return ResourceQuantities(*(round(gap, 9) or gap for gap in gaps))  # round away float error
