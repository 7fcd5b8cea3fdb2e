"""Decides which of the kubelet's cgroups inherit their CPUs, so that a change of the shared pool need not visit them.

On cgroup v2, a cgroup's tasks run on the intersection of its cpuset and its parent's. A cgroup whose cpuset is empty or has all
CPUs therefore follows its parent. A narrower cpuset is extended instead of cleared, because Linux before 7.0 does not clear
the cpuset of a cgroup with tasks.

A pod whose containers all have exclusive CPUs need not be visited either, because it gets a cpuset without the pool.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import PurePosixPath

from pinfold.enforcement.rules.intents import Intent, Intents
from pinfold.enforcement.rules.task_location import ContainerTaskLocation
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup, QOSCgroup, parse_cgroup
from pinfold.model.cgroup_settings import Observed
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass


def find_inheriting_cgroups(
    intents: Intents,
    observed: Mapping[CgroupKey, Observed],
    paths: Mapping[CgroupKey, PurePosixPath],
    online: CPUSet,
    unreliable: Collection[CgroupKey] = (),
    *,
    expects_writes: bool = True,
    may_extend: bool = True,
) -> dict[CgroupKey, CgroupKey]:
    """Return the cgroups that can follow their parents, each with the ancestor whose cpuset then decides.

    unreliable: ancestors whose cpuset could not be written, or that systemd may revert. The containers below them get their own.
    expects_writes: whether the observed cgroups can be assumed to get their desired CPUs.
    may_extend: False if an extended cpuset would block writes to the parent, so that only empty ones inherit.
    """
    parents = {key: parent for key in observed if (parent := _find_parent(key, paths))}
    inheriting = set()
    for key, parent in parents.items():
        wanted, wanted_above = intents.of(key), intents.of(parent)
        cpus = wanted.settings.cpus
        if cpus is None or cpus != wanted_above.settings.cpus or wanted.own or wanted_above.own:
            continue
        if isinstance(key, ContainerCgroup) and _has_ancestor_in(key, parents, unreliable):
            continue
        if observed[key].cpus and not may_extend:
            continue
        is_parent_known = parent in observed and parent not in unreliable
        if observed[key].follows_parent(online):
            can_inherit = observed[key].effective == cpus or (expects_writes and is_parent_known)
        else:  # until the parent has the right CPUs, only this cpuset keeps the tasks off exclusive ones
            can_inherit = is_parent_known and observed[parent].effective == cpus
        if can_inherit:
            inheriting.add(key)
    sources = {}
    for key in inheriting:
        source = parents[key]
        while source in inheriting:
            source = parents[source]
        sources[key] = source
    return sources


def let_inherit(intents: Intents, keys: Collection[CgroupKey], online: CPUSet) -> Intents:
    """Return the desired settings, with which these cgroups follow their parents."""
    changes: dict[CgroupKey, Intent] = {}
    for key in keys:
        wanted = intents.of(key)
        changes[key] = replace(wanted, settings=replace(wanted.settings, cpus=online, inherits=True))
    return intents.with_overrides(changes)


def detach_pinned_pods(
    intents: Intents, observed: Collection[CgroupKey], tasks: Mapping[ContainerCgroup, ContainerTaskLocation]
) -> Intents:
    """Return the desired settings, in which pods lack the shared pool unless a container needs it.

    A debug container is not in the pod's record, and the tasks of a sandboxed one run on the CPUs of its pod.
    """
    in_pool = {key.pod for key, location in tasks.items() if not location.is_managed}
    in_pool.update(key.pod for key in observed if isinstance(key, ContainerCgroup) and intents.uses_shared_cpus(key))
    changes: dict[CgroupKey, Intent] = {}
    for key in observed:
        if isinstance(key, PodCgroup) and key.pod not in in_pool and (cpus := intents.find_cpus_without_pool(key.pod)):
            wanted = intents.of(key)
            changes[key] = replace(wanted, settings=replace(wanted.settings, cpus=cpus))
    return intents.with_overrides(changes)


def _find_parent(key: CgroupKey, paths: Mapping[CgroupKey, PurePosixPath]) -> CgroupKey | None:
    """Return the parent of one of the kubelet's cgroups; None if pinfold does not set that parent's cpuset."""
    if isinstance(key, ContainerCgroup) and key.instance:
        return replace(key, inner=False) if key.inner else PodCgroup(key.pod)
    parsed = parse_cgroup(paths[key]) if isinstance(key, PodCgroup) else None
    return None if parsed is None or parsed.qos is QOSClass.GUARANTEED else QOSCgroup(parsed.qos)


def _has_ancestor_in(key: CgroupKey, parents: Mapping[CgroupKey, CgroupKey], keys: Collection[CgroupKey]) -> bool:
    while key in parents:
        key = parents[key]
        if key in keys:
            return True
    return False
