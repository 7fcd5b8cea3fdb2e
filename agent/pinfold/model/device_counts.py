"""Stores the devices of one resource as a count for each set of NUMA nodes.

A plugin that shares a GPU advertises a device for each MiB of its memory. Code that may see a node's or a pod's devices
calls `count_by_nodes` instead of iterating over them, so that its cost does not depend on their number.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, repeat
from typing import overload

from pinfold.model.cpuset import NodeMask


class CountedDevices(Sequence[NodeMask]):
    """The NUMA node mask of each device, ascending. It is immutable, and equal to the tuple of these masks."""

    __slots__ = ("counts",)

    def __init__(self, counts: Mapping[NodeMask, int]) -> None:
        self.counts: Mapping[NodeMask, int] = {mask: count for mask, count in sorted(counts.items()) if count > 0}

    def __len__(self) -> int:
        return sum(self.counts.values())

    def __iter__(self) -> Iterator[NodeMask]:
        return chain.from_iterable(repeat(mask, count) for mask, count in self.counts.items())

    @overload
    def __getitem__(self, index: int) -> NodeMask: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[NodeMask]: ...
    def __getitem__(self, index: int | slice) -> NodeMask | Sequence[NodeMask]:
        return tuple(self)[index]

    def __eq__(self, other: object) -> bool:
        if isinstance(other, CountedDevices):
            return self.counts == other.counts
        return tuple(self) == other if isinstance(other, tuple) else NotImplemented

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __repr__(self) -> str:
        return f"CountedDevices({self.counts})"


def count_by_nodes(devices: Iterable[NodeMask]) -> Counter[NodeMask]:
    """Return the number of devices for each mask of NUMA nodes."""
    return Counter(devices.counts if isinstance(devices, CountedDevices) else devices)


def count_on_nodes(devices: Iterable[NodeMask], nodes: NodeMask) -> int:
    """Return the number of devices that are local to at least one of these NUMA nodes."""
    return sum(count for mask, count in count_by_nodes(devices).items() if mask & nodes)


def combine_devices(groups: Iterable[Iterable[NodeMask]]) -> CountedDevices:
    """Return the devices of all groups together."""
    return CountedDevices(sum(map(count_by_nodes, groups), Counter[NodeMask]()))


def select_devices(devices: Iterable[NodeMask], nodes: NodeMask) -> CountedDevices:
    """Return the devices that are local to at least one of these NUMA nodes."""
    return CountedDevices({mask: count for mask, count in count_by_nodes(devices).items() if mask & nodes})


def subtract_devices(devices: Iterable[NodeMask], taken: Iterable[NodeMask]) -> CountedDevices:
    """Return the devices without those that are taken."""
    return CountedDevices(count_by_nodes(devices) - count_by_nodes(taken))
