"""The losses against the previous release that are intended. Empty this list when a new version starts."""

from __future__ import annotations

SPAN = ("sockets of the pod", "sockets", "NUMA nodes of the pod", "NUMA nodes")
BESIDE_NICS = ("devices on another socket", "NICs without local CPUs", "CPUs far from the NICs")
BESIDE_MEMORY = ("no memory beside any CPU", "CPUs without local memory")
BALANCE = ("uneven despite the option", "imbalance despite the option")
CORES = ("split cores", "shared cores despite the option", "caches despite the option")

# The gains of which a decision must have one, the measures that it may lose for that, and the reason.
TRADES = [
    (SPAN, BESIDE_NICS, "a whole container is better than a split one with some CPUs beside its NIC"),
    (SPAN, ("memory without local CPUs",), "a resize moves no pinned memory, also if the CPUs need fewer NUMA nodes"),
    (SPAN[:2], (*SPAN[2:], "CPUs without local memory"), "fewer sockets rank first among sets with some memory"),
    (SPAN, ("imbalance despite the option",), "the option splits no container that fits on fewer NUMA nodes"),
    (BESIDE_MEMORY, (*SPAN, *BESIDE_NICS, "memory without local CPUs"), "CPUs and their pinned memory stay together"),
    (("devices on another socket",), BESIDE_NICS[1:], "the socket of the GPUs ranks before the NUMA node of a NIC"),
    (
        BALANCE,
        (*SPAN, *BESIDE_NICS, "CPUs far from the GPUs", "CPUs without local memory"),
        "distribute-cpus-across-numa also applies to pods with devices, and to resizes",
    ),
    ((*SPAN, *BESIDE_MEMORY, *BALANCE), CORES, "the better NUMA nodes have fewer whole cores or caches left"),
]


def find_reason(loss, gains) -> str:
    """Return why a decision's loss is worth its gains; "" if it is not listed."""
    for needed, losses, reason in TRADES:
        if loss in losses and not set(needed).isdisjoint(gains):
            return reason
    return ""
