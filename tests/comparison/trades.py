"""The losses against the previous release that are intended. Empty this list when a new version starts."""

from __future__ import annotations

from typing import NamedTuple

from tests.comparison.measures import NEXT_POD


class Trade(NamedTuple):
    """It excuses only decisions with the verdict `traded`."""

    gains: tuple[str, ...]  # a decision must have one of these
    losses: tuple[str, ...]  # the measures that it may lose for that
    limit: float  # the most decisions that may make this trade, in percent of all
    reason: str


_NEED_ROOM = (
    "sockets of the pod",
    "sockets",
    "NUMA nodes of the pod",
    "NUMA nodes",
    "CPUs without local memory",
    "memory without local CPUs",
    "caches despite the option",
)

TRADES = [
    Trade(
        (NEXT_POD + "sockets",),
        (NEXT_POD + "shared cores despite the option",),
        0.1,
        "without the memory group, the next pod is on one socket, which has fewer free cores",
    ),
    Trade(
        ("sockets", "NUMA nodes", "NICs without local CPUs"),
        tuple(NEXT_POD + name for name in _NEED_ROOM),
        0.1,
        "the pod is on fewer NUMA nodes, or beside its NIC, and so takes the room that the next pod had",
    ),
    Trade(
        ("NUMA nodes",),
        ("shared cores despite the option",),
        0.1,
        "a container that its init container no longer splits has only the cores of one NUMA node",
    ),
]
