"""Reads back what a pass has written, and judges whether each container has its allocation."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import PurePosixPath

from pinfold.enforcement.affinities import AffinityReader
from pinfold.enforcement.cgroups.enforcer import CgroupSnapshot
from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.passes.reader import CgroupReader, Located
from pinfold.enforcement.rules.intents import Intents
from pinfold.enforcement.rules.task_location import TaskLocation
from pinfold.enforcement.rules.verification import (
    APPLIED,
    ContainerVerdict,
    mark_lost_allocations,
    mark_unenforced_on_released_node,
    may_inherit_manager_affinity,
    verify_container,
    verify_inherited_affinity,
)
from pinfold.enforcement.target import EnforcementTarget, compute_cgroup_intents
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.policies.pods.host_workloads import is_host_workload

_MANAGER_CGROUP = PurePosixPath("init.scope")
type Verdicts = Mapping[ContainerCgroup, ContainerVerdict]


def verify_containers(
    target: EnforcementTarget,
    reader: CgroupReader,
    before: Located,
    changed: Collection[CgroupKey],
    errors: Mapping[CgroupKey, str],
) -> Verdicts:
    """Return the verdict on each running container. Only the `changed` cgroups are read again."""
    groups = before.seen.groups
    tasks = before.tasks
    if changed:
        groups = {key: observed for key, observed in groups.items() if key not in changed}
        groups |= reader.read(changed).groups
        if any(location.place is not TaskLocation.OWN or location.problem for location in tasks.values()):
            containers = [key for key in tasks if not is_host_workload(key.pod)]
            tasks = reader.locate_tasks(before.seen, target.state.pods, containers)
    verdicts = {}
    for key, location in tasks.items():
        if key.pod in target.state.pods:
            verdicts[key] = verify_container(key, location, reader.intents, groups, errors)
    if target.released:
        return mark_unenforced_on_released_node(verdicts, compute_cgroup_intents(replace(target, released=False)))
    return mark_lost_allocations(verdicts, target.state, target.machine)


def check_inherited_affinities(
    verdicts: Verdicts,
    seen: CgroupSnapshot,
    intents: Intents,
    online: CPUSet,
    hierarchy: Hierarchy,
    affinities: AffinityReader,
) -> Verdicts:
    """Correct the verdicts of the containers that systemd's own affinity keeps on a part of their exclusive CPUs."""
    manager = affinities.read_thread(1)
    allowed = online
    if not allowed <= manager:
        with suppress(CgroupError):
            allowed = hierarchy.read_effective_cpuset(_MANAGER_CGROUP)[0]
    if allowed <= manager:
        return verdicts
    corrected = dict(verdicts)
    for key, verdict in verdicts.items():
        exclusive = intents.of(key).own
        if verdict is APPLIED and key in seen.paths and may_inherit_manager_affinity(exclusive, manager, allowed):
            with suppress(CgroupError):
                pids = hierarchy.list_pids(seen.paths[key])
                if pids and affinities.read_thread(pids[0]) != exclusive:
                    threads = {*affinities.read_threads(pid) for pid in pids}
                    corrected[key] = verify_inherited_affinity(exclusive, threads, manager, allowed)
    return corrected
