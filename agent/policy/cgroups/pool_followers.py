"""Decides which pinned pods can follow a change of the shared pool without being read again.

A pod has CPUs 4-7 and a shared sidecar. When the pool changes, the sidecar gets the new pool, the pod's cgroup gets the new pool
and 4-7, and the exclusive container needs nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from agent.model.cpuset import CPUSet
from agent.policy.cgroups.intents import Intents
from agent.policy.cgroups.names import CgroupKey, QOSCgroup

# By the pod's UID: its cgroups that have the shared pool, each with the exclusive CPUs that it has too.
PoolFollowers = Mapping[str, Mapping[CgroupKey, CPUSet]]


def find_pool_followers(
    intents: Intents, cgroups: Iterable[CgroupKey], uids: Collection[str], pool: CPUSet, reserved: CPUSet
) -> PoolFollowers:
    """Return those of the pods `uids` in which each cgroup has the whole pool, or does not depend on the pool."""
    if pool <= reserved:  # a pod with the pool would look like one that has only the reserved CPUs
        return {}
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
