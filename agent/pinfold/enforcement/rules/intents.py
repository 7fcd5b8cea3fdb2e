"""Computes the desired settings (the intent) of each cgroup from the allocations and the pods.

CPUs: a container runs on its allocated CPUs, or on those of `pinfold.policies.allocation.shared_cpus` if it has none. A pod's
cpuset includes the CPUs of all its containers. The cpuset of the QoS cgroups is the shared pool, so that a new container does
not start on exclusive CPUs. A container to which the kubelet has granted more CPUs than it is allocated runs on its own CPUs
and the shared pool, limited by its CFS quota, unless its pod has CPU preferences.

A container with exclusive CPUs also keeps the shared CPUs that CRI-O has added, unless they are allocated.

Memory nodes: a container is confined to the NUMA nodes of its allocation, unless they cannot hold what it was granted
(`pinfold.policies.memorymanager.overflow`).

Memory limits: only manifest pods get them from pinfold. They include the hugepages if the kernel charges those as memory.

Quotas: containers with exclusive CPUs have no CFS quota, because it would throttle them on CPUs that no other
container can use (kubernetes/kubernetes#70585). A container in a pod shared pool keeps its quota. The other containers
of a pod with exclusive CPUs get the limits of `pinfold.policies.pods.cpu_limits`. During a kubelet's resize, a finite quota
is a range (`pinfold.enforcement.rules.kubelet_quotas`).

`released` returns the settings of a node without pinning.
"""

from collections.abc import Collection, Iterable, Mapping
from copy import copy
from dataclasses import dataclass, field, replace
from typing import assert_never

from pinfold.enforcement.rules.kubelet_quotas import (
    QuotaRange,
    compute_pod_request_and_limits,
    find_container_quota,
    find_quota_range,
    quota_for_limit,
)
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup, QOSCgroup
from pinfold.model.cgroup_settings import NO_LIMIT, Observed, Settings, quota_of, shares_of
from pinfold.model.cpuset import CPUSet, NodeMask, node_mask, union
from pinfold.model.pod import (
    Container,
    Pod,
    is_hugepages,
)
from pinfold.model.quantity import ZERO, Quantity
from pinfold.model.state import CPUState, Grants, MemoryBlock, MemoryState, PodRecord, nodes_of
from pinfold.policies.allocation.shared_cpus import SpecialCPUs, find_pool_with_init_cpus, find_shared_cpus
from pinfold.policies.eligibility import has_slice
from pinfold.policies.grants import holds
from pinfold.policies.memorymanager.overflow import Owner, blocks_of, find_missing_bytes, find_owner
from pinfold.policies.peak import list_init_containers
from pinfold.policies.pods.cpu_limits import (
    kubelet_limit_millis,
    list_limit_sharers,
    needs_no_pod_quota,
    needs_quota_for_sharers,
    pod_limit_millis,
    shared_limit_millis,
)
from pinfold.policies.pods.cpu_preferences import granted_preferences, usable_threads
from pinfold.policies.pods.partitions import Partitions, is_partitioned
from pinfold.policies.pods.requests import SizingOptions, pod_limits
from pinfold.topology.machine import CPUTopology

UNKNOWN_QUOTA = 0  # no valid quota is this low
# by pod UID and container; see `pinfold.enforcement.rules.added_cpus`
type AddedCPUs = Mapping[str, Mapping[str, CPUSet]]


@dataclass(frozen=True, slots=True)
class CgroupOptions:
    """The configuration that affects cgroup settings."""

    # UIDs of manifest pods, for which pinfold manages every setting. For other pods it manages only the CPUs, the
    # memory nodes, and the quotas that depend on an allocation.
    owned: frozenset[str] = frozenset()
    strict_pod_quota: bool = False  # `enforcement.podQuota: strict`
    page_bytes: int = 4096  # the kernel rounds memory limits down to whole pages
    online: CPUSet | None = None  # the online CPUs; None assumes that all allocated CPUs are online
    nodes: NodeMask | None = None  # the online NUMA nodes with memory; None assumes that all allocated nodes are such
    # the CPUs of OpenShift platform pods, see `pinfold.policies.pods.partitions`
    reserved: CPUSet = field(default_factory=CPUSet)
    unpinned: frozenset[str] = frozenset()  # UIDs of pods whose kubelet-set quotas are restored
    cfs_quota: bool = True  # the kubelet's `cpuCFSQuota`; without it no cgroup has a quota
    lift_quotas: bool = True  # the feature gate DisableCPUQuotaWithExclusiveCPUs
    topology: CPUTopology | None = None  # for the containers that run on one thread per core
    overflows: Collection[Owner] = ()  # from `find_overflows`, which needs the records of all pods
    added_cpus: AddedCPUs = frozendict()
    isolated: CPUSet = field(default_factory=CPUSet)  # by `isolcpus=`
    # by UID: the kubelet's pods whose sizes may differ from the saved allocated ones, as they were last reported
    resizing: Mapping[str, PodRecord] = frozendict()
    partitions: Partitions = None  # those whose pods run on `reserved`
    is_released: bool = False
    hugepages_are_memory: bool = False  # cgroup2 is mounted with `memory_hugetlb_accounting`
    # UIDs of the kubelet's pinned pods whose init containers have not finished
    initializing: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Intent:
    """The desired settings of one cgroup."""

    settings: Settings
    own: CPUSet = field(default_factory=CPUSet)  # its exclusive CPUs; empty if it runs in the shared pool
    # for a kubelet-managed pod whose CFS quota is removed: the original quota, or UNKNOWN_QUOTA
    limit_us: int | None = None
    quota_range: QuotaRange | None = None  # instead of `settings.quota_us`, while several quotas can be the kubelet's

    @property
    def settings_with_quota(self) -> Settings:
        """The settings for a cgroup that has no quota yet. They also name all the files that must be read."""
        if self.quota_range is None:
            return self.settings
        return replace(self.settings, quota_us=self.quota_range.wanted_us)


def intent(key: CgroupKey, grants: Grants, pods: Mapping[str, Pod], rules: CgroupOptions) -> Intent:
    """Return the desired settings of the cgroup `key`.

    The cpuset is None, and so is left unchanged, if the CPU policy is `none` or the shared pool is empty. An empty
    cpuset would mean "no restriction" to runtimes and to cgroup v2 (kubernetes/kubernetes#141196).

    Offline CPUs, and NUMA nodes that are offline or have no memory, are omitted: cgroup v1 would reject them, and
    cgroup v2 would not make them effective.

    pods: the pods with their allocated resources, by UID. For a pod missing from `pods`, only the cpuset is computed.
    """
    wanted = _drop_offline_cpus_and_nodes(
        _desired_settings_for_cgroup(key, grants, pods, rules), grants.cpu.default, rules
    )
    if not rules.cfs_quota and wanted.settings.quota_us is not None:
        return Intent(replace(wanted.settings, quota_us=NO_LIMIT), wanted.own)
    if isinstance(key, QOSCgroup) or key.pod not in pods or key.pod in rules.owned:
        return wanted
    wanted = _keep_claimed_cpu_time(wanted, key, pods[key.pod])
    return _follow_resize(wanted, key, grants.cpu, pods[key.pod], rules) if key.pod in rules.resizing else wanted


def _follow_resize(
    desired: Intent, key: PodCgroup | ContainerCgroup, cpu_state: CPUState, saved: Pod, options: CgroupOptions
) -> Intent:
    """Take a finite quota from the pod's reported sizes. The saved allocation still decides which quotas are removed."""
    reported = options.resizing[key.pod]
    quotas = find_quota_range(key, reported, is_released=options.is_released)
    if quotas is None:
        return desired
    is_known = quotas.lowest_us == quotas.highest_us
    if desired.limit_us not in (None, UNKNOWN_QUOTA):
        return replace(desired, limit_us=quotas.wanted_us if is_known else UNKNOWN_QUOTA)
    if desired.settings.quota_us in (None, NO_LIMIT):
        return desired
    if isinstance(key, ContainerCgroup) and key.container in list_sharers(cpu_state, saved, options):
        # its quota is not the kubelet's
        (container,) = (each for each in reported.pod.containers if each.name == key.container)
        quota_us = quota_for_limit(shared_limit_millis(reported.pod, cpu_state.entries[key.pod], container))
        return replace(desired, settings=replace(desired.settings, quota_us=quota_us))
    if is_known:
        return replace(desired, settings=replace(desired.settings, quota_us=quotas.wanted_us))
    return replace(desired, settings=replace(desired.settings, quota_us=None), quota_range=quotas)


def _keep_claimed_cpu_time(desired: Intent, key: PodCgroup | ContainerCgroup, pod: Pod) -> Intent:
    """Write no quota that follows from the spec if the kubelet has added CPU time from a resource claim to it.

    The kubelet adds nothing for a container without a limit of its own.
    """
    if not pod.facts.has_claimed_cpu:
        return desired
    limited = [container.name for container in pod.containers if container.resources.limits.get("cpu")]
    if isinstance(key, ContainerCgroup) and key.container not in limited:
        return desired
    quota = NO_LIMIT if desired.settings.quota_us == NO_LIMIT else None
    limit = desired.limit_us if desired.limit_us in (None, NO_LIMIT) else UNKNOWN_QUOTA
    return Intent(replace(desired.settings, quota_us=quota), desired.own, limit)


def _drop_offline_cpus_and_nodes(desired: Intent, shared_pool: CPUSet, options: CgroupOptions) -> Intent:
    """Remove offline CPUs and NUMA nodes from the desired settings. If no CPU remains, use the shared pool."""
    cpus, mems, own = desired.settings.cpus, desired.settings.mems, desired.own
    if options.online is not None and cpus is not None:
        own &= options.online
        cpus &= options.online
        if not cpus:
            cpus = (shared_pool & options.online) or None
    if options.nodes is not None and mems is not None:
        mems = (mems & options.nodes) or options.nodes or None
    if (cpus, mems, own) == (desired.settings.cpus, desired.settings.mems, desired.own):
        return desired
    return replace(desired, settings=replace(desired.settings, cpus=cpus, mems=mems), own=own)


def _desired_settings_for_cgroup(
    key: CgroupKey, grants: Grants, pods: Mapping[str, Pod], options: CgroupOptions
) -> Intent:
    match key:
        case QOSCgroup():
            has_platform_pods = any(is_partitioned(pod, options.partitions) for pod in pods.values())
            beside = options.reserved if has_platform_pods else CPUSet()
            return Intent(Settings(cpus=grants.cpu.default | beside or None))
        case PodCgroup(uid):
            return _desired_pod_settings(uid, grants.cpu, pods.get(uid), options)
        case ContainerCgroup(pod=uid, container=name):
            return _desired_container_settings(uid, name, grants, pods.get(uid), options)
    assert_never(key)


class Intents:
    """A cache of the desired cgroup settings for one state. It is valid until the allocations or pods change."""

    def __init__(self, grants: Grants, pods: Mapping[str, Pod], rules: CgroupOptions) -> None:
        self._grants = grants
        self._pods = pods
        self._rules = rules
        self._cache: dict[CgroupKey, Intent] = {}
        self.exclusive = grants.cpu.held if rules.online is None else grants.cpu.held & rules.online

    def of(self, key: CgroupKey) -> Intent:
        """Return the desired settings of the cgroup `key`."""
        found = self._cache.get(key)
        if found is None:
            found = self._cache[key] = intent(key, self._grants, self._pods, self._rules)
        return found

    def needs_only_shared_pool(self, key: ContainerCgroup) -> bool:
        """Return whether a container and its pod have no desired setting other than the CPUs of the shared pool."""
        return self.of(key).settings == self.of(PodCgroup(key.pod)).settings == Settings(self._grants.cpu.default)

    def find_cpus_without_pool(self, uid: str) -> CPUSet | None:
        """Return a cpuset that no change of the shared pool affects, for a kubelet's pod whose containers do not use the pool.

        Its pause process and the runtime's monitor then run on the reserved CPUs, so these must belong to the pool.
        """
        pod = self._pods.get(uid)
        wanted = self.of(PodCgroup(uid))
        reserved = self._rules.reserved & (wanted.settings.cpus or CPUSet())
        if pod is None or uid in self._rules.owned or not (wanted.own and reserved):
            return None
        if any(self.uses_shared_cpus(ContainerCgroup(uid, container.name)) for container in pod.containers):
            return None
        return wanted.own | reserved

    def uses_shared_cpus(self, key: ContainerCgroup) -> bool:
        """Return whether a container runs on any CPU that is not allocated to it."""
        wanted = self.of(key)
        return wanted.settings.cpus != wanted.own

    def with_quotas_for(self, observed: Mapping[CgroupKey, Observed]) -> Intents:
        """Return a copy in which each of these cgroups gets a quota if its present one is outside its range."""
        if not self._rules.resizing:
            return self
        ranges = {key: quotas for key in observed if (quotas := self.of(key).quota_range)}
        kept = {key.pod for key in ranges if isinstance(key, PodCgroup) and ranges[key].allows(observed[key].quota_us)}
        changes = {}
        for key, quotas in ranges.items():
            is_pod_quota_kept = not isinstance(key, QOSCgroup) and key.pod in kept
            if not quotas.allows(observed[key].quota_us, is_pod_quota_kept=is_pod_quota_kept):
                changes[key] = replace(self.of(key), settings=self.of(key).settings_with_quota)
        return self.with_overrides(changes)

    def keeping_quotas_of(self, keys: Iterable[CgroupKey]) -> Intents:
        """Return a copy in which these cgroups keep the quotas that they have, unless they are to have none."""
        changes = {}
        for key in keys:
            wanted = self.of(key)
            if wanted.settings.quota_us != NO_LIMIT:
                changes[key] = replace(wanted, settings=replace(wanted.settings, quota_us=None))
        return self.with_overrides(changes)

    def with_overrides(self, changes: Mapping[CgroupKey, Intent]) -> Intents:
        """Return a copy in which `changes` override the desired settings of some cgroups."""
        if not changes:
            return self
        result = copy(self)
        result._cache = {**self._cache, **changes}
        return result


def list_exclusive_containers(cpu_state: CPUState, pod: Pod) -> list[str]:
    """Return the names of the pod's containers that have exclusive CPUs."""
    return [container.name for container in pod.containers if has_slice(cpu_state, pod, container)]


def _lacks_cpus(cpu_state: CPUState, pod: Pod, container: Container, options: CgroupOptions) -> bool:
    """Return whether the kubelet has granted more CPUs than the container, or its pod-level allocation, has."""
    if granted_preferences(pod):  # the shared pool would not meet them
        return False
    if pod.uid in options.owned or not (own := cpu_state.entries.get(pod.uid, {}).get(container.name)):
        return False
    resources = container.resources
    if pod.resources is not None and not has_slice(cpu_state, pod, container):
        own, resources = cpu_state.pod_entries[pod.uid], pod.resources
    return resources.requests.get("cpu", ZERO).value() > len(own)


def _has_short_container(cpu_state: CPUState, pod: Pod, options: CgroupOptions) -> bool:
    return any(_lacks_cpus(cpu_state, pod, container, options) for container in pod.containers)


def _desired_pod_settings(uid: str, cpu_state: CPUState, pod: Pod | None, options: CgroupOptions) -> Intent:
    pod_cpus = cpu_state.pod_entries.get(uid, CPUSet())
    own = pod_cpus or union(cpu_state.entries.get(uid, {}).values())
    cpus = pod_cpus or cpu_state.default | own
    if pod is None:
        return Intent(Settings(cpus=cpus or None), own)
    if is_partitioned(pod, options.partitions):
        cpus |= options.reserved
    if uid in options.added_cpus:
        cpus |= union(options.added_cpus[uid].values()) - cpu_state.held
    # a container whose CPUs are all offline runs on the shared pool
    is_stranded = options.online is not None and not all(
        cpus & options.online for cpus in cpu_state.entries.get(uid, {}).values()
    )
    if pod_cpus and (is_stranded or _has_short_container(cpu_state, pod, options)):
        cpus |= cpu_state.default
        lifted = False
    else:
        is_kept = not pod_cpus and needs_quota_for_sharers(pod, cpu_state.entries.get(uid, {}))
        lifted = _spares_exclusive_containers(cpu_state, pod, options) and not is_kept
    bounds = compute_pod_request_and_limits(pod)
    limit_us = quota_for_limit(bounds.cpu_limit_millis)
    quota_us = NO_LIMIT if lifted else limit_us
    if uid not in options.owned:
        is_managed = own or uid in options.unpinned
        settings = Settings(cpus=cpus or None, quota_us=quota_us if is_managed else None)
        return Intent(settings, own, limit_us if lifted else None)
    settings = Settings(
        cpus=cpus or None,
        quota_us=quota_us,
        shares=shares_of(bounds.cpu_request_millis),
        memory_bytes=_compute_memory_max(bounds.memory_limit_bytes, pod_limits(pod, SizingOptions()), options),
    )
    return Intent(settings, own)


def _spares_exclusive_containers(cpu_state: CPUState, pod: Pod, options: CgroupOptions) -> bool:
    """Return whether the pod's CFS quota is to be kept from throttling its exclusive containers, usually by removing it.

    A pod with a pod-level allocation needs no quota, if its cpuset already holds it to its limit. In container scope,
    the pod's other containers could use up the quota, and throttle a container with exclusive CPUs.

    The quota stays while a container lacks CPUs, and if only finished init containers have exclusive CPUs. Without it,
    the kubelet would write the pod's quota first in the next decrease, and cgroup v1 would reject that as below the container's.
    """
    if options.strict_pod_quota or not options.lift_quotas or _has_short_container(cpu_state, pod, options):
        return False
    if pod.uid in cpu_state.pod_entries:  # it can keep more CPUs than its limit after a resize
        return not 0 < pod_limit_millis(pod) < 1000 * len(cpu_state.pod_entries[pod.uid])
    exclusive = list_exclusive_containers(cpu_state, pod)
    if pod.uid not in options.owned and pod.uid not in options.initializing:
        exclusive = [name for name in exclusive if name not in list_init_containers(pod)]
    return needs_no_pod_quota(pod, exclusive)


def list_sharers(cpu_state: CPUState, pod: Pod, options: CgroupOptions) -> list[str]:
    """Return the containers that share what the exclusive ones leave of their pod's CPU limit."""
    if pod.uid in cpu_state.pod_entries:
        return []
    names = [container.name for container in list_limit_sharers(pod, cpu_state.entries.get(pod.uid, {}))]
    return names if names and _spares_exclusive_containers(cpu_state, pod, options) else []


def _desired_container_settings(uid: str, name: str, grants: Grants, pod: Pod | None, options: CgroupOptions) -> Intent:
    own = grants.cpu.entries.get(uid, {}).get(name, CPUSet())
    special = SpecialCPUs(options.reserved, options.isolated, options.partitions)
    cpus = own or find_shared_cpus(grants.cpu, uid, name, pod, special)
    if (own or uid in grants.cpu.pod_entries) and pod is not None and options.topology is not None:
        cpus = usable_threads(options.topology, pod, name, cpus)
    own &= cpus
    if own and (added := options.added_cpus.get(uid, {}).get(name)):
        cpus |= added - grants.cpu.held
    mems = _desired_memory_nodes(uid, name, grants.memory, pod, options)
    base = Settings(cpus=cpus or None, mems=mems or None)
    container = next((one for one in pod.containers if one.name == name), None) if pod else None
    if pod is None or container is None:
        return Intent(base, own)
    if _lacks_cpus(grants.cpu, pod, container, options):
        cpus = own | find_pool_with_init_cpus(grants.cpu, pod, name, special)
        return Intent(Settings(cpus, base.mems, quota_us=find_container_quota(pod, container)), own)
    quota = _adjusted_container_quota(grants.cpu, pod, container, options)
    if uid not in options.owned:
        return Intent(Settings(base.cpus, base.mems, quota_us=quota), own)
    if quota is None:  # without a limit of its own, the container is bound by its pod's cgroup
        quota = find_container_quota(pod, container) if container.resources.limits.get("cpu") else NO_LIMIT
    memory = container.resources.limits.get("memory")
    # without a limit of its own for a page size, the container may use all such hugepages of its pod
    limits = {**(pod.resources.limits if pod.resources is not None else {}), **container.resources.limits}
    settings = Settings(
        cpus=base.cpus,
        mems=base.mems,
        quota_us=quota,
        shares=_shares_set_by_kubelet(pod, container),
        memory_bytes=_compute_memory_max(memory.value() if memory else None, limits, options),
    )
    return Intent(settings, own)


def _desired_memory_nodes(
    uid: str, name: str, memory: MemoryState, pod: Pod | None, options: CgroupOptions
) -> NodeMask:
    """Return the NUMA nodes that a container may use; 0 if its memory is not pinned."""
    owner = find_owner(memory, uid, name)
    blocks = blocks_of(memory, owner)
    nodes = nodes_of(blocks or ())
    is_short = blocks is not None and pod is not None and owner[1] in find_missing_bytes(memory, pod)
    if blocks is None and pod is not None and all(container.name != name for container in pod.containers):
        # a debug container may still have the NUMA nodes of a pod-level allocation that is gone
        is_short = any((uid, container.name) in options.overflows for container in pod.containers)
    if is_short or owner in options.overflows:
        return nodes | (options.nodes or node_mask(memory.machine))
    return nodes


def _adjusted_container_quota(
    cpu_state: CPUState, pod: Pod, container: Container, options: CgroupOptions
) -> int | None:
    """Return the container's CFS quota, adjusted for its pod's exclusive CPUs, or None to leave it to the kubelet."""
    own = cpu_state.entries.get(pod.uid, {}).get(container.name, CPUSet())
    if has_slice(cpu_state, pod, container) and options.lift_quotas:
        # a kubelet may have resized the container's CPU limit below its number of exclusive CPUs
        limit = container.resources.limits.get("cpu")
        return quota_of(limit.milli_value()) if limit and limit.milli_value() < 1000 * len(own) else NO_LIMIT
    # `own` is set for a container in the pod shared pool, and for an exclusive one that keeps its quota
    if own:
        return find_container_quota(pod, container)
    if _spares_exclusive_containers(cpu_state, pod, options):
        exclusive = list_exclusive_containers(cpu_state, pod)
        return quota_for_limit(shared_limit_millis(pod, exclusive, container))
    # the quota may have been lowered or removed under an earlier allocation or configuration
    if pod.uid in cpu_state.entries or pod.uid in options.unpinned:
        return find_container_quota(pod, container)
    return None


def _shares_set_by_kubelet(pod: Pod, container: Container) -> int:
    """Return a container's `cpu.shares` (calculateLinuxResources). Without a request, its limit or the pod's counts."""
    request = container.resources.requests.get("cpu")
    return shares_of(kubelet_limit_millis(pod, container) if request is None else request.milli_value())


def _compute_memory_max(memory_bytes: int | None, limits: Mapping[str, Quantity], options: CgroupOptions) -> int:
    """Return the `memory.max` for a memory limit, in whole pages.

    Where hugepages count as memory, they are added. While they are untouched, ordinary memory can exceed its limit by their size.

    limits: the limits by resource, from which the hugepages are taken.
    """
    if memory_bytes is None:
        return NO_LIMIT
    if options.hugepages_are_memory:
        memory_bytes += sum(limit.value() for name, limit in limits.items() if is_hugepages(name))
    return memory_bytes // options.page_bytes * options.page_bytes


def released(grants: Grants, pods: Mapping[str, Pod], rules: CgroupOptions, online: CPUSet, nodes: NodeMask) -> Intents:
    """Return the cgroup settings that unpin every container on the node, without changing the saved allocations.

    For pods with an allocation, the CFS quotas are restored to match the CPU limits. Other settings of kubelet-managed
    pods are not changed.
    """
    everywhere = (MemoryBlock("memory", 0, nodes),)
    memory = MemoryState(
        entries={uid: dict.fromkeys(entries, everywhere) for uid, entries in grants.memory.entries.items()},
        pod_entries=dict.fromkeys(grants.memory.pod_entries, everywhere),
    )
    unpinned = frozenset(uid for uid in pods if holds(grants, uid)) - rules.owned | rules.unpinned
    options = replace(rules, unpinned=unpinned, strict_pod_quota=True, is_released=True)
    return Intents(Grants(CPUState(online), memory), pods, options)
