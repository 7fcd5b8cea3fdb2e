"""Decides what a container needs when pinfold leaves the node, so that nothing confines or throttles it later.

The runtime keeps a cpuset in the container's spec, and systemd in the properties that it has loaded. Both apply theirs in each
update of the container, such as a resize. Only another update replaces them.

A release, an uninstall and a rollback therefore update each container that a stored cpuset would confine, through
`enforcement.runtimeEndpoint` or else the kubelet's runtime socket. If an update fails, or is omitted because it could
revoke devices from hooks, a warning names the pod and the operation still succeeds. A rollback to the static CPU policy
omits no update, because that kubelet updates every container when it starts. A device that was hot-plugged since the last
resize or daemon-reload cannot be detected, so the update revokes it.

A release keeps a CPU limit that the kubelet has changed since the agent stopped. If a pinned pod's limit was lowered
meanwhile, the pod can keep the higher quota until its next resize. During a resize that the kubelet has not applied, a
container gets the higher of its two limits.

An agent that merely stops leaves the stored cpusets. A resize can then return a container to earlier CPUs or NUMA nodes,
and on cgroup v1 a decrease can fail with EINVAL, for which the Vertical Pod Autoscaler can evict the pod.

A migrated node with the cgroupfs driver and no NRI needs `enforcement.runtimeEndpoint`. Otherwise, a resize can return a
container to the NUMA nodes that the kubelet once gave it, even if they are now too small.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from fractions import Fraction

from pinfold.enforcement.rules.intents import Intents
from pinfold.enforcement.rules.kubelet_quotas import find_kubelet_quota
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import CFS_PERIOD_US, NO_LIMIT, Observed, Settings
from pinfold.model.cpuset import CPUSet, NodeMask
from pinfold.model.pod import CPU, Pod
from pinfold.model.quantity import Quantity
from pinfold.policies.pods.cpu_limits import pod_limit_millis


@dataclass(frozen=True, slots=True)
class Cpuset:
    """CPUs and NUMA nodes. Where they are stored, an empty set means that there is none."""

    cpus: CPUSet = field(default_factory=CPUSet)
    mems: NodeMask = 0

    def would_confine(self, effective: Cpuset) -> bool:
        """Return whether applying this stored cpuset would take a CPU or a NUMA node from a container."""
        lacks_cpus = self.cpus and effective.cpus - self.cpus
        lacks_mems = self.mems and effective.mems & ~self.mems
        return bool(lacks_cpus or lacks_mems)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredSpec:
    """What the runtime reports about a container."""

    cpuset: Cpuset = field(default_factory=Cpuset)
    quota_us: int = NO_LIMIT
    shares: int = 0
    memory_bytes: int = 0
    started_seconds: float = 0.0  # since the epoch; 0 until the container has started
    pod: str = ""  # "namespace/name", if the container has the kubelet's labels


@dataclass(frozen=True, slots=True, kw_only=True)
class LeftContainer:
    """A running container's cgroup, and what is stored about it."""

    effective: Cpuset
    parent: Cpuset  # what is effective in its pod's cgroup
    quota_us: int | None  # None without the cpu controller
    spec: StoredSpec
    loaded: Cpuset  # by systemd
    is_scope: bool  # systemd rewrites its cpuset in each update

    @property
    def mems_after_update(self) -> NodeMask:
        """Its NUMA nodes after an update that names none."""
        unstored = self.parent.mems if self.is_scope else self.effective.mems
        return self.spec.cpuset.mems or self.loaded.mems or unstored

    @property
    def is_at_risk(self) -> bool:
        """Whether its next update would confine it."""
        return self.spec.cpuset.would_confine(self.effective) or self.loaded.would_confine(self.effective)


def decide_update(container: LeftContainer, *, for_static_kubelet: bool, stays_exclusive: bool) -> Settings | None:
    """Return the update that replaces what is stored with what is in effect; None if the container needs none.

    An update applies everything that is stored, so it names each setting that it would otherwise change.

    for_static_kubelet: that kubelet takes over. Its first update names only CPUs, and must not unpin the container's memory.
    stays_exclusive: the kubelet takes over the container's exclusive CPUs, and must not bring back a removed quota.
    """
    spec, loaded, effective = container.spec, container.loaded, container.effective
    removes_quota = stays_exclusive and container.quota_us == NO_LIMIT and spec.quota_us != NO_LIMIT
    keeps_mems = for_static_kubelet and container.mems_after_update != effective.mems
    if not (container.is_at_risk or removes_quota or keeps_mems):
        return None
    names_cpus = spec.cpuset.cpus or loaded.cpus or effective.cpus != container.parent.cpus
    names_mems = spec.cpuset.mems or loaded.mems or effective.mems != container.parent.mems
    # A quota in the spec is the kubelet's, and the source of the limit in the pod's status.
    adds_quota = spec.quota_us == NO_LIMIT and container.quota_us != NO_LIMIT
    return Settings(
        cpus=effective.cpus if names_cpus else None,
        mems=effective.mems if names_mems else None,
        quota_us=container.quota_us if removes_quota or adds_quota else None,
    )


def may_have_devices_from_hooks(container: LeftContainer, rewritten_seconds: float) -> bool:
    """Return whether an update of this container's systemd scope could revoke devices that a hook granted at its start.

    The first rewrite of the cgroup by systemd revokes them. A cpuset that pinfold has stored got there through such a rewrite:
    a resize or a daemon-reload. But a static kubelet, CRI-O and `nri.required` put it into the spec at the container's creation.

    rewritten_seconds: when systemd is last known to have rewritten the cgroup, since the epoch.
    """
    spec, loaded = container.spec, container.loaded
    if not spec.started_seconds or rewritten_seconds > spec.started_seconds:
        return False
    # only a daemon-reload loads a set that the spec does not have
    return loaded.cpus in (CPUSet(), spec.cpuset.cpus) and loaded.mems in (0, spec.cpuset.mems)


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedRelease:
    """What the saved state says about a released node. It can be outdated, or empty."""

    intents: Intents
    pods: Mapping[str, Pod]  # by UID
    sharers: Mapping[str, Collection[str]]  # by UID: the names of the containers whose quotas pinfold may have lowered

    def quota_of(self, key: CgroupKey) -> int | None:
        """Return the larger quota of the saved sizes; None if pinfold has never changed this cgroup's quota."""
        return self.intents.of(key).settings_with_quota.quota_us

    def allocated_quota_of(self, key: PodCgroup | ContainerCgroup) -> int:
        """Return the quota for the saved allocated size, which the agent may have written before the kubelet did."""
        return (key.pod in self.pods and find_kubelet_quota(key, self.pods[key.pod])) or NO_LIMIT


def decide_released_settings(
    saved: SavedRelease, observed: Mapping[CgroupKey, Observed], spec_quotas: Mapping[str, int], nodes: NodeMask
) -> dict[CgroupKey, Settings]:
    """Return the settings that override the saved ones in the kubelet's cgroups.

    The kubelet may have resized pods since the agent stopped, so its quotas stay. Every container gets all NUMA nodes.

    spec_quotas: the quotas that the kubelet has put into the containers' specs, by container ID, where they are known.
    nodes: the NUMA nodes with memory.
    """
    containers = {key: seen for key, seen in observed.items() if isinstance(key, ContainerCgroup)}
    in_specs: dict[str, dict[str, int]] = {}  # by pod UID and container
    for key in containers:
        if (spec_us := spec_quotas.get(key.instance, NO_LIMIT)) != NO_LIMIT:
            in_specs.setdefault(key.pod, {})[key.container] = spec_us

    settings: dict[CgroupKey, Settings] = {}
    for pod, seen in observed.items():
        if isinstance(pod, PodCgroup):
            settings[pod] = Settings(quota_us=_decide_pod_quota(saved, pod, seen, in_specs.get(pod.pod, {})))
    for key, seen in containers.items():
        quota_us = _decide_container_quota(saved, key, seen, spec_quotas.get(key.instance, NO_LIMIT))
        pod_us = settings.get(PodCgroup(key.pod), Settings()).quota_us or NO_LIMIT
        if quota_us is not None and pod_us != NO_LIMIT:  # cgroup v1 rejects a quota above the parent's
            quota_us = min(quota_us, pod_us)
        is_confined = seen.mems and nodes & ~seen.mems
        settings[key] = Settings(mems=nodes if is_confined else None, quota_us=quota_us)
    return settings


def _decide_pod_quota(saved: SavedRelease, key: PodCgroup, seen: Observed, in_specs: Mapping[str, int]) -> int | None:
    """Return a pod's quota, or None to leave it. `in_specs` has the known quotas of its containers, by name."""
    saved_us = saved.quota_of(key)
    if saved_us is None:
        return None
    if seen.quota_us not in (NO_LIMIT, saved.allocated_quota_of(key)):  # it is the kubelet's
        return seen.quota_us
    pod = saved.pods[key.pod]
    if saved_us == NO_LIMIT or not in_specs or pod_limit_millis(pod):
        return saved_us
    containers = []
    for container in pod.containers:
        limits = dict(container.resources.limits)
        if container.name in in_specs:
            limits[CPU] = Quantity.of(Fraction(in_specs[container.name], CFS_PERIOD_US))
        containers.append(replace(container, resources=replace(container.resources, limits=limits)))
    return find_kubelet_quota(key, replace(pod, containers=tuple(containers)))


def _decide_container_quota(saved: SavedRelease, key: ContainerCgroup, seen: Observed, spec_us: int) -> int | None:
    """Return a container's quota, or None to leave it. In `max`, any quota wins over NO_LIMIT."""
    saved_us, current_us = saved.quota_of(key), seen.quota_us
    sharers = saved.sharers.get(key.pod, ())
    if current_us is None:
        return None
    allocated_us = saved.allocated_quota_of(key)
    if current_us == NO_LIMIT:
        return saved_us if saved_us is None or spec_us == NO_LIMIT else max(allocated_us, spec_us)
    if not key.container:
        # Only the runtime knows which container this is, so it gets the highest limit that it can have.
        limits = [saved.quota_of(ContainerCgroup(key.pod, name)) or NO_LIMIT for name in sharers]
        if current_us in limits:
            limits = []
        for container in saved.pods[key.pod].containers if key.pod in saved.pods else ():
            named = ContainerCgroup(key.pod, container.name)
            if current_us == saved.allocated_quota_of(named):
                limits.append(saved.quota_of(named) or NO_LIMIT)
        return max(limits) if max(limits, default=0) > current_us else None
    if saved_us is None:
        return None
    if spec_us == NO_LIMIT and (key.container in sharers or current_us == allocated_us):
        return max(current_us, saved_us)
    return max(current_us, spec_us)
