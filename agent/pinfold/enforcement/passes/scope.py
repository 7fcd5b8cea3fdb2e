"""Determines which pods a pass over the cgroups must visit, so that its cost follows the change."""

from collections.abc import Collection, Mapping
from pathlib import PurePosixPath

from pinfold.enforcement.cgroups.enforcer import CgroupSnapshot
from pinfold.enforcement.rules.task_location import ContainerTaskLocation, TaskLocation
from pinfold.enforcement.rules.verification import APPLIED, ContainerVerdict
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, QOSCgroup
from pinfold.model.derived import find_changed_keys
from pinfold.model.state import State
from pinfold.policies.pods.partitions import is_partitioned
from pinfold.policies.pods.qos import has_qos_cgroup
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.resize.state import in_progress


def find_pods_with_new_intents(before: State, after: State) -> set[str] | None:
    """Return the UIDs of the pods whose record or allocation differs; None if the change can affect any setting of the others.

    If the shared pool has changed, the others still need their new CPUs: see `find_pods_to_read`.
    """
    old, new = before.grants.cpu, after.grants.cpu
    if (old != new and not old.default & new.default) or before.policy != after.policy:
        return None
    maps = zip((before.pods, *before.grants.allocation_maps), (after.pods, *after.grants.allocation_maps), strict=True)
    uids = {*find_changed_keys(*pair) for pair in maps}
    records = (state.pods[uid] for state in (before, after) for uid in uids if uid in state.pods)
    return None if any(is_partitioned(each.pod) for each in records) else uids  # it widens the QoS cgroups


def select_pods_in_qos_cgroups(before: State, after: State, uids: Collection[str]) -> set[str]:
    """Return the kubelet's Burstable and BestEffort pods among these, which inherit the shared pool from their QoS cgroup."""
    records = (state.pods[uid] for state in (before, after) for uid in uids if uid in state.pods)
    found = {each.pod.uid for each in records if admitted_by_kubelet(each.source) and has_qos_cgroup(each.pod)}
    return found - in_progress(after)


def find_pods_to_read(
    state: State,
    paths: Mapping[CgroupKey, PurePosixPath],
    located: tuple[CgroupSnapshot, Mapping[ContainerCgroup, ContainerTaskLocation]],
    verdicts: Mapping[ContainerCgroup, ContainerVerdict],
    followers: Collection[str],
) -> set[str]:
    """Return the UIDs of the pods whose cgroups must be read after a change of the shared pool, even if the pod is unchanged.

    The last pass found nothing unusual in the other pods, so their cgroups are written without being read. The next resync
    finds any drift of their other settings.

    paths: the cgroups that exist now.
    located, verdicts: the results of the earlier passes.
    followers: the pods with an allocation whose new CPUs are known (`find_pool_followers`).
    """
    seen, tasks = located
    unusual: list[CgroupKey] = [
        key for key, path in paths.items() if (old := seen.paths.get(key)) is not path and old != path
    ]
    unusual += paths.keys() ^ seen.groups.keys()
    unusual += (key for key, each in seen.groups.items() if each.withheld)
    unusual += (key for key, each in tasks.items() if each.place is not TaskLocation.OWN)
    unusual += (key for key, each in verdicts.items() if each is not APPLIED)
    return {
        *(uid for uid in state.grants.holders if uid not in followers),
        *(uid for uid, record in state.pods.items() if is_partitioned(record.pod)),
        *(key.pod for key in unusual if not isinstance(key, QOSCgroup)),
    }


def replace_pods[K: CgroupKey, V](
    entries: Mapping[K, V], uids: Collection[str], new_entries: Mapping[K, V]
) -> dict[K, V]:
    """Return a copy in which `new_entries` replace all entries of these pods."""
    merged = dict(entries)  # a copy does not hash the keys again
    for key in [key for key in entries if not isinstance(key, QOSCgroup) and key.pod in uids]:
        del merged[key]
    merged.update(new_entries)
    return merged
