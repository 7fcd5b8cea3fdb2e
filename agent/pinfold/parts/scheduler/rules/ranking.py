"""Ranks the nodes that can pin a pod. Packing keeps room for large pods but none for resizes, so it depends on the load.

While under 45% of the offered nodes' exclusive CPUs are in use, all NUMA nodes with room for a resize are equal. From 45%, the
fullest on which two CPUs stay free wins. The fullest of all wins from 70%, from 80% counting the pending pods, or from 45% if the
whole cluster has 70%.
"""

from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import NamedTuple

from pinfold.parts.scheduler.rules.room import SPLIT_WASTE

# Shares of the exclusive CPUs. Higher ones favor resizes, and lower the CPUs in use of the `placement` benchmark.
_SPREAD_BELOW = 0.45
_PACK_FROM = 0.7
_PACK_FROM_DEMAND = 0.8  # with the pending pods
_HEADROOM_CPUS = 2  # one core with SMT


class Strategy(Enum):
    """Which NUMA nodes are preferred."""

    SPREAD = auto()  # all with room to grow are equal, so kube-scheduler's own scores decide
    KEEP_HEADROOM = auto()  # the tightest that leaves room to grow
    PACK = auto()  # the tightest


class Usage(NamedTuple):
    """The exclusive CPUs of some nodes."""

    total: int
    used: int
    largest: int  # of one NUMA node

    def share(self, more: int = 0) -> float:
        """Return the share that is in use, with this many more CPUs."""
        return (self.used + more) / self.total if self.total else 0.0


def choose_strategy(offered: Usage, pending: Iterable[int], measure_cluster: Callable[[], Usage]) -> Strategy:
    """Return the strategy for one pod.

    offered: the nodes that the scheduler offers for the pod.
    pending: the CPUs of each pod that waits for these nodes. Those that exceed a NUMA node gain little from packing.
    measure_cluster: returns all nodes. The scheduler does not offer full nodes, so `offered` understates a busy pool.
    """
    if offered.share(sum(cpus for cpus in pending if cpus <= offered.largest)) >= _PACK_FROM_DEMAND:
        return Strategy.PACK
    if (load := offered.share()) < _SPREAD_BELOW:
        return Strategy.SPREAD
    return Strategy.PACK if load >= _PACK_FROM or measure_cluster().share() >= _PACK_FROM else Strategy.KEEP_HEADROOM


def rank(strategy: Strategy, waste: int) -> tuple[int, int, int]:
    """Return the sort key of a node with this `Verdict.waste`; lower is better. Alignment comes first with every strategy."""
    flaws, left = divmod(waste, SPLIT_WASTE)
    if strategy is Strategy.SPREAD:
        return flaws, -min(left // _HEADROOM_CPUS, 2), 0
    return flaws, strategy is Strategy.KEEP_HEADROOM and left < _HEADROOM_CPUS, left
