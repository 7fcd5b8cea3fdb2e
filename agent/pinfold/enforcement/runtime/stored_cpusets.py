"""Replaces the cpusets that the runtime and systemd have stored for the kubelet's containers, when pinfold leaves the node.

`pinfold.enforcement.rules.leftovers` decides.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.errors import CgroupError, CgroupGoneError, NotEffectiveError, RuntimeCallError
from pinfold.enforcement.cgroups.files import CgroupFiles
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.kubepods import Instances, has_crun_subgroup, scan_kubepods_cgroups
from pinfold.enforcement.cgroups.preserve import preserve_other_settings
from pinfold.enforcement.cgroups.systemd.client import NoSuchUnitError, SystemdBus, SystemdError
from pinfold.enforcement.cgroups.systemd.drop_ins import DropIns
from pinfold.enforcement.cgroups.units import UnitWriter, is_runtime_scope
from pinfold.enforcement.rules.leftovers import (
    Cpuset,
    LeftContainer,
    StoredSpec,
    decide_update,
    may_have_devices_from_hooks,
)
from pinfold.model.cgroup_names import CRUN_SUBGROUP, ContainerCgroup, KubepodsCgroup, PodCgroup, parse_cgroup
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import Grants
lazy from pinfold.enforcement.runtime.cri import CRIClient

# A dataclass would load a lazy name in the annotation of a field, but does not evaluate an alias.
type _Runtime = CRIClient


@dataclass(slots=True)
class Remaining:
    """The pods that a later update can still confine, by UID."""

    with_devices: set[str] = field(default_factory=set)  # not updated, because that could revoke devices
    failed: set[str] = field(default_factory=set)
    error: CgroupError | None = None  # the first reason for `failed`
    names: dict[str, str] = field(default_factory=dict)  # "namespace/name", where the runtime has reported it

    def add_failure(self, uid: str, error: CgroupError) -> None:
        self.failed.add(uid)
        self.error = self.error or error


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredCpusets:
    """The places outside the kernel that store a container's cpuset."""

    hierarchy: Hierarchy
    files: CgroupFiles  # those of `hierarchy`
    runtime: _Runtime | None  # None if its socket is unknown
    bus: SystemdBus | None  # None unless systemd manages the cpusets

    def widen(self, kubepods: KubepodsCgroup, grants: Grants, *, for_static_kubelet: bool = False) -> Remaining:
        """Update each container whose stored cpuset is narrower than its effective one. Raises CgroupError.

        If the runtime does not list its containers, the pods with an allocation in `grants` are assumed to have such a cpuset.

        for_static_kubelet: that kubelet takes over. It updates every container when it starts, so no device can be saved.
            A container is then also updated if it would otherwise get more NUMA nodes.
        """
        remaining = Remaining()
        containers: Instances = {}
        unreachable: CgroupError | None = None
        groups = self._find_container_cgroups(kubepods)
        try:
            containers = self._require_runtime().list_containers() if groups else {}
        except RuntimeCallError as error:
            unreachable = error
        suspect = grants.holders if self.runtime is not None else ()
        for found, group in groups.items():
            try:
                if (key := containers.get(found.instance)) is not None:
                    stays_exclusive = for_static_kubelet and key.container in grants.cpu.entries.get(key.pod, {})
                    key = replace(key, instance=found.instance)
                    self._widen_container(
                        key, group, remaining, stays_exclusive=stays_exclusive, for_static_kubelet=for_static_kubelet
                    )
                elif unreachable and (found.pod in suspect or self._read(group, StoredSpec()).is_at_risk):
                    remaining.add_failure(found.pod, unreachable)
            except CgroupGoneError, NoSuchUnitError:
                continue
            except CgroupError as error:
                if self.hierarchy.exists(group):  # CRI-O does not say that a container has exited
                    remaining.add_failure(found.pod, error)
        return remaining

    def _require_runtime(self) -> CRIClient:
        if self.runtime is None:
            raise RuntimeCallError("enforcement.runtimeEndpoint", "not set, and the kubelet names no socket")
        return self.runtime

    def _find_container_cgroups(self, kubepods: KubepodsCgroup) -> dict[ContainerCgroup, PurePosixPath]:
        """Return the cgroups of all containers, including pause containers, under keys without a name."""
        found = {}
        for key, pod in scan_kubepods_cgroups(self.hierarchy, kubepods, {}).items():
            if isinstance(key, PodCgroup):
                with suppress(CgroupGoneError):
                    for child in self.hierarchy.children(pod):
                        if (parsed := parse_cgroup(pod / child)) is not None and parsed.container_id:
                            found[ContainerCgroup(key.pod, "", parsed.container_id)] = pod / child
        return found

    def _widen_container(
        self,
        key: ContainerCgroup,
        group: PurePosixPath,
        remaining: Remaining,
        *,
        stays_exclusive: bool,
        for_static_kubelet: bool,
    ) -> None:
        runtime = self._require_runtime()
        read_spec = partial(runtime.read_spec, key.instance, with_adjustments=True)
        spec = read_spec()
        if spec.pod:
            remaining.names[key.pod] = spec.pod
        self._undo_lowered_quota(group, spec)
        container = self._read(group, spec)
        update = decide_update(container, for_static_kubelet=for_static_kubelet, stays_exclusive=stays_exclusive)
        if update is None:
            return
        if (
            not for_static_kubelet
            and is_runtime_scope(group)
            and may_have_devices_from_hooks(container, self._read_rewrite_time(group))
        ):
            remaining.with_devices.add(key.pod)
            return

        def was_resized() -> bool:
            now = read_spec()
            has_quota = now.quota_us in (spec.quota_us, update.quota_us)
            return not has_quota or (now.shares, now.memory_bytes) != (spec.shares, spec.memory_bytes)

        with self._preserve_settings(group, update, was_resized):
            runtime.update_spec(key.instance, update)
        after = replace(container, spec=read_spec(), loaded=self._read_loaded(group))
        if after.is_at_risk:
            raise NotEffectiveError(str(group), "the runtime accepted the update, but the old cpuset is still stored")

    def _undo_lowered_quota(self, group: PurePosixPath, spec: StoredSpec) -> None:
        """Give a container the kubelet's quota if it has a lower one, and its pod's allows that; see
        `pinfold.policies.pods.cpu_limits`."""
        quota = Settings(quota_us=spec.quota_us)
        for each in self._list_with_subgroup(group):
            is_lowered = NO_LIMIT < (self.hierarchy.observe(each, quota).quota_us or NO_LIMIT) < spec.quota_us
            pod_us = self.hierarchy.observe(group.parent, quota).quota_us or NO_LIMIT
            if is_lowered and (pod_us == NO_LIMIT or pod_us >= spec.quota_us):
                if self.bus is not None and is_runtime_scope(each):
                    UnitWriter(self.hierarchy, self.bus, files=self.files).write_scope(each, quota)
                else:
                    self.hierarchy.write(each, quota)

    def _list_with_subgroup(self, group: PurePosixPath) -> list[PurePosixPath]:
        return [group, group / CRUN_SUBGROUP] if has_crun_subgroup(self.hierarchy, group) else [group]

    def _read(self, group: PurePosixPath, spec: StoredSpec) -> LeftContainer:
        innermost = self._list_with_subgroup(group)[-1]
        return LeftContainer(
            effective=Cpuset(*self.hierarchy.read_effective_cpuset(innermost)),
            parent=Cpuset(*self.hierarchy.read_effective_cpuset(group.parent)),
            quota_us=self.hierarchy.observe(innermost, Settings(quota_us=NO_LIMIT)).quota_us,
            spec=spec,
            loaded=self._read_loaded(group),
            is_scope=self.bus is not None and is_runtime_scope(group),
        )

    def _read_loaded(self, group: PurePosixPath) -> Cpuset:
        """Return the cpuset that systemd applies to a scope in an update. Raises SystemdError."""
        if self.bus is None or not is_runtime_scope(group):
            return Cpuset()
        with self.bus.reuse_connection():
            cpus, mems = (
                int.from_bytes(self.bus.get_unit_property(group.name, "Scope", name), "little")
                for name in ("AllowedCPUs", "AllowedMemoryNodes")
            )
        return Cpuset(CPUSet(cpus), mems)

    def _read_rewrite_time(self, scope: PurePosixPath) -> float:
        """Return the time of the last update of a scope, or of the last daemon-reload, as far as they can be found."""
        seconds = DropIns(Path("/") if self.bus is None else self.bus.root).read_update_time(scope.name)
        if self.bus is not None:
            with suppress(SystemdError):  # an older systemd does not record it
                seconds = max(seconds, self.bus.get_reload_time())
        return seconds

    def _preserve_settings(
        self, group: PurePosixPath, update: Settings, was_resized: Callable[[], bool]
    ) -> AbstractContextManager[None]:
        if self.hierarchy.version == 1:
            return nullcontext()
        (directory,) = self.hierarchy.directories(group)
        return preserve_other_settings(self.files, str(directory), update, was_resized)
