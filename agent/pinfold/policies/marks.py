"""Derives a pod's `degraded` mark from the differences of its allocation, and the agent's next steps from that mark.

`with_mark` is the only function that sets or clears the mark.

| reason | the agent |
| --- | --- |
| HardwareGone | allocates the pod again as soon as there is room |
| ResizeDoesNotFit, CPUsMissing, MemoryShortened | reserves what the pod lacks, and adds it when it is free |
| PinsKept | retries the resize, but reserves nothing |
| any other | waits for `pinfold checkpoint repair --apply` |
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import ContainerKind
from pinfold.model.state import Affinity, FirstGrant, Grants, Obligation, PodPhase, PodProblem, PodRecord
from pinfold.policies.differences import (
    RESIZE_REASONS,
    SHORTAGE_REASONS,
    Difference,
    Reason,
    find_differences,
    find_obligations,
    follow_affinities,
)
from pinfold.policies.grants import holds
from pinfold.policies.managers import Managers
from pinfold.policies.pods.cpu_preferences import grant_preferences
from pinfold.policies.topologymanager.hints import Hint

RESIZE_PREFIX = "the kubelet resized the pod, but its allocation does not match the new size: "
SIZE_REASONS = (*RESIZE_REASONS, *SHORTAGE_REASONS)
_COMPLETION = "the pod gets the rest when there is room; see also `pinfold checkpoint repair --plan`"
_REMEDIES = frozendict(
    {
        Reason.HARDWARE_GONE: "the agent replaces the allocation as soon as there is room",
        Reason.CPUS_MISSING: _COMPLETION,
        Reason.MEMORY_SHORTENED: _COMPLETION,
        Reason.MISALIGNED: "`pinfold checkpoint repair --apply` aligns it once there is room",
    }
)


def with_mark(
    managers: Managers,
    grants: Grants,
    record: PodRecord,
    losses: Sequence[Difference] = (),
    obstacle: Difference | None = None,
) -> PodRecord:
    """Return the record with the mark, obligations and affinities that follow from the allocation; the same object if equal.

    losses: see `find_differences`.
    obstacle: why the attempt to give the pod its size has just failed, with one of RESIZE_REASONS; None without an attempt.
    """
    if not (record.obligations or record.degraded or holds(grants, record.pod.uid)):
        return record
    differences = find_differences(managers, grants, record, losses)
    reasons = {difference.reason for difference in differences}
    obligations = find_obligations(managers, grants, record) - {Obligation.ALIGNMENT}
    if Reason.MISALIGNED in reasons:
        obligations |= {Obligation.ALIGNMENT}
    if Reason.RESIZE_SHORT not in reasons:
        obligations -= {Obligation.RESIZE}
    if not reasons.intersection(SIZE_REASONS) and not grants.cpu.held_by(record.pod.uid):
        obligations -= {Obligation.EXCLUSIVE_CPUS}  # only a resize, and no new policy, takes it out of the shared pool
    if reasons.issubset(SIZE_REASONS):
        obligations -= {Obligation.REALLOCATION}
    after = replace(record, obligations=obligations)
    after = replace(after, degraded=_derive_mark(after, differences, obstacle))
    if Reason.MISALIGNED not in reasons:
        after = replace(after, affinities=follow_affinities(managers, grants, record))
    return record if after == record else after


def _derive_mark(
    record: PodRecord, differences: Sequence[Difference], obstacle: Difference | None
) -> PodProblem | None:
    if not differences:
        return None
    reasons = {difference.reason for difference in differences}
    reason = next(reason for reason in Reason if reason in reasons)
    is_only_size = reasons.issubset(SIZE_REASONS)
    texts = [difference.text for difference in differences]
    if Obligation.REALLOCATION in record.obligations:
        reason = Reason.HARDWARE_GONE
    elif reason is Reason.RESIZE_SHORT:
        if obstacle is None and is_only_size and record.degraded_reason in RESIZE_REASONS:
            return record.degraded  # it has the result of the last attempt
        if obstacle is not None:
            reason = obstacle.reason
            texts = [obstacle.text, *(each.text for each in differences if each.reason is not Reason.RESIZE_SHORT)]
        elif record.degraded_reason == Reason.PINS_KEPT:
            reason = Reason.PINS_KEPT
        texts[0] = RESIZE_PREFIX + texts[0]
    if reason in _REMEDIES:
        texts.append(_REMEDIES[reason])
    return PodProblem(str(reason), "; ".join(texts))


def with_new_allocation(
    managers: Managers, grants: Grants, record: PodRecord, affinities: Mapping[str, Affinity]
) -> PodRecord:
    """Return the record of a pod whose CPUs and memory were just chosen as for a new pod. All current rules apply to it."""
    obligations = set()
    if managers.cpu is not None and holds(grants, record.pod.uid):
        obligations.add(Obligation.EXCLUSIVE_CPUS)
        if managers.cpu.options.full_pcpus_only:
            obligations.add(Obligation.WHOLE_CORES)
    first = FirstGrant.of(grants, record.pod.uid)
    if record.was_resized and not grants.cpu.held_by(record.pod.uid):
        # pinfold has enforced its quotas so far, and may have written an outdated one in this resize
        lasting = (each.name for each in record.pod.containers if each.kind is not ContainerKind.INIT)
        first = replace(first, cpus=dict.fromkeys(lasting, CPUSet()))
    return replace(
        grant_preferences(record, grants),
        first=first,
        affinities=affinities,
        obligations=frozenset(obligations),
    )


def to_affinities(hints: Mapping[str, Hint]) -> dict[str, Affinity]:
    """Return the containers' merged topology hints in the form that a record stores."""
    return {name: Affinity(hint.affinity, hint.preferred) for name, hint in hints.items()}


def has_wrong_size(record: PodRecord) -> bool:
    """Return whether the agent tries to resize the pod's allocation whenever resources are released."""
    return record.degraded_reason in SIZE_REASONS or Obligation.RESIZE in record.obligations


def awaits_replacement(record: PodRecord) -> bool:
    """Return whether the pod has lost CPUs or memory that the agent replaces as soon as there is room."""
    is_lost = record.degraded_reason in (Reason.HARDWARE_GONE, *SHORTAGE_REASONS)
    return is_lost and record.phase is not PodPhase.TERMINATING
