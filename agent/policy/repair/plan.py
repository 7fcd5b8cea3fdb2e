"""The values of a repair: rules, steps, and the plan made of them. docs/concepts/state.md says what each rule does."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from agent.model.cpuset import CPUSet, union
from agent.model.state import Grants, PodProblem, PodRecord, PolicyInForce
from agent.policy.cpumanager.options import STRICT_RESERVATION
from agent.policy.go_text import parse_bool


class RepairRule(StrEnum):
    """Which rule asks for a step."""

    OWNER_KEEPS = "owner-keeps"  # a CPU in the shared pool and with a pod
    ORPHANS_RETURN = "orphans-return"  # a CPU nowhere
    CPUS_ADDED = "cpus-added"
    CPUS_GONE = "cpus-gone"  # out of the shared pool
    CPUS_LOST = "cpus-lost"  # out of a pod's set
    TWO_OWNERS = "two-owners"
    RESERVATION_CHANGED = "reservation-changed"
    RESERVED_HELD = "reserved-held"  # a CPU that is reserved now is with a pod
    ISOLATION_CHANGED = "isolation-changed"  # isolated CPUs leave or join the shared pool
    SHARED_POOL_EMPTY = "shared-pool-empty"
    OPTIONS_CHANGED = "options-changed"
    POLICY_CHANGED = "policy-changed"
    UNKNOWN_POD = "unknown-pod"
    MEMORY_RECOUNTED = "memory-recounted"  # tables that are not the sum of what pods hold
    MEMORY_DRIFT = "memory-drift"  # a node's total differs by less than the tolerance
    MEMORY_CHANGED = "memory-changed"  # by more, or its reservation or hugepages differ; all pods still fit
    MEMORY_SHORT = "memory-short"  # pods hold more than there is
    NUMA_NODE_ADDED = "numa-node-added"
    NUMA_NODE_GONE = "numa-node-gone"
    ADOPTED = "adopted"
    NOT_PROVEN = "not-proven"


@dataclass(frozen=True, slots=True)
class RepairStep:
    """One thing to do."""

    rule: RepairRule
    safe: bool
    text: str  # a sentence that names pods, CPUs, nodes and bytes
    pods: tuple[str, ...] = ()  # UIDs of those concerned
    cpus: CPUSet = field(default_factory=CPUSet)


@dataclass(frozen=True, slots=True)
class RepairPlan:
    """The steps, and the grants before and after those that wait."""

    steps: tuple[RepairStep, ...]
    safe: Grants  # once the safe steps are made; what running pods hold is as it was
    whole: Grants  # once all steps are made
    marks: Mapping[str, PodProblem] = field(default_factory=dict)  # UID -> why the pod is degraded while steps wait
    marks_after: Mapping[str, PodProblem] = field(default_factory=dict)  # the same once all steps are made

    def policy_until_applied(self, change: Change) -> PolicyInForce:
        """The policies that the state remembers while steps wait.

        For whatever waits these are still the policies from before the change, so that it waits after the next start
        too. CPUs that must be confirmed are not known yet. A policy under which pods still hold something is still in
        force.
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
        """The plan once all steps are made: each step that exchanged CPUs says what the pod holds in their place."""
        return replace(self, steps=tuple(map(self._applied, self.steps)))

    def _applied(self, step: RepairStep) -> RepairStep:
        if step.safe or not step.cpus or len(step.pods) != 1:
            return step
        held = self.whole.cpu.held_by(step.pods[0])
        return replace(step, text=f"{step.text.partition(';')[0]}; it holds {f'CPUs {held}' if held else 'none'} now")

    @property
    def waiting(self) -> tuple[RepairStep, ...]:
        """The steps that an operator must confirm: the agent is not ready while there are any."""
        return tuple(step for step in self.steps if not step.safe)


@dataclass(frozen=True, slots=True)
class Holders:
    """The pods that hold something, in the order of their admission, and how people know them."""

    order: tuple[str, ...]
    records: Mapping[str, PodRecord]

    @classmethod
    def of(cls, grants: Grants, records: Mapping[str, PodRecord]) -> Holders:
        """Pods with a record first, in the order of the records; then those that only the grants know."""
        uids = dict.fromkeys(grants.holders)
        known = [uid for uid in records if uid in uids]
        return cls((*known, *(uid for uid in uids if uid not in records)), records)

    def name(self, uid: str) -> str:
        """ "namespace/name", or the UID of a pod without a record."""
        record = self.records.get(uid)
        return record.pod.namespaced_name if record is not None else f"uid {uid}"

    @property
    def unknown(self) -> tuple[str, ...]:
        """The pods without a record."""
        return tuple(uid for uid in self.order if uid not in self.records)


@dataclass(frozen=True, slots=True)
class Change:
    """From which configuration to which."""

    was: PolicyInForce | None  # None for a file that does not say (a kubelet's)
    now: PolicyInForce
    # by how much a NUMA node's memory may differ from boot to boot (kernel image, early allocations)
    tolerance_bytes: int = 64 << 20
    confirm_added: bool = False  # new CPUs wait for an operator instead of joining the shared pool by themselves

    @property
    def was_strict(self) -> bool:
        """Whether strict-cpu-reservation was on when the state was written."""
        try:
            return self.was is not None and parse_bool(self.was.cpu_options.get(STRICT_RESERVATION, "false"))
        except ValueError:
            return False  # no kubelet and no pinfold ever ran with such a value
