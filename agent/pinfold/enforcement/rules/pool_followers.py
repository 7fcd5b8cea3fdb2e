"""Decides which pinned pods can follow a change of the shared pool without being read again.

A pod has CPUs 4-7 and a shared sidecar. When the pool changes, the sidecar gets the new pool, the pod's cgroup gets the new pool
and 4-7, and the exclusive container needs nothing.
"""

from collections.abc import Collection, Mapping

from pinfold.enforcement.rules.intents import AddedCPUs, Intents
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, QOSCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import State
from pinfold.policies.grants import holds

# By the pod's UID: its cgroups that have the shared pool, each with the exclusive CPUs that it has too.
type PoolFollowers = Mapping[str, Mapping[CgroupKey, CPUSet]]


def find_pool_followers(
    state: State, intents: Intents, cgroups: Collection[CgroupKey], online: CPUSet, added_cpus: AddedCPUs
) -> PoolFollowers:
    """Return the kubelet's running pinned pods in which each cgroup has the whole pool, or does not depend on the pool."""
    pool = state.grants.cpu.default & online
    reserved = state.policy.reserved_cpus
    if pool <= reserved:  # a pod with the pool would look like one that has only the reserved CPUs
        return {}
    started = {key.pod for key in cgroups if isinstance(key, ContainerCgroup) and key.instance}
    uids = {uid for uid in started if holds(state.grants, uid) and uid not in added_cpus}
    followers: dict[str, dict[CgroupKey, CPUSet]] = {}
    irregular = set()
    for key in cgroups:
        if isinstance(key, QOSCgroup) or key.pod not in uids:
            continue
        wanted = intents.of(key)
        of_pod = followers.setdefault(key.pod, {})
        if wanted.settings.inherits:
            continue
        cpus = wanted.settings.cpus
        if cpus == pool | wanted.own:
            of_pod[key] = wanted.own
        elif cpus is None or not cpus <= wanted.own | reserved:
            irregular.add(key.pod)
    return {uid: of_pod for uid, of_pod in followers.items() if uid not in irregular}
