"""Free room on the nodes, and where pods would go. A pod needs one node that has all of its request and the labels it asks for.

Of the nodes that have room a pod prefers, in this order: its topology domain, a GPU that is shared already, room that is idle now
to room that others are leaving, for a pod without GPUs a node without any, the fullest node (the emptiest where pods are spread),
the first by name. Where no nodes are known, the whole cluster counts as one.
Source: KAI-Scheduler plugins gpusharingorder, nodeavailability, resourcetype, nodeplacement.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from copy import copy
from math import floor, inf
from typing import NamedTuple, TypeAlias

from agent.model.queue import ResourceQuantities
from agent.queues.rules.quantities import minus, plus, summed
from agent.queues.scheduler import shared_gpus
from agent.queues.scheduler.node_fit import NO_NEEDS, NodeFacts, NodeNeeds, why_not
from agent.queues.scheduler.shared_gpus import Parts

WHOLE = ""  # the name of the one node that a cluster without known nodes counts as

Among: TypeAlias = Mapping[str, int]  # the only nodes that count, with their ranks: the lowest is preferred
_Size: TypeAlias = tuple[object, ...]  # a request, and what it asks of a node
_NO_FACTS = NodeFacts()


class JobPod(NamedTuple):
    """A pod of a job that runs or waits."""

    name: str
    amounts: ResourceQuantities  # what it occupies, or what it requests while it waits
    node: str | None = None  # None while it waits
    selector: tuple[tuple[str, str], ...] = ()  # labels that its node must have
    leaving: bool = False  # it is being deleted
    bounded: ResourceQuantities | None = None  # what limits and quotas count, where that differs from `amounts`
    part: str = ""  # the subgroup that it belongs to
    deferred: bool = False  # it runs, and its growth waits for room on its node
    shares: int = 0  # GPUs that it wants equal parts of; 0: it wants whole ones
    devices: tuple[str, ...] = ()  # those that it has parts of, as far as it says so
    needs: NodeNeeds = NO_NEEDS  # what else it asks of its node
    unchecked: tuple[str, ...] = ()  # constraints that placement ignores

    def unplaced(self) -> JobPod:
        """The pod as one that waits."""
        return self._replace(node=None, devices=())


class Room:
    """What each node has free. Changes in place; `copy` it to try something."""

    def __init__(
        self,
        free: Mapping[str, ResourceQuantities],
        labels: Mapping[str, Mapping[str, str]] | None = None,
        tolerance: float = 0.0,
        facts: Mapping[str, NodeFacts] | None = None,
    ) -> None:
        """facts: what else nodes say of themselves. Where they are not known, labels alone count."""
        self.free = dict(free)
        self.idle: Room | None = None  # the part of it that no pod is still leaving; None: all of it
        self.spread: Collection[str] = ()  # "gpu", "cpu": pods with GPUs, and pods without, go to the emptiest node
        self._capacity = dict(free)
        self._facts = {name: NodeFacts(each) for name, each in (labels or {}).items()} if facts is None else facts
        self._extras: dict[str, Mapping[str, float]] = {name: each.extras for name, each in self._facts.items()}
        self.labels = labels or {}
        self._by_gpus = sorted((free.gpu, node) for node, free in self.free.items())
        self._by_cpus = sorted(map(self._cpu_place, self.free))
        self._tolerance = tolerance
        # For requests that no node had room for, how many entries of `_grown` there were then: only later ones matter.
        self._too_large: dict[_Size, int] = {}
        self._lacked: dict[_Size, tuple[int, ResourceQuantities]] = {}  # what such a request lacked at least, likewise
        self._grown: list[str] = []  # nodes that got something back, in that order
        self._free_in_all: ResourceQuantities | None = None  # None: to be summed up
        self._parts: dict[str, Parts] = {}  # by node, its GPUs that pods share
        self._has_parts: dict[tuple[str, str], tuple[str, ...]] = {}  # by node and pod, the GPUs that it has parts of

    @classmethod
    def whole(cls, free: ResourceQuantities, tolerance: float = 0.0) -> Room:
        """The cluster as one node."""
        return cls({WHOLE: free}, tolerance=tolerance)

    def copy(self) -> Room:
        """The same room, to try something."""
        self.free_in_all()  # once, for all copies
        copied = copy(self)
        copied.free, copied._by_gpus, copied._by_cpus = dict(self.free), list(self._by_gpus), list(self._by_cpus)
        copied._extras = dict(self._extras)
        copied._parts, copied._has_parts = dict(self._parts), dict(self._has_parts)
        copied._too_large, copied._lacked, copied._grown = dict(self._too_large), dict(self._lacked), list(self._grown)
        return copied

    def without(self, pods: Iterable[JobPod]) -> Room:
        """The room when these pods have left."""
        left = self.copy()
        for pod in pods:
            left.give_back(pod)
        left._too_large, left._lacked, left._grown = {}, {}, []
        return left

    def home(self, node: str) -> str:
        """What a node is called here."""
        return WHOLE if WHOLE in self.free else node

    def located(self, pod: JobPod, node: str) -> JobPod:
        """A pod that occupies a part of the node, with that node and the GPUs that it shares there."""
        return pod._replace(node=self.home(node), devices=self._has_parts.get((node, pod.name), ()))

    def take(self, pod: JobPod, node: str) -> None:
        """The pod occupies a part of the node."""
        if (node := self.home(node)) in self.free:
            self._set(node, minus(self.free[node], pod.amounts))
            self._use_extras(node, pod, -1.0)
            if pod.shares and node != WHOLE:
                known = pod.devices if pod.node == node else ()
                found = shared_gpus.take(pod.amounts.gpu, pod.shares, self._parts.get(node, {}), known)
                self._parts[node], self._has_parts[node, pod.name] = found

    def give_back(self, pod: JobPod) -> None:
        """The pod has left its node."""
        if pod.node is not None and self.home(pod.node) in self.free:
            self._grow(self.home(pod.node), pod.amounts)
            self._use_extras(pod.node, pod, 1.0)
            if devices := self._has_parts.pop((pod.node, pod.name), None):
                self._parts[pod.node] = shared_gpus.give_back(pod.amounts.gpu, self._parts[pod.node], devices)

    def _use_extras(self, node: str, pod: JobPod, sign: float) -> None:
        if extras := self._extras.get(node):
            used = {name: extras[name] + sign * amount for name, amount in pod.needs.extras if name in extras}
            self._extras[node] = {**extras, **used}

    def _grow(self, node: str, amounts: ResourceQuantities) -> None:
        self._set(node, plus(self.free[node], amounts))
        self._grown.append(node)

    def _cpu_place(self, node: str) -> tuple[bool, float, str]:
        return self._capacity[node].gpu > 0, self.free[node].cpu, node

    def _set(self, node: str, free: ResourceQuantities) -> None:
        del self._by_gpus[bisect_left(self._by_gpus, (self.free[node].gpu, node))]
        del self._by_cpus[bisect_left(self._by_cpus, self._cpu_place(node))]
        if self._free_in_all is not None:
            self._free_in_all = plus(minus(self._free_in_all, _positive(self.free[node])), _positive(free))
        self.free[node] = free
        insort(self._by_gpus, (free.gpu, node))
        insort(self._by_cpus, self._cpu_place(node))

    def fits(self, pod: JobPod, node: str) -> bool:
        """Whether the node has room for the pod, and the labels that it needs."""
        if (free := self.free.get(node)) is None:
            return False
        for want, more in zip(pod.amounts, free, strict=True):
            if want > 0 and want - more > self._tolerance:
                return False
        if pod.amounts.gpu and (pod.shares or node in self._parts) and not self._has_devices(pod, node):
            return False
        return not self.why_not(pod, node)

    def why_not(self, pod: JobPod, node: str) -> str:
        """What forbids the node to the pod, however much is free there; "" where nothing does."""
        if node == WHOLE:
            return ""
        return why_not(pod.selector, pod.needs, self._facts.get(node, _NO_FACTS), self._extras.get(node, {}))

    def _has_devices(self, pod: JobPod, node: str) -> bool:
        free, parts = self.free[node].gpu, self._parts.get(node, {})
        return node == WHOLE or shared_gpus.fits(pod.amounts.gpu, pod.shares, free, parts)

    def has_only_parts(self, pod: JobPod) -> bool:
        """Whether a node has the GPUs that a pod wants, but not on as few devices."""
        return any(
            free.gpu >= pod.amounts.gpu > 0 and not self._has_devices(pod, node) for node, free in self.free.items()
        )

    def lacks(self, wanted: ResourceQuantities, pod: JobPod) -> bool:
        """Whether the pod's node has less of something than is wanted, which the pod holds."""
        if pod.node is None or (free := self.free.get(self.home(pod.node))) is None:
            return False
        held = pod.amounts
        return (
            (held[2] > 0 and (wanted[2] > free[2] or (wanted[2] > 0 and pod.node in self._parts)))
            or (held[0] > 0 and wanted[0] > free[0])
            or (held[1] > 0 and wanted[1] > free[1])
        )

    def with_free_gpus(self) -> list[str]:
        """The nodes that have a GPU free, or a part of one."""
        return [node for _, node in self._by_gpus[bisect_left(self._by_gpus, (shared_gpus.NOISE, "")) :]]

    def node_for(self, pod: JobPod, among: Among | None = None) -> str | None:
        """The node that the pod would go to; None where none has room."""
        if among is not None:
            ranked = [(rank, self._preference(pod, node)) for node, rank in among.items() if self.fits(pod, node)]
            return min(ranked)[1][-1] if ranked else None
        is_packed = not self.spread and not (self._parts and (pod.shares or pod.amounts.gpu))
        if not is_packed:
            return min(self._fitting(pod), key=lambda node: self._preference(pod, node), default=None)
        nodes = self._fitting(pod)
        first = next(nodes, None)
        if first is None or self.idle is None or self.idle.fits(pod, first) or self.idle.node_for(pod) is None:
            return first
        return next((node for node in nodes if self.idle.fits(pod, node)), first)

    def _fitting(self, pod: JobPod) -> Iterator[str]:
        """The nodes that have room for a pod, in the order in which they are packed."""
        size, found = (pod.amounts, pod.selector, pod.shares, pod.needs), False
        grown = None if (known := self._too_large.get(size)) is None else set(self._grown[known:])
        if pod.amounts.gpu > 0:
            first = bisect_left(self._by_gpus, (pod.amounts.gpu - self._tolerance, ""))
            places: Sequence[tuple[float, str] | tuple[bool, float, str]] = self._by_gpus[first:]
        else:
            least, by_cpus = pod.amounts.cpu - self._tolerance if pod.amounts.cpu > 0 else -inf, self._by_cpus
            places = by_cpus[bisect_left(by_cpus, (False, least, "")) : bisect_left(by_cpus, (True, -inf, ""))]
            places = [*places, *by_cpus[bisect_left(by_cpus, (True, least, "")) :]]
        for place in places if grown is None or grown else ():
            if (grown is None or place[-1] in grown) and self.fits(pod, place[-1]):
                found = True
                yield place[-1]
        if not found:
            self._too_large[size] = len(self._grown)

    def _preference(self, pod: JobPod, node: str) -> tuple[bool, bool, bool, float, str]:
        """The smallest is preferred."""
        free, capacity, parts = self.free[node], self._capacity[node], self._parts.get(node, {})
        if pod.amounts.gpu:
            resource, left, of = "gpu", round(shared_gpus.unshared(free.gpu, parts), 6), capacity.gpu
        else:
            resource, left, of = "cpu", free.cpu, capacity.cpu
        joins = bool(pod.shares) and shared_gpus.fits(pod.amounts.gpu / pod.shares, 1, 0.0, parts)
        wastes_gpus = not pod.amounts.gpu and capacity.gpu > 0
        fullness = -left / (of or inf) if resource in self.spread else left
        waits = self.idle is not None and not self.idle.fits(pod, node)
        return not joins, waits, wastes_gpus, fullness, node

    def may_hold(self, pods: Sequence[JobPod]) -> bool:
        """Whether the pods could have room: False is certain, True only for equal pods that ask nothing more of nodes."""
        if not self.has_in_all(pods):
            return False
        for pod, count in Counter(pod._replace(name="", part="") for pod in pods).items():
            for node in self._fitting(pod):
                times = (free / want for want, free in zip(pod.amounts, self.free[node], strict=True) if want > 0)
                count -= floor(min(times, default=count) + shared_gpus.NOISE)
                if count <= 0:
                    break
            else:
                return False
        return True

    def place(self, pods: Sequence[JobPod], among: Among | None = None) -> tuple[str, ...] | None:
        """Take room for all of the pods, and say where; None, and nothing is taken, where one of them has none."""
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
        """What the nodes have free together."""
        if self._free_in_all is None:
            self._free_in_all = summed(map(_positive, self.free.values()))
        return self._free_in_all

    def has_in_all(self, pods: Sequence[JobPod]) -> bool:
        """Whether the nodes together have as much free as the pods need, wherever it is."""
        return max(minus(summed(pod.amounts for pod in pods), self.free_in_all())) <= shared_gpus.NOISE

    def first_without_place(self, pods: Sequence[JobPod]) -> tuple[int, Room]:
        """The position of the first pod that has no place beside those before it, the last one if all have, and the room then."""
        tried = self
        for position, pod in enumerate(pods[:-1]):
            if (node := tried.node_for(pod)) is None:
                return position, tried
            tried = self.copy() if tried is self else tried
            tried.take(pod, node)
        return len(pods) - 1, tried

    def shortage(self, pods: Sequence[JobPod]) -> ResourceQuantities:
        """What the first pod without a place lacks on the node that lacks least; of the whole cluster, what all of them lack."""
        if WHOLE in self.free:
            return _missing(summed(pod.amounts for pod in pods), self.free[WHOLE])
        position, tried = self.first_without_place(pods)
        return tried._least_missing(pods[position])

    def _least_missing(self, pod: JobPod) -> ResourceQuantities:
        size = pod.amounts, pod.selector, pod.shares, pod.needs
        seen, least = self._lacked.get(size, (0, pod.amounts))
        nodes: Iterable[str] = set(self._grown[seen:]) if size in self._lacked else self.free
        gaps = [least, *(_missing(pod.amounts, self.free[node]) for node in nodes if not self.why_not(pod, node))]
        least = min(gaps, key=lambda gap: (sum(each > 0 for each in gap), gap.gpu, gap.cpu, gap.memory))
        self._lacked[size] = len(self._grown), least
        return least


def _positive(free: ResourceQuantities) -> ResourceQuantities:
    """What a node has free. One that holds more than it has counts as full."""
    return ResourceQuantities(max(0.0, free[0]), max(0.0, free[1]), max(0.0, free[2]))


def _missing(wanted: ResourceQuantities, free: ResourceQuantities) -> ResourceQuantities:
    """What is wanted beyond what is free; a resource that is not requested never lacks."""
    gaps = (max(0.0, want - more) if want > 0 else 0.0 for want, more in zip(wanted, free, strict=True))
    return ResourceQuantities(*(round(gap, 9) or gap for gap in gaps))  # without the noise of floats
