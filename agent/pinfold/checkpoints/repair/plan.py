"""The data types of a repair: rules, steps and the plan."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from pinfold.checkpoints.repair.tolerance import DEFAULT_TOLERANCE_MIB
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.state import Grants, PodProblem, PodRecord, PolicyInForce
from pinfold.model.versions import STRICT_RESERVATION
from pinfold.policies.go_text import parse_bool

DEFAULT_TOLERANCE_BYTES = DEFAULT_TOLERANCE_MIB << 20


class RepairRule(StrEnum):
    """The rule that produced a repair step. The values are part of `checkpoint repair -o json`.

    These steps are automatic:
    * `owner-keeps`, `orphans-return`: a CPU that is both allocated and shared stays with its pod, and one that is neither joins
      the shared pool.
    * `cpus-added`, `cpus-gone`, `reservation-changed`, `isolation-changed`: free CPUs change pools. With
      `state.confirmNewCPUs`, new CPUs are not used until an administrator applies the repair.
    * `options-changed`, and `policy-changed` when a static policy is enabled: the change applies only to new pods.
    * `memory-drift`, `memory-changed`, `memory-recounted`, `numa-node-added`: the memory tables are recomputed, and the
      allocations stay. Drift is a change within `state.memoryTolerance`. The agent checks the hugepage pools every
      `enforcement.periodSeconds`.
    * `unknown-pod`: an allocation without a record, as after an import, is kept while a source lists the pod or the pod has
      processes.
    * `adopted`, `not-proven`: a running pod that the state lacks keeps its CPUs, or is admitted like a new one.

    These steps wait for an administrator, unless a reboot has removed the hardware (`record_reboot`):
    * `cpus-lost`, `reserved-held`: the pod gets a replacement for each CPU that is offline or now reserved.
    * `two-owners`: the pod that was admitted later gets a replacement. Until then, PodResources lists the CPU for neither pod.
    * `shared-pool-empty`: no exclusive CPUs are allocated until a pod terminates.
    * `policy-changed` when a static policy is disabled: the pods are unpinned. Until then they keep their allocations, even if
      the policy is enabled again.
    * `memory-short`: the allocations of the pods admitted last are reduced, and then grow back as far as the policy allows.
    * `numa-node-gone`: pods keep their remaining NUMA nodes. The step is automatic if no pod had memory there.
    * `unit-gone`: a pin whose unit is deleted or masked gives up the CPUs that the repair needs.
    * `reallocated`: a degraded pod is aligned or completed, in place if there is room, and otherwise on other NUMA nodes.

    `no-room` and `resize-waits` only explain why a degraded pod stays as it is.
    """

    OWNER_KEEPS = "owner-keeps"  # a CPU is both in the shared pool and allocated to a pod
    ORPHANS_RETURN = "orphans-return"  # a CPU is neither in the shared pool nor allocated
    CPUS_ADDED = "cpus-added"
    CPUS_GONE = "cpus-gone"  # CPUs of the shared pool are offline
    CPUS_LOST = "cpus-lost"  # CPUs of a pod are offline
    TWO_OWNERS = "two-owners"
    RESERVATION_CHANGED = "reservation-changed"
    RESERVED_HELD = "reserved-held"  # a newly reserved CPU is allocated to a pod
    ISOLATION_CHANGED = "isolation-changed"  # isolated CPUs leave or join the shared pool
    SHARED_POOL_EMPTY = "shared-pool-empty"
    OPTIONS_CHANGED = "options-changed"
    POLICY_CHANGED = "policy-changed"
    UNIT_GONE = "unit-gone"  # a pin whose unit is deleted or masked has CPUs that another pod needs
    UNKNOWN_POD = "unknown-pod"
    MEMORY_RECOUNTED = "memory-recounted"  # the memory tables do not match the pods' blocks
    MEMORY_DRIFT = "memory-drift"  # a node's total differs by less than the tolerance
    MEMORY_CHANGED = "memory-changed"  # the total, reservation or hugepages changed, but all pods still fit
    MEMORY_SHORT = "memory-short"  # more memory is allocated than exists
    NUMA_NODE_ADDED = "numa-node-added"
    NUMA_NODE_GONE = "numa-node-gone"
    REALLOCATED = "reallocated"  # a pod that is misaligned or incomplete gets a better allocation
    NO_ROOM = "no-room"  # such a pod stays as it is; this step changes nothing
    RESIZE_WAITS = "resize-waits"  # a resize waits for room on its pod's NUMA nodes; this step changes nothing either
    ADOPTED = "adopted"
    NOT_PROVEN = "not-proven"


@dataclass(frozen=True, slots=True)
class RepairStep:
    """One step of a state repair. It is applied automatically if `safe` is true, and otherwise needs confirmation."""

    rule: RepairRule
    safe: bool
    text: str  # a sentence that names pods, CPUs, nodes and bytes
    pods: tuple[str, ...] = ()  # UIDs of the affected pods
    cpus: CPUSet = field(default_factory=CPUSet)
    applied_text: str = ""  # replaces `text` once the step is applied


@dataclass(frozen=True, slots=True)
class RepairPlan:
    """The steps of a state repair, and the resulting allocations: after only the automatic steps, and after all steps."""

    steps: tuple[RepairStep, ...]
    safe: Grants  # the allocations after the safe steps; those of running pods are unchanged
    whole: Grants  # the allocations after all steps
    marks: Mapping[str, PodProblem] = frozendict()  # UID -> degraded reason while steps are pending
    marks_after: Mapping[str, PodProblem] = frozendict()  # UID -> degraded reason after all steps
    records: Mapping[str, PodRecord] = frozendict()  # the pods' records that belong to `safe`
    records_after: Mapping[str, PodRecord] = frozendict()  # those that belong to `whole`

    def policy_until_applied(self, change: Change) -> PolicyInForce:
        """Return the policy settings to save in the state while repair steps await confirmation.

        The old settings are kept for those steps, so that the agent detects the same steps again after a restart.
        A policy that was changed to none stays recorded while pods still have allocations from it.
        New CPUs are omitted until they are confirmed.
        """
        was, now = change.was, change.now
        unconfirmed = union(step.cpus for step in self.waiting if step.rule is RepairRule.CPUS_ADDED)
        now = replace(now, online=now.online - unconfirmed)
        if was is None or not any(step.rule is RepairRule.POLICY_CHANGED for step in self.waiting):
            return now
        if now.cpu_policy == "none" and (self.safe.cpu.entries or self.safe.cpu.pod_entries):
            now = replace(now, cpu_policy=was.cpu_policy, cpu_options=was.cpu_options, reserved_cpus=was.reserved_cpus)
        if now.memory_policy == "None" and (self.safe.memory.entries or self.safe.memory.pod_entries):
            now = replace(now, memory_policy=was.memory_policy, reserved_memory=was.reserved_memory)
        return now

    def applied(self) -> RepairPlan:
        """Return a copy of the plan for display after the repair, in which the step messages show each pod's new CPUs."""
        return replace(self, steps=tuple(replace(step, text=step.applied_text or step.text) for step in self.steps))

    @property
    def waiting(self) -> tuple[RepairStep, ...]:
        """The steps that an administrator must confirm. The agent is not ready while `plan_safe_steps` finds any."""
        return tuple(step for step in self.steps if not step.safe)


@dataclass(frozen=True, slots=True)
class Holders:
    """The pods that have an allocation, in admission order, with their display names."""

    order: tuple[str, ...]
    records: Mapping[str, PodRecord]

    @classmethod
    def of(cls, grants: Grants, records: Mapping[str, PodRecord]) -> Holders:
        """Collect the pods that have an allocation: first those with a pod record, in admission order, then the rest."""
        uids = dict.fromkeys(grants.holders)
        known = [uid for uid in records if uid in uids]
        return cls((*known, *(uid for uid in uids if uid not in records)), records)

    def name(self, uid: str) -> str:
        """Return a pod's "namespace/name", or its UID if it has no record."""
        record = self.records.get(uid)
        return record.pod.namespaced_name if record is not None else f"uid {uid}"

    @property
    def unknown(self) -> tuple[str, ...]:
        """The UIDs of the pods that have an allocation but no record."""
        return tuple(uid for uid in self.order if uid not in self.records)


@dataclass(frozen=True, slots=True)
class Change:
    """A policy configuration change (previous and current settings), with the options that control the resulting repair."""

    was: PolicyInForce | None  # None if the file does not record it, as in a kubelet checkpoint
    now: PolicyInForce
    # by how much a NUMA node's memory may differ from boot to boot (kernel image, early allocations)
    tolerance_bytes: int = DEFAULT_TOLERANCE_BYTES
    confirm_added: bool = False  # new CPUs need confirmation instead of joining the shared pool automatically

    @property
    def was_strict(self) -> bool:
        """Whether strict-cpu-reservation was on when the state was written."""
        try:
            return self.was is not None and parse_bool(self.was.cpu_options.get(STRICT_RESERVATION, "false"))
        except ValueError:
            return False  # neither the kubelet nor pinfold starts with an invalid option value
