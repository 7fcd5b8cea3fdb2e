"""What is wrong with an admitted pod, or worth a note. Every output selects from these findings, and only formats them.

To add a finding, add a `FindingKind`, and yield it in `_diagnose`. It then appears in `pinfold status`, the status page,
`pinfold doctor`, `pinfold explain` and the node service. Unless it is a note, the pod's annotation has it too. With an `event`,
a Kubernetes pod also gets an Event. A fact that the state lacks belongs in `PodFacts`, which daemon/node_status.py fills in.
Give an error or a warning a row in the table of marks in docs/guides/troubleshooting.md.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum

from pinfold.enforcement.rules.verification import EnforcementStatus, NodeVerification, format_container_reasons
from pinfold.explain.rules.memory_groups import describe_running_split
from pinfold.explain.rules.sharing_reasons import (
    SharedPoolCause,
    SharingReason,
    describe_unpinned_memory,
    find_unexpected_sharing,
)
from pinfold.model.devices import NO_DEVICES, NodeDevices
from pinfold.model.state import Grants, PodPhase, PodProblem, PodRecord, ResizeState, State
from pinfold.policies.accepted_cpus import describe_unmet
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.allocation.container_resources import find_allocated_limit_excess
from pinfold.policies.cpumanager.isolated import describe_missing_load_balancing
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.widened import add_mark
from pinfold.policies.pods.cpu_limits import describe_lowered_limits
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.resize_reservations import describe_blocking_pods, waiting_target
from pinfold.reconcile.devices.assigned import DEVICES_ELSEWHERE, is_awaiting
from pinfold.reconcile.late_starts import describe_unpinned_start
from pinfold.reconcile.preview import hint_for_infeasible_resize


class Severity(StrEnum):
    """How much a finding matters. A pod with an error or a warning counts as marked."""

    ERROR = "error"
    WARNING = "warning"
    NOTE = "note"


class FindingKind(Enum):
    """Each kind has a key for programs, a label for people and a severity. The most important kind comes first."""

    NOT_APPLIED = "notApplied", "not applied", Severity.ERROR
    WAITING = "waiting", "waiting", Severity.WARNING
    UNPLACED = "unplaced", "unplaced", Severity.WARNING
    DEGRADED = "degraded", "degraded", Severity.WARNING
    MISALIGNED = "misaligned", "misaligned", Severity.WARNING
    STARTED_UNPINNED = "startedUnpinned", "started unpinned", Severity.WARNING
    UNBALANCED = "unbalanced", "not load-balanced", Severity.WARNING
    SUSPENDED = "suspended", "not pinned", Severity.WARNING
    NOT_PINNED = "notPinned", "not pinned", Severity.WARNING
    UNVERIFIED = "unverified", "unverified", Severity.WARNING
    CAN_EXCEED_LIMIT = "canExceedLimit", "can exceed limit", Severity.WARNING
    MEMORY_NOT_PINNED = "memoryNotPinned", "memory not pinned", Severity.WARNING
    UNMET_PREFERENCES = "unmetPreferences", "preferences not met", Severity.WARNING
    RESIZE = "resize", "resize", Severity.NOTE
    SPLIT = "splitInMemoryGroup", "split in a memory group", Severity.NOTE
    LOWERED_QUOTAS = "loweredQuotas", "CPU quotas lowered to share the pod's limit", Severity.NOTE
    WHY_SHARED = "whyShared", "shared", Severity.NOTE

    def __init__(self, key: str, label: str, severity: Severity) -> None:
        self.key = key
        self.label = label
        self.severity = severity


@dataclass(frozen=True, slots=True)
class Finding:
    """One finding about a pod."""

    kind: FindingKind
    message: str
    remedy: str = ""  # "" if none is known, or if a saved message already has it
    reason: str = ""  # the cause in one word, if the kind has several
    event: str = ""  # the reason of the Event that announces it; "" for none

    def __str__(self) -> str:
        return f"{self.message}; {self.remedy}" if self.remedy else self.message


type Findings = Mapping[FindingKind, Finding]


@dataclass(frozen=True, slots=True, kw_only=True)
class PodFacts:
    """What a running agent knows about its pods beyond the state, by UID. Add a new field to `list_inputs` too.

    The outputs rebuild each pod whose entry is a new object, so keep an entry that has not changed (`reuse_equal_values`).
    """

    verification: NodeVerification = field(default_factory=NodeVerification)
    misaligned: Mapping[str, PodProblem] = frozendict()  # why the devices are not beside the CPUs
    late_starts: Mapping[str, tuple[str, ...]] = frozendict()  # the containers that started unpinned
    held: Collection[str] = ()  # the unplaced pods whose containers are kept from starting
    widened: Mapping[str, PodProblem] = frozendict()  # see `pinfold.policies.memorymanager.widened`
    limit_sharers: Collection[str] = ()  # the pods whose shared containers get the rest of their CPU limit
    devices: NodeDevices = NO_DEVICES
    suspension: SharingReason | None = None  # why no allocation is in force; see suspension.py

    def list_inputs(self, state: State) -> tuple[Mapping[str, object], ...]:
        """Return all by UID that findings without advice depend on. They also depend on the managers and `suspension`."""
        return (
            state.pods,
            *state.grants.allocation_maps,
            self.verification.by_pod,
            self.misaligned,
            self.late_starts,
            dict.fromkeys(self.held),
            self.widened,
            dict.fromkeys(self.limit_sharers),
        )


NO_FACTS = PodFacts()


@dataclass(frozen=True, slots=True)
class Advice:
    """What it takes to compare a pod with its neighbors. That runs trial admissions, so only a query does it."""

    state: State
    node: AdmissionNode | None  # on which the advice for a pin is tried
    resize_hints: Mapping[str, str] = frozendict()  # what would end each waiting resize, by UID


def list_findings(
    managers: Managers, grants: Grants, record: PodRecord, facts: PodFacts, advice: Advice | None = None
) -> Findings:
    """Return a pod's findings, in the order of their kinds. Advice adds to them, but takes nothing away."""
    record = add_mark(record, facts.widened.get(record.pod.uid))
    found = {each.kind: each for each in _diagnose(managers, grants, record, facts, advice) if each.message}
    return {kind: found[kind] for kind in FindingKind if kind in found} if len(found) > 1 else found


def _diagnose(
    managers: Managers, grants: Grants, record: PodRecord, facts: PodFacts, advice: Advice | None
) -> Iterator[Finding]:
    """A finding without a message does not apply."""
    pod, uid = record.pod, record.pod.uid
    verdicts = facts.verification.by_pod.get(uid, {})
    if any(verdict.reason for verdict in verdicts.values()):
        yield Finding(FindingKind.NOT_APPLIED, format_container_reasons(verdicts, EnforcementStatus.NOT_APPLIED))
        yield Finding(FindingKind.UNVERIFIED, format_container_reasons(verdicts, EnforcementStatus.UNKNOWN))
    if uid in facts.held:
        yield Finding(FindingKind.WAITING, "its containers start when it has its exclusive CPUs or NUMA memory")
    yield from _diagnose_size(managers, record, advice)
    yield from _diagnose_sharing(managers, grants, record, facts.suspension, None if advice is None else advice.node)
    if mark := facts.misaligned.get(uid):
        # An alignment that is only unknown gets no Event, because it is unknown after every start of the agent.
        event = mark.reason if mark.reason == DEVICES_ELSEWHERE else ""
        yield Finding(FindingKind.MISALIGNED, mark.message, reason=mark.reason, event=event)
    if containers := facts.late_starts.get(uid):  # daemon/gate/late_starts.py writes an Event for each such start
        yield _split_remedy(FindingKind.STARTED_UNPINNED, describe_unpinned_start(containers, pod))
    if unbalanced := describe_missing_load_balancing(managers.cpu, grants.cpu, pod):
        yield Finding(FindingKind.UNBALANCED, unbalanced)
    if (excess := find_allocated_limit_excess(managers, grants, pod)) and excess.is_lasting:
        yield Finding(FindingKind.CAN_EXCEED_LIMIT, excess.message, excess.advice)
    if unmet := describe_unmet(managers, grants, pod):
        yield _split_remedy(FindingKind.UNMET_PREFERENCES, unmet)
    if uid in facts.limit_sharers:
        yield Finding(FindingKind.LOWERED_QUOTAS, describe_lowered_limits(pod, grants.cpu.entries[uid]))
    if advice is not None and (split := describe_running_split(managers, advice.state, record, facts.devices)):
        yield Finding(FindingKind.SPLIT, split)


def _diagnose_size(managers: Managers, record: PodRecord, advice: Advice | None) -> Iterator[Finding]:
    """Find what the pod lacks of the size that it was granted, and why it is not granted its new size."""
    resize = record.resize
    if resize.state is ResizeState.NONE and not (record.unplaced or record.degraded):
        return
    blocking, hint = "", ""
    if advice is not None:
        blocking = describe_blocking_pods(managers, advice.state, record)
        hint = advice.resize_hints.get(record.pod.uid, "")
    is_short = waiting_target(record) is record.pod  # and not deferred
    # pinfold decides the resize of a manifest pod. For a kubelet's pod, it can only follow.
    grant_hint, resize_hint = (hint, "") if admitted_by_kubelet(record.source) else ("", hint)
    if mark := record.unplaced:
        event = "" if is_awaiting(mark) else "Unplaced"
        yield Finding(FindingKind.UNPLACED, mark.message, grant_hint, mark.reason, event)
    if mark := record.degraded:
        message = mark.message + (blocking if is_short else "")
        yield Finding(FindingKind.DEGRADED, message, grant_hint, mark.reason, event=mark.reason)
    message = (resize.message or resize.error) + ("" if is_short else blocking)
    yield Finding(FindingKind.RESIZE, message, resize_hint or hint_for_infeasible_resize(resize), resize.reason)


def _diagnose_sharing(
    managers: Managers, grants: Grants, record: PodRecord, suspension: SharingReason | None, node: AdmissionNode | None
) -> Iterator[Finding]:
    """Find why the pod has no exclusive CPUs or no pinned memory, although it appears to request them."""
    if record.phase is PodPhase.TERMINAL:
        return
    if suspension is None:
        if advice := describe_unpinned_memory(managers, record, grants, node):
            yield _split_remedy(FindingKind.MEMORY_NOT_PINNED, advice)
    elif requests_pinning(managers, record):
        yield Finding(FindingKind.SUSPENDED, suspension.message, suspension.advice)
    if reason := find_unexpected_sharing(managers, grants, record, suspension, node):
        is_older = reason.cause is SharedPoolCause.ADMITTED_EARLIER
        kind = FindingKind.NOT_PINNED if is_older else FindingKind.WHY_SHARED
        yield Finding(kind, reason.message, reason.advice, str(reason.cause))


def requests_pinning(managers: Managers, record: PodRecord) -> bool:
    """Return whether the node's policies give a pod like this one exclusive CPUs or pinned memory."""
    asked = exclusive_requests_in_scope(managers, record.pod)
    wants_cpus = managers.cpu is not None and bool(asked.cpus or asked.pod_cpus)
    return wants_cpus or (managers.memory is not None and bool(asked.memory or asked.pod_memory))


def _split_remedy(kind: FindingKind, sentence: str) -> Finding:
    """Return the finding for a sentence of the form "cause; remedy"."""
    message, _, remedy = sentence.partition("; ")
    return Finding(kind, message, remedy)
