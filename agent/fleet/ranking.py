"""Ranks the nodes that can pin a pod. Packing keeps room for large pods but none for resizes, so it depends on the load."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto

from agent.fleet.room import SPLIT_WASTE

# Shares of the exclusive CPUs. Higher ones favor resizes, and lower the CPUs in use of the `placement` benchmark.
_SPREAD_BELOW = 0.5
_PACK_FROM = 0.72
_HEADROOM_CPUS = 2  # one core with SMT


class Strategy(Enum):
    """Which NUMA nodes are preferred."""

    SPREAD = auto()  # all with room to grow are equal, so kube-scheduler's own scores decide
    KEEP_HEADROOM = auto()  # the tightest that leaves room to grow
    PACK = auto()  # the tightest


def choose_strategy(load: float, get_cluster_load: Callable[[], float]) -> Strategy:
    """Return the strategy for one pod.

    load: the share of the exclusive CPUs that are in use on the nodes that the scheduler offers for the pod.
    get_cluster_load: that share of all nodes. The scheduler does not offer full nodes, so `load` is too low in a busy pool.
    """
    if load < _SPREAD_BELOW:
        return Strategy.SPREAD
    return Strategy.PACK if load >= _PACK_FROM or get_cluster_load() >= _PACK_FROM else Strategy.KEEP_HEADROOM


def rank(strategy: Strategy, waste: int) -> tuple[int, int, int]:
    """Return the sort key of a node with this `Verdict.waste`; lower is better. Alignment comes first with every strategy."""
    flaws, left = divmod(waste, SPLIT_WASTE)
    if strategy is Strategy.SPREAD:
        return flaws, -min(left // _HEADROOM_CPUS, 2), 0
    return flaws, strategy is Strategy.KEEP_HEADROOM and left < _HEADROOM_CPUS, left
