"""Derives consistent CPU groups from the sibling sets that individual CPUs report. Does no I/O."""

from collections.abc import Iterable, Mapping

from pinfold.model.cpuset import CPUSet


def build_sibling_groups(siblings_by_cpu: Mapping[int, CPUSet], cpus: CPUSet) -> tuple[tuple[CPUSet, ...], CPUSet]:
    """Split `cpus` into disjoint sibling groups. Return the groups, ordered by lowest CPU, and the ungrouped CPUs.

    Kernels and edited dumps can report inconsistent sibling sets, so sets are accepted in two passes:

    1. Sets on which all reporting members agree.
    2. Sets that more than half of their members report, so that one corrupt mask does not split a group.

    siblings_by_cpu: the sibling set that each CPU reports. A set must contain the reporting CPU and lie within `cpus`.
    """
    claimants: dict[int, int] = {}
    for cpu, claim in siblings_by_cpu.items():
        if cpu in claim:
            claimants[claim.mask] = claimants.get(claim.mask, 0) | 1 << cpu
    reporting = 0
    for mask in claimants.values():
        reporting |= mask
    rest = cpus.mask
    groups: list[CPUSet] = []
    for agreed in (
        lambda mask: mask & reporting == claimants[mask],
        lambda mask: _is_reported_by_majority(claimants[mask], mask),
    ):
        for mask in sorted(claimants, key=lambda mask: mask & -mask):
            if not mask & ~rest and agreed(mask):
                groups.append(CPUSet(mask))
                rest &= ~mask
    return tuple(sorted(groups, key=min)), CPUSet(rest)


def _is_reported_by_majority(reporters_mask: int, group_mask: int) -> bool:
    return 2 * reporters_mask.bit_count() > group_mask.bit_count()


def map_to_lowest_cpu(groups: Iterable[CPUSet]) -> dict[int, int]:
    """Map each CPU to the lowest CPU of its group."""
    return {cpu: lowest for group in groups for lowest in (min(group),) for cpu in group}


def split_groups_by_key(groups: Iterable[CPUSet], keys: Mapping[int, object]) -> tuple[CPUSet, ...]:
    """Split each group into the subsets of CPUs with equal keys, ordered by lowest CPU."""
    masks: dict[tuple[int, object], int] = {}
    for index, group in enumerate(groups):
        for cpu in group:
            part = (index, keys[cpu])
            masks[part] = masks.get(part, 0) | 1 << cpu
    return tuple(sorted((CPUSet(mask) for mask in masks.values()), key=min))
