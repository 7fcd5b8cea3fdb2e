"""Verifies that the kernel enforces the allocation of each running container.

The check reads the cgroup that actually contains the container's tasks. If the tasks are not found, the allocation
is never reported as `applied`.

Missing tasks make a container `unknown` at first, because it may have just exited, and `not applied` after a full period.
With the backend `none` or in observe-only mode, every result is `unknown`. On a released node, a container with an
exclusive allocation is `not applied`. Readiness ignores the results, so that one unusual pod cannot stop a rollout.

A program that binds its threads to fewer CPUs than it has is detected only in a pod of `pinfold pin`. An affinity that a
container inherits from systemd is detected in any pod. On cgroup v1, the check needs the host's PID namespace.

The containers of crun 1.8 inherit `CPUAffinity=` from the runtime's unit on Linux 6.2 and later. Such a container uses only
those CPUs, if its cpuset has any of them. runc 1.4 resets the affinity.

If the kubelet and the runtime have different cgroup drivers, containers are outside their pod's cgroup. They are reported, but
not pinned. Another program's cpuset partition can take a container's exclusive CPUs, or block a resize or a release. The
container is then `not applied`, and the reason names the partition.
"""

import shlex
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from pinfold.enforcement.rules.intents import Intent, Intents
from pinfold.enforcement.rules.pin_health import PinHealth, WorkloadState
from pinfold.enforcement.rules.task_location import ContainerTaskLocation, TaskLocation
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import CFS_PERIOD_US, NO_LIMIT, Observed, Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.occupancy import CheckedPod
from pinfold.model.pod import Pod
from pinfold.model.state import State, nodes_of
from pinfold.model.text.plurals import format_cpus
from pinfold.policies.cpumanager.static import exclusive_cpus
from pinfold.policies.differences import Reason
from pinfold.policies.pods.host_workloads import is_host_workload, systemd_service_for_pod
from pinfold.policies.pods.pin_commands import format_unpin_command
from pinfold.topology.machine import Machine


class EnforcementStatus(StrEnum):
    """Whether the kernel enforces a container's allocation. The members are ordered from best to worst."""

    APPLIED = "applied"
    UNKNOWN = "unknown"
    NOT_APPLIED = "not applied"


@dataclass(frozen=True, slots=True)
class ContainerVerdict:
    """The result of verifying one container's allocation. Every outcome except `applied` has a reason."""

    outcome: EnforcementStatus
    reason: str = ""
    may_have_exited: bool = False  # the tasks may be missing because the container exited after its last status update
    may_be_changing: bool = False  # see `ContainerTaskLocation`


BACKEND_NONE = "enforcement.backend is none"
SIMULATED = "the machine is simulated"
APPLIED = ContainerVerdict(EnforcementStatus.APPLIED)
UNCHECKED = ContainerVerdict(EnforcementStatus.UNKNOWN, "the container's cgroup has not been checked yet")
_EXITED = ContainerVerdict(EnforcementStatus.UNKNOWN, "the container's tasks were not found; it may have just exited")
_RELEASED = ContainerVerdict(
    EnforcementStatus.NOT_APPLIED,
    "the node is released (unpinned); run `pinfold pause --off` to pin the container again",
)
_RANK = frozendict({outcome: rank for rank, outcome in enumerate(EnforcementStatus)})


@dataclass(frozen=True, slots=True)
class NodeVerification:
    """The verification results of all containers on a node."""

    # by pod UID and container name; running containers only
    by_pod: Mapping[str, Mapping[str, ContainerVerdict]] = frozendict()
    disabled: str = ""  # the reason why cgroup access is disabled; "" if it is enabled
    pins: PinHealth = field(default_factory=PinHealth)
    is_complete: bool = False  # the cgroups could be read, so a pin that is missing from `by_pod` has no process
    checked: Mapping[str, CheckedPod] = frozendict()  # by UID; Guaranteed pods only

    @classmethod
    def from_verdicts(
        cls, verdicts: Mapping[ContainerCgroup, ContainerVerdict], generations: Mapping[str, int]
    ) -> NodeVerification:
        """Group the containers' verification results by pod. If a container has two instances, keep the worse result.

        generations: see `CheckedPod`; by UID.
        """
        by_pod: dict[str, dict[str, ContainerVerdict]] = {}
        ids: dict[str, dict[str, str]] = {uid: {} for uid in generations}
        for key, verdict in verdicts.items():
            own = by_pod.setdefault(key.pod, {})
            if key.container not in own or _RANK[verdict.outcome] > _RANK[own[key.container].outcome]:
                own[key.container] = verdict
                if key.pod in ids:
                    ids[key.pod][key.container] = key.instance
        return cls(by_pod, checked={uid: CheckedPod(generation, ids[uid]) for uid, generation in generations.items()})

    def verdicts_for_pod(self, pod: Pod) -> Mapping[str, ContainerVerdict]:
        """Return the verification results of a pod's running containers, by name.

        If cgroup access is disabled, every container is listed as `unknown`.
        """
        if self.disabled:
            return dict.fromkeys(
                (each.name for each in pod.containers), ContainerVerdict(EnforcementStatus.UNKNOWN, self.disabled)
            )
        return self.by_pod.get(pod.uid, {})

    def count_by_outcome(self, state: State) -> Counter[EnforcementStatus]:
        """Return the number of containers with each enforcement status."""
        return Counter(
            each.outcome for record in state.pods.values() for each in self.verdicts_for_pod(record.pod).values()
        )

    def enforcement_notes(self, pod: Pod, *, paused: bool, released: bool) -> tuple[str, ...]:
        """Return notes for `pinfold explain` about the node's mode, and about the workload of a pin."""
        node = self.not_enforced_reason(paused=paused, released=released)
        notes = [*([f"not enforced: {node}"] if node else []), *self.pins.notes(pod.uid)]
        if self.find_workload_state(pod) is WorkloadState.STOPPED:
            workload = systemd_service_for_pod(pod) or f"container {pod.name}"
            notes.append(
                f"{workload} is stopped, and keeps its allocation; to release that, run `{format_unpin_command(pod)}`"
            )
        return tuple(notes)

    def find_workload_state(self, pod: Pod) -> WorkloadState | None:
        """Return the state of an admitted pin's service or container; None for another pod, or if it is unknown."""
        if not self.is_complete or not is_host_workload(pod.uid):
            return None
        if pod.uid in self.by_pod:
            return WorkloadState.RUNNING
        reading = self.pins.readings.get(pod.uid)
        return WorkloadState.FAILED if reading is not None and reading.failure else WorkloadState.STOPPED

    def not_enforced_reason(self, *, paused: bool, released: bool) -> str:
        """Return why allocations are not enforced on this node, or "" if they are enforced.

        The possible reasons are that cgroup access is disabled, pinning is removed from the node, or the agent is paused.
        """
        if self.disabled == SIMULATED:
            return SIMULATED
        if self.disabled == BACKEND_NONE:
            return f"no pod is pinned: {self.disabled}"
        if self.disabled:
            return describe_observe_only_mode(self.disabled)
        if released:
            return "the node is released: no container is pinned until `pinfold pause --off` reapplies the saved allocations"
        return (
            "the node is paused: new pods get no exclusive CPUs or memory until `pinfold pause --off`" if paused else ""
        )


def describe_observe_only_mode(reason: str) -> str:
    """Return the message of an agent that leaves the pinning to the kubelet's own managers."""
    return f"observe-only mode, no pod is pinned: {reason}"


def verify_container(
    key: ContainerCgroup,
    tasks: ContainerTaskLocation,
    intents: Intents,
    observed: Mapping[CgroupKey, Observed],
    errors: Mapping[CgroupKey, str],
) -> ContainerVerdict:
    """Verify that the kernel enforces one running container's allocation.

    observed: the settings of the cgroups that pinfold manages, as read after the most recent write.
    errors: the error message for each cgroup that could not be read or written.
    """
    wanted = intents.of(key)
    if wanted.settings.cpus is None and intents.exclusive:
        return ContainerVerdict(
            EnforcementStatus.NOT_APPLIED, "the shared pool is empty, so the container keeps its previous CPUs"
        )
    if tasks.problem:
        return ContainerVerdict(EnforcementStatus.NOT_APPLIED, tasks.problem, may_be_changing=tasks.may_be_changing)
    if tasks.is_managed:
        return _verify_managed_cgroup(key, tasks, intents, observed, errors)
    if tasks.place is TaskLocation.UNREADABLE:
        return ContainerVerdict(EnforcementStatus.UNKNOWN, f"the container's cgroup cannot be read: {tasks.error}")
    if not wanted.settings:  # the CPU and memory manager policies are none
        return ContainerVerdict(
            EnforcementStatus.UNKNOWN, "the container has no allocation to enforce, and its cgroup contains no tasks"
        )
    if tasks.place is TaskLocation.SANDBOX:
        return _verify_sandbox(tasks, wanted, intents.of(PodCgroup(key.pod)).own)
    return _verify_unmanaged_cgroup(tasks, wanted, has_pod_cgroup=PodCgroup(key.pod) in observed)


def _verify_managed_cgroup(
    key: ContainerCgroup,
    tasks: ContainerTaskLocation,
    intents: Intents,
    observed: Mapping[CgroupKey, Observed],
    errors: Mapping[CgroupKey, str],
) -> ContainerVerdict:
    wanted, inner, pod = (
        intents.of(key),
        ContainerCgroup(key.pod, key.container, key.instance, inner=True),
        PodCgroup(key.pod),
    )
    leaf = inner if inner in observed or inner in errors else key
    if leaf not in observed:
        return (
            ContainerVerdict(EnforcementStatus.UNKNOWN, f"the container's cgroup cannot be read: {errors[leaf]}")
            if leaf in errors
            else _EXITED
        )
    found = list(_describe_setting_mismatches(wanted, observed[leaf]))
    if leaf is inner and key in observed:
        found += _describe_quota_mismatch("outer cgroup's ", wanted.settings, observed[key])
    if pod in observed:
        found += _describe_quota_mismatch("pod's ", intents.of(pod).settings, observed[pod])
    if found:
        cause = next((f" ({errors[each]})" for each in (leaf, key, pod) if each in errors), "")
        return ContainerVerdict(EnforcementStatus.NOT_APPLIED, f"{'; '.join(found)}{cause}")
    if tasks.seen is not None and (narrower := _describe_child_cgroup_restrictions(observed[leaf], tasks.seen)):
        where = f"the container's tasks are in {tasks.path}, which the workload manages"
        return ContainerVerdict(EnforcementStatus.UNKNOWN, f"{where}; in that cgroup {narrower}")
    return APPLIED


def _describe_child_cgroup_restrictions(container: Observed, child: Observed) -> str:
    """Describe how a child cgroup's settings are narrower than the container cgroup's; "" if they are not."""
    has_quota = child.quota_us not in (None, NO_LIMIT)
    mems = container.mems if child.mems and container.mems else None
    same = Settings(container.effective, mems, container.quota_us if has_quota else None)
    return "; ".join(_describe_setting_mismatches(Intent(same), child))


def describe_unit_restrictions(
    unit: str, slice_settings: Observed, unit_settings: Observed | None, affinity: CPUSet
) -> str:
    """Describe why a systemd unit cannot use all CPUs or memory nodes of its `pinfold pin` slice; "" if it can.

    slice_settings: the settings of the slice's cgroup.
    unit_settings: the settings of the unit's cgroup; None if the unit has no cpuset.
    affinity: the combined CPU affinity of the unit's threads; empty if the threads have exited.
    """
    if unit_settings is not None and (
        narrower := _describe_child_cgroup_restrictions(slice_settings, replace(unit_settings, quota_us=None))
    ):
        settings = "AllowedCPUs= and AllowedMemoryNodes= (for a container, --cpuset-cpus and --cpuset-mems)"
        return f"{unit} has its own cpuset: {narrower}; remove {settings}, then restart it"
    if affinity and affinity != slice_settings.effective:
        remedy = "remove CPUAffinity= from the unit and from system.conf, or disable the program's own affinity setting"
        return (
            f"the threads of {unit} may use CPUs {affinity}, not {slice_settings.effective}; {remedy}, then restart it"
        )
    return ""


def may_inherit_manager_affinity(exclusive: CPUSet, manager: CPUSet, manager_cpuset: CPUSet) -> bool:
    """Return whether systemd's own affinity may include only a part of a container's exclusive CPUs.

    Since Linux 6.2, a process keeps an inherited affinity in a cpuset, unless the two have no CPU in common.

    manager: the affinity of PID 1.
    manager_cpuset: the effective CPUs of its cgroup. Under host isolation, they hide the rest of that affinity.
    """
    if exclusive <= manager_cpuset:
        return bool(exclusive & manager) and not exclusive <= manager
    return len(exclusive) > 1 and bool(manager) and not manager_cpuset <= manager


def verify_inherited_affinity(
    exclusive: CPUSet, affinities: Collection[CPUSet], manager: CPUSet, manager_cpuset: CPUSet
) -> ContainerVerdict:
    """Verify that systemd's own affinity does not keep a container off some of its exclusive CPUs.

    affinities: the distinct affinities of its threads. If they differ, the program has chosen them.
    """
    if len(affinities) != 1:
        return APPLIED
    (cpus,) = affinities
    if cpus == exclusive or not cpus <= exclusive or cpus & manager_cpuset != exclusive & manager:
        return APPLIED
    cause = "because" if exclusive <= manager_cpuset else "probably because"
    return ContainerVerdict(
        EnforcementStatus.NOT_APPLIED,
        f"its tasks may use only {format_cpus(cpus)} of {exclusive}, {cause} they inherit systemd's own affinity; "
        "remove CPUAffinity= from system.conf and systemd.cpu_affinity= from the kernel's command line, or limit them to the "
        "reserved CPUs, then reboot",
    )


def describe_service_outside_slice(
    service: str, path: str, configured_slice: str, expected_slice: str, kill_mode: str
) -> str:
    """Describe a service that runs outside its pod's slice, and how to fix that.

    path: the service's cgroup path; "" if the service's processes have left that cgroup.
    configured_slice: the service's `Slice=` setting.
    expected_slice: the name of the pod's slice.
    kill_mode: the service's `KillMode=` setting. systemd reuses the old cgroup as long as any process is left in it.
    """
    if configured_slice != expected_slice:
        quoted = shlex.quote(service)
        remedy = f"see `systemctl cat {quoted}`, remove any other Slice=, and run `pinfold pin {quoted}`"
        return f"{service} has Slice={configured_slice}, not {expected_slice}; {remedy}"
    if not path:
        return (
            f"the main process of {service} has left the unit's cgroup; "
            "remove PAMName= or any other setting that moves the process"
        )
    leftovers = (
        ""
        if kill_mode in ("control-group", "mixed")
        else f"; with KillMode={kill_mode}, its other processes must exit too"
    )
    return f"{service} still runs in /{path}; run `systemctl restart {shlex.quote(service)}`{leftovers}"


def _verify_sandbox(tasks: ContainerTaskLocation, desired: Intent, pod_cpus: CPUSet) -> ContainerVerdict:
    """Compare a sandbox with the allocation of one of its containers. The result is never `applied`.

    The tasks may be only the pause container's, and the host cannot see where a container runs inside a sandbox.

    pod_cpus: the exclusive CPUs of the whole pod. Its containers share the sandbox, which therefore has all of them.
    """
    where = f"the container has no cgroup with tasks, as with gVisor or Kata; its pod's tasks are in {tasks.path}"
    if tasks.seen is None:
        return ContainerVerdict(EnforcementStatus.UNKNOWN, where)
    cpus = desired.settings.cpus
    if cpus is not None and cpus <= tasks.seen.effective <= pod_cpus:
        cpus = tasks.seen.effective
    sets = Intent(Settings(cpus, desired.settings.mems), desired.own)
    if found := list(_describe_setting_mismatches(sets, tasks.seen)):
        return ContainerVerdict(EnforcementStatus.NOT_APPLIED, f"{where}: {'; '.join(found)}", may_have_exited=True)
    return ContainerVerdict(EnforcementStatus.UNKNOWN, f"{where}, on {format_cpus(tasks.seen.effective)}")


def _verify_unmanaged_cgroup(
    tasks: ContainerTaskLocation, desired: Intent, *, has_pod_cgroup: bool
) -> ContainerVerdict:
    match tasks.place:
        case TaskLocation.ELSEWHERE:
            found = (
                list(_describe_setting_mismatches(desired, tasks.seen))
                if tasks.seen is not None
                else ["that cgroup has no cpuset"]
            )
            remedy = (
                "configure the kubelet and the runtime with the same cgroup driver"
                if has_pod_cgroup
                else "check that enforcement.kubeletCgroupRoot matches the kubelet's cgroupRoot, and that "
                "cgroupsPerQOS is enabled"
            )
            where = f"the container's tasks are in {tasks.path}, which pinfold does not manage"
            return (
                ContainerVerdict(EnforcementStatus.NOT_APPLIED, f"{where}: {'; '.join(found)}; {remedy}")
                if found
                else APPLIED
            )
        case _ if has_pod_cgroup:
            reason = (
                "the container is reported as running, but its pod's cgroup has none of its tasks, so its CPUs cannot "
                "be verified; with Kata, set sandbox_cgroup_only = true to keep the sandbox in that cgroup; otherwise, "
                "check that the agent sees the host's processes"
            )
            return ContainerVerdict(EnforcementStatus.NOT_APPLIED, reason, may_have_exited=True)
        case _:
            remedy = "check that enforcement.cgroupRoot is the host's cgroup mount, and that the agent sees the host's processes"
            reason = f"the container is reported as running, but its pod's cgroup was not found; {remedy}"
            return ContainerVerdict(EnforcementStatus.NOT_APPLIED, reason, may_have_exited=True)


def _describe_setting_mismatches(desired: Intent, observed: Observed) -> Iterator[str]:
    """Describe each cgroup setting whose effective value differs from the desired one.

    CPUs lost to another cgroup's cpuset partition count as a mismatch only if they are this cgroup's exclusive CPUs.
    """
    cpus, mems = desired.settings.cpus, desired.settings.mems
    if (
        cpus is not None
        and observed.effective != cpus
        and observed.effective != cpus - (observed.withheld - desired.own)
    ):
        taken = cpus & observed.withheld
        partition = f", and another program's cpuset partition owns CPUs {taken}" if taken else ""
        yield f"the CPUs are {observed.effective}, not {cpus}{partition}"
    effective_mems = observed.mems if observed.effective_mems is None else observed.effective_mems
    if mems is not None and effective_mems != mems:
        yield f"the memory nodes are {CPUSet(effective_mems) or 'inherited'}, not {CPUSet(mems)}"
    yield from _describe_quota_mismatch("", desired.settings, observed)


def _describe_quota_mismatch(owner_prefix: str, desired: Settings, observed: Observed) -> Iterator[str]:
    quota = (
        NO_LIMIT if observed.quota_us is None else observed.quota_us
    )  # without the cpu controller nothing is throttled
    if desired.quota_us not in (None, quota):
        yield f"the {owner_prefix}CFS quota is {_format_quota(quota)}, not {_format_quota(desired.quota_us)}"


def _format_quota(quota_us: int | None) -> str:
    return "unlimited" if quota_us in (None, NO_LIMIT) else f"{(quota_us or 0) * 1000 // CFS_PERIOD_US}m"


def mark_lost_allocations(
    verdicts: Mapping[ContainerCgroup, ContainerVerdict], state: State, machine: Machine
) -> Mapping[ContainerCgroup, ContainerVerdict]:
    """Mark a container as `not applied` if it lacks some of its allocated CPUs or memory nodes.

    verdicts: each container's verification result, checked against the settings that are still possible.
    """
    return {
        key: ContainerVerdict(EnforcementStatus.NOT_APPLIED, lost)
        if (lost := _describe_lost_allocation(key, state, machine))
        else verdict
        for key, verdict in verdicts.items()
    }


def _describe_lost_allocation(key: ContainerCgroup, state: State, machine: Machine) -> str:
    cpu, memory, record = state.grants.cpu, state.grants.memory, state.pods[key.pod]
    reason = record.degraded_reason
    remedy = (
        "the agent replaces the allocation as soon as there is room"
        if reason == Reason.HARDWARE_GONE
        else "run `pinfold checkpoint repair --apply`"
    )
    cpus = cpu.entries.get(key.pod, {}).get(key.container) or cpu.pod_entries.get(key.pod, CPUSet())
    if offline := cpus - machine.topology.all:
        return f"allocated {format_cpus(offline)} {'is' if len(offline) == 1 else 'are'} offline; {remedy}"
    blocks = memory.entries.get(key.pod, {}).get(key.container) or memory.pod_entries.get(key.pod, ())
    if gone := nodes_of(blocks) & ~machine.numa_mask:
        return f"the allocated memory is on NUMA nodes {CPUSet(gone)}, which no longer exist; {remedy}"
    if reason != Reason.CPUS_MISSING:
        return ""
    requested = sum(exclusive_cpus(each) for each in record.pod.containers if each.name == key.container)
    if len(cpus) >= requested and not (requested == 0 and record.pod.resources is not None):
        return ""  # another container of the pod has lost CPUs
    return "exclusive CPUs were lost; the agent replaces them as soon as there is room"


def mark_unenforced_on_released_node(
    verdicts: Mapping[ContainerCgroup, ContainerVerdict], pinned_settings: Intents
) -> Mapping[ContainerCgroup, ContainerVerdict]:
    """Mark the containers' allocations as not enforced on a released node (one from which all pinning was removed).

    verdicts: each container's verification result, checked against the unpinned settings. A result is changed only if
        it is `applied` and the container has exclusive CPUs or pinned memory.
    pinned_settings: the cgroup settings that would apply with pinning enabled.
    """

    def has_allocation(key: ContainerCgroup) -> bool:
        return bool(pinned_settings.of(key).own or pinned_settings.of(key).settings.mems)

    return {key: _RELEASED if each is APPLIED and has_allocation(key) else each for key, each in verdicts.items()}


def apply_grace_period(
    verdicts: Mapping[ContainerCgroup, ContainerVerdict],
    missing_since: Mapping[ContainerCgroup, float],
    now: float,
    grace_seconds: float,
    stale_pod_uids: Collection[str] = (),
) -> tuple[Mapping[ContainerCgroup, ContainerVerdict], Mapping[ContainerCgroup, float]]:
    """Report containers without tasks as `unknown` during a grace period, in case they have just exited.

    Returns the updated verification results, and the value to pass as `missing_since` in the next call.

    missing_since: the time at which each container's tasks were first found missing.
    stale_pod_uids: the pods whose source is unreachable. Their status may be stale, so their grace period is extended.
    """
    since = {
        key: now if key.pod in stale_pod_uids else missing_since.get(key, now)
        for key, each in verdicts.items()
        if each.may_have_exited
    }
    return {**verdicts, **{key: _EXITED for key, at in since.items() if now - at < grace_seconds}}, since


def format_container_reasons(verdicts: Mapping[str, ContainerVerdict], outcome: EnforcementStatus) -> str:
    """Name each container that has this outcome, with its reason; "" if there is none."""
    return "; ".join(f"container {name}: {each.reason}" for name, each in verdicts.items() if each.outcome is outcome)
