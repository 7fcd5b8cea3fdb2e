"""The losses against the previous release that are intended. Empty this list when a new version starts."""

from typing import NamedTuple


class Trade(NamedTuple):
    """It excuses only decisions with the verdict `traded`."""

    gains: tuple[str, ...]  # a decision must have one of these
    losses: tuple[str, ...]  # the measures that it may lose for that
    limit: float  # the most decisions that may make this trade, in percent of all
    reason: str


TRADES: list[Trade] = [
    Trade(
        ("containers without a first CPU",),
        (
            "next pod: sockets of the pod",
            "next pod: sockets",
            "next pod: NUMA nodes of the pod",
            "next pod: NUMA nodes",
        ),
        0.2,
        "a container keeps a first CPU on another NUMA node than packing would use, so that a later pod finds other room",
    )
]
