"""What enforcement has to achieve: the inputs of the desired cgroup settings, and the settings that follow from them."""

import os
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, fields, replace
from functools import cached_property
from operator import attrgetter

from pinfold.enforcement.rules.intents import (
    AddedCPUs,
    CgroupOptions,
    Intent,
    Intents,
    list_sharers,
    released,
)
from pinfold.model.cgroup_names import CgroupKey
from pinfold.model.cgroup_settings import Settings
from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, PodRecord, ResizeState, State
from pinfold.policies.grants import holds
from pinfold.policies.memorymanager.hugepages import count_hugepages
from pinfold.policies.memorymanager.missing_memory import Pool, list_promises
from pinfold.policies.memorymanager.overflow import Overflow, Owner, find_overflows, list_unpinned
from pinfold.policies.pods.partitions import Partitions
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.topology.machine import Machine


@dataclass(frozen=True)
class EnforcementTarget:
    """The inputs from which the desired cgroup settings are computed."""

    state: State
    machine: Machine
    _: KW_ONLY
    released: bool = False  # every container may use all CPUs and memory nodes
    strict_pod_quota: bool = False
    cfs_quota: bool = True  # see `CgroupOptions`
    lift_quotas: bool = True
    hugepages_are_memory: bool = False
    partitions: Partitions = None
    # sets the CPU weight of pinfold's parent cgroup; None leaves it unchanged
    allocatable_cpu_millis: int | None = None
    tolerance_bytes: int = 0  # `state.memoryTolerance`
    stopped: frozenset[str] = frozenset()  # the UIDs of the terminating pods that have no running container
    overrides: Mapping[CgroupKey, Settings] = frozendict()  # on top of the settings of a released node
    # by UID: the pods whose reported sizes are not saved
    unsaved: Mapping[str, PodRecord] = frozendict()
    initializing: frozenset[str] = frozenset()  # see `CgroupOptions`

    @cached_property
    def pods(self) -> Mapping[str, Pod]:
        """The pods of the state, by UID."""
        return {uid: record.pod for uid, record in self.state.pods.items()}

    @cached_property
    def options_for_pods(self) -> CgroupOptions:
        """`cgroup_options` with what depends on all pods, so that a starting container need not visit them again."""
        records = self.state.pods
        standalone = frozenset(uid for uid, record in records.items() if not admitted_by_kubelet(record.source))
        unpinned = frozenset(uid for uid, record in records.items() if record.may_have_lost_cpus)
        return replace(self.cgroup_options(standalone), unpinned=unpinned, resizing=self.resizing)

    @cached_property
    def resizing(self) -> Mapping[str, PodRecord]:
        """See `CgroupOptions`."""
        saved = {uid: record for uid, record in self.state.pods.items() if record.resize.state is not ResizeState.NONE}
        return {**saved, **self.unsaved}

    @cached_property
    def overflows(self) -> Mapping[Owner, Overflow]:
        """The memory allocations whose containers may use all NUMA nodes."""
        return find_overflows(self.state, self.tolerance_bytes, self.stopped)

    @cached_property
    def promises(self) -> Mapping[str, Mapping[Pool, int]]:
        """The pinned memory that each pod may still need, by UID."""
        return {} if self.released else list_promises(self.state)

    @cached_property
    def hugetlb_limits(self) -> Mapping[str, Mapping[str, int]]:
        """The hugepages of the kubelet's pods that are or were pinned, in bytes by UID and resource."""
        limits = {}
        for uid, record in self.state.pods.items():
            is_pinned = holds(self.state.grants, uid) or record.may_have_lost_cpus
            if is_pinned and admitted_by_kubelet(record.source) and (sizes := count_hugepages(record.pod)):
                limits[uid] = sizes
        return limits

    @cached_property
    def limit_sharers(self) -> Mapping[str, list[str]]:
        """The containers that share what the exclusive ones leave of their pod's CPU limit, by UID."""
        if self.released or not self.cfs_quota:
            return {}
        cpu = self.state.grants.cpu
        sharers = {}
        for uid in cpu.entries:
            if uid in self.pods and (names := list_sharers(cpu, self.pods[uid], self.options_for_pods)):
                sharers[uid] = names
        return sharers

    def counts_once_started(self, uid: str, name: str) -> bool:
        """Return whether this container is the first to start of a pod that can take the pages of confined containers."""
        memory = self.state.grants.memory
        record = self.state.pods.get(uid)
        if self.released or len(memory.machine) < 2 or record is None or record.phase is not PodPhase.ADMITTED:
            return False
        if all(container.name != name for container in record.pod.containers):
            return False  # a debug container
        return bool(list_unpinned(memory, record.pod)) or any(uid == other for other, _ in self.overflows)

    def is_same_as(self, other: EnforcementTarget | None) -> bool:
        """Return whether two targets are equal, comparing the state and the machine by identity for speed."""
        if other is None or self.state is not other.state or self.machine is not other.machine:
            return False
        return bool(_get_small_fields(self) == _get_small_fields(other))

    def cgroup_options(self, standalone_pod_uids: frozenset[str] = frozenset()) -> CgroupOptions:
        """Return the node-level options for computing the desired cgroup settings.

        standalone_pod_uids: UIDs of the pods that are not managed by a kubelet.
        """
        return CgroupOptions(
            standalone_pod_uids,
            self.strict_pod_quota,
            os.sysconf("SC_PAGE_SIZE"),
            self.machine.topology.all,
            self.machine.nodes_with_memory,
            self.state.policy.reserved_cpus,
            cfs_quota=self.cfs_quota,
            lift_quotas=self.lift_quotas,
            hugepages_are_memory=self.hugepages_are_memory,
            topology=self.machine.topology,
            overflows=self.overflows,
            isolated=self.machine.isolated,
            initializing=self.initializing,
            partitions=self.partitions,
        )


_get_small_fields = attrgetter(
    *(each.name for each in fields(EnforcementTarget) if each.name not in ("state", "machine"))
)


def compute_cgroup_intents(target: EnforcementTarget, added_cpus: AddedCPUs | None = None) -> Intents:
    """Return the desired settings of all cgroups."""
    state, machine = target.state, target.machine
    pods = target.pods
    options = replace(target.options_for_pods, added_cpus=added_cpus or {})
    if target.released:
        intents = released(state.grants, pods, options, machine.topology.all, machine.nodes_with_memory)
        overrides = {key: Intent(intents.of(key).settings.overlaid(each)) for key, each in target.overrides.items()}
        return intents.with_overrides(overrides)
    return Intents(state.grants, pods, options)
