"""Names the state of a pod on the node that does not simply run with its allocation, for `pinfold explain POD`.

A waiting pod is shown as `unplaced` after a restart of the agent, until the kubelet tries to start it again. It is also shown as
`unplaced` if `explain` gets its manifest instead of its name.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from pinfold.explain.rules.derivation import asked_amounts
from pinfold.explain.rules.findings import FindingKind, Findings
from pinfold.model.state import Grants, PodRecord, ResizeState
from pinfold.model.text.verdicts import strip_verdict
from pinfold.policies.managers import Managers
from pinfold.policies.marks import SIZE_REASONS
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.peak import sum_blocks

WAITING, UNPLACED, RESIZE, DEGRADED = "waiting", "unplaced", "resize", "degraded"


@dataclass(frozen=True, slots=True)
class Condition:
    """One way in which a pod does not have what it asks for."""

    kind: str  # WAITING, UNPLACED, RESIZE or DEGRADED
    detail: str = ""  # the state of the resize, or the reason of the degraded mark
    note: str = ""  # why, as one of the explanation's notes

    @property
    def name(self) -> str:
        """The condition in words, such as "resize deferred"."""
        return f"{self.kind} {self.detail}" if self.kind == RESIZE else self.kind


@dataclass(frozen=True, slots=True)
class PodState:
    """A pod's conditions, most important first. There are none for a pod that is well, or is not on the node."""

    conditions: tuple[Condition, ...] = ()
    record: PodRecord | None = None
    # by resource, if they differ: the exclusive CPUs or pinned bytes that the pod has, and those that it requests
    sizes: Mapping[str, tuple[int, int]] = frozendict()

    @property
    def is_waiting(self) -> bool:
        """Whether the pod's containers are kept from starting."""
        return any(each.kind == WAITING for each in self.conditions)


def find_pod_state(managers: Managers, grants: Grants, record: PodRecord, findings: Findings) -> PodState:
    """Return the state of an admitted pod."""
    conditions = []
    if FindingKind.UNPLACED in findings:
        conditions.append(Condition(WAITING if FindingKind.WAITING in findings else UNPLACED))
    resize = record.resize
    if resize.state is not ResizeState.NONE:
        why = f": {strip_verdict(findings[FindingKind.RESIZE].message)}" if FindingKind.RESIZE in findings else ""
        conditions.append(Condition(RESIZE, str(resize.state), f"resize {resize.state}{why}"))
    if mark := findings.get(FindingKind.DEGRADED):
        conditions.append(Condition(DEGRADED, mark.reason, f"degraded ({mark.reason}): {mark.message}"))
    has_other_size = resize.desired is not None or record.degraded_reason in SIZE_REASONS
    return PodState(tuple(conditions), record, _compare_sizes(managers, grants, record) if has_other_size else {})


def _compare_sizes(managers: Managers, grants: Grants, record: PodRecord) -> dict[str, tuple[int, int]]:
    uid = record.pod.uid
    held = Counter(cpu=len(grants.cpu.held_by(uid))) + sum_blocks(charged_blocks(grants.memory, uid))
    wanted = asked_amounts(managers, record.resize.desired or record.pod)
    return {resource: (held[resource], amount) for resource, amount in wanted.items() if held[resource] != amount}
