"""Determines which pods a pass over the cgroups must visit, so that its cost follows the change."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TypeVar

from agent.model.derived import find_changed_keys
from agent.model.state import State
from agent.policy.cgroups.names import CgroupKey, QOSCgroup
from agent.policy.pods.partitions import is_partitioned

_K = TypeVar("_K", bound=CgroupKey)
_V = TypeVar("_V")


def find_changed_pods(before: State, after: State) -> set[str] | None:
    """Return the UIDs of the pods whose desired settings may differ; None if the change can affect every cgroup."""
    old, new = before.grants.cpu, after.grants.cpu
    if old.default != new.default or (not new.default and old != new) or before.policy != after.policy:
        return None
    maps = zip((before.pods, *before.grants.allocation_maps), (after.pods, *after.grants.allocation_maps), strict=True)
    uids = {uid for pair in maps for uid in find_changed_keys(*pair)}
    records = (state.pods[uid] for state in (before, after) for uid in uids if uid in state.pods)
    return None if any(is_partitioned(each.pod) for each in records) else uids  # it widens the QoS cgroups


def replace_pods(entries: Mapping[_K, _V], uids: Collection[str], new_entries: Mapping[_K, _V]) -> dict[_K, _V]:
    """Return a copy in which `new_entries` replace all entries of these pods."""
    merged = dict(entries)  # a copy does not hash the keys again
    for key in [key for key in entries if not isinstance(key, QOSCgroup) and key.pod in uids]:
        del merged[key]
    merged.update(new_entries)
    return merged
