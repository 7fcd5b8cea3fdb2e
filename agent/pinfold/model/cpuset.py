"""Sets of CPUs and NUMA nodes as bitmasks, where bit n is CPU or node n. Text uses the list format of cpuset(7)."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Self

from pinfold.errors import BadInputError

MAX_CPUS = 8192  # the maximum CONFIG_NR_CPUS on x86_64; limits the memory that a damaged file can consume
_RANGE = re.compile(r"(\d{1,18})(?:-(\d{1,18}))?", re.ASCII)  # limited, because int() raises on thousands of digits
_MAX_QUOTED_LENGTH = 200  # characters of the input quoted in error messages


class CPUListError(BadInputError):
    """A string that is not a valid CPU list."""

    hint = "use the kernel's list format with ascending ranges, such as 0-3,8"

    def __init__(self, text: str, part: str) -> None:
        text, part = (
            each if len(each) <= _MAX_QUOTED_LENGTH else f"{each[:_MAX_QUOTED_LENGTH]}..." for each in (text, part)
        )
        super().__init__(f"invalid CPU list {text!r}: {part!r} is not a CPU id below {MAX_CPUS} or an ascending range")


def bits(mask: int) -> Iterator[int]:
    """Yield the positions of the set bits of a non-negative mask, in ascending order."""
    while mask:
        low = mask & -mask
        yield low.bit_length() - 1
        mask ^= low


@lru_cache(maxsize=16)  # a change of the shared pool writes the same list to many cgroups
def format_list(mask: int) -> str:
    """Format a bitmask in the kernel's list format: 0b100001111 is "0-3,8"."""
    runs: list[str] = []
    while mask:
        start = (mask & -mask).bit_length() - 1
        shifted = mask >> start
        length = (~shifted & (shifted + 1)).bit_length() - 1  # ones at the low end
        runs.append(f"{start}-{start + length - 1}" if length > 1 else str(start))
        mask = shifted >> length << (start + length)
    return ",".join(runs)


@dataclass(frozen=True, slots=True)
class CPUSet:
    """An immutable set of logical CPU IDs, stored as a bitmask: bit n is CPU n."""

    mask: int = 0

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the kernel's list format, such as "0-3,8". The empty string is the empty set.

        Raises CPUListError if the text is invalid or if an ID is not below MAX_CPUS.
        """
        mask = 0
        for part in text.strip().split(",") if text.strip() else ():
            match = _RANGE.fullmatch(part)
            low, high = (int(match[1]), int(match[2] or match[1])) if match else (1, 0)
            if not low <= high < MAX_CPUS:
                raise CPUListError(text, part)
            mask |= (1 << high + 1) - (1 << low)
        return cls(mask)

    @classmethod
    def of(cls, cpus: Iterable[int]) -> Self:
        """Return the set of these CPU IDs."""
        mask = 0
        for cpu in cpus:
            mask |= 1 << cpu
        return cls(mask)

    def __iter__(self) -> Iterator[int]:
        return bits(self.mask)

    def __contains__(self, cpu: int) -> bool:
        return bool(self.mask >> cpu & 1)

    def __len__(self) -> int:
        return self.mask.bit_count()

    def __bool__(self) -> bool:
        return self.mask != 0

    def __or__(self, other: CPUSet) -> CPUSet:
        return CPUSet(self.mask | other.mask)

    def __and__(self, other: CPUSet) -> CPUSet:
        return CPUSet(self.mask & other.mask)

    def __sub__(self, other: CPUSet) -> CPUSet:
        return CPUSet(self.mask & ~other.mask)

    def __le__(self, other: CPUSet) -> bool:
        return not self.mask & ~other.mask

    def __str__(self) -> str:
        return format_list(self.mask)


def union(sets: Iterable[CPUSet]) -> CPUSet:
    """Return the union of any number of CPU sets."""
    mask = 0
    for cpus in sets:
        mask |= cpus.mask
    return CPUSet(mask)


type NodeMask = int

# the kernel's largest MAX_NUMNODES (CONFIG_NODES_SHIFT of 10); limits the memory that a damaged file can consume
MAX_NODES = 1024


def node_mask(nodes: Iterable[int]) -> NodeMask:
    """Return the bitmask of these NUMA node IDs."""
    mask = 0
    for node in nodes:
        mask |= 1 << node
    return mask


def union_of(masks: Iterable[NodeMask]) -> NodeMask:
    """Return the union of these NUMA node masks."""
    nodes = 0
    for mask in masks:
        nodes |= mask
    return nodes


def node_ids(mask: NodeMask) -> tuple[int, ...]:
    """Return the NUMA node IDs in a mask, in ascending order."""
    return tuple(bits(mask))
