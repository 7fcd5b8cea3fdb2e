"""Selects the Kubernetes Events for the findings that a pod gets or loses. Only kubelet-managed pods get Events."""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from pinfold.explain.rules.findings import NO_FACTS, FindingKind, Findings, PodFacts, list_findings
from pinfold.model.derived import IncrementalCache, find_changed_keys
from pinfold.model.state import PodPhase, PodRecord, State
from pinfold.policies.managers import Managers
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.reconcile.events import PodEvent, unpinned_event, untuned_event

# the reason and the message of the Event that follows when a finding has ended
_RECOVERIES = frozendict(
    {
        FindingKind.UNPLACED: ("Placed", "the pod now has its requested allocation"),
        FindingKind.DEGRADED: ("Restored", "the pod's full CPU and memory allocation is restored"),
        FindingKind.MISALIGNED: ("DevicesNear", "the pod's devices are now on the same NUMA nodes as its CPUs"),
    }
)

type _Reported = dict[FindingKind, set[str]]  # the reasons that were reported since each finding began


class PodEvents:
    """Computes the Events to emit between successive states. Each reason is reported once until the pod recovers.

    Deduplication is needed because a pod's reason can switch back and forth as other pods start and terminate.

    state: the state at agent startup. Its findings are assumed to have been reported by the previous agent process.
    repeat_unplaced: whether to emit Events again for the pods that were already unplaced at startup. The previous
        process may have had Events disabled, or may have failed to send them.
    """

    def __init__(self, managers: Managers, state: State, *, repeat_unplaced: bool = False) -> None:
        self._reported: dict[str, _Reported] = {}
        self._cache: IncrementalCache[str, Findings] = IncrementalCache()
        self._findings: Mapping[str, Findings] = {}
        self._cpu = state.grants.cpu
        self._created: frozenset[str] = frozenset()
        self.update(managers, state)
        if repeat_unplaced:
            self._findings = {}  # so that every pod is due
            for reported in self._reported.values():
                reported.get(FindingKind.UNPLACED, set()).clear()

    def update(
        self, managers: Managers, state: State, facts: PodFacts = NO_FACTS, created: frozenset[str] = frozenset()
    ) -> list[PodEvent]:
        """Return the Events for the changes since the previous call.

        state: the saved one, so that a release does not count as a recovery.
        created: UIDs of pods for which the runtime has begun to create a container.
        """
        state = state.without_deleted_pods()
        if facts.widened:  # daemon/observe/memory.py reports these, because only it knows when a pod is confined again
            facts = replace(facts, widened={})

        def diagnose(uid: str) -> Findings:
            return list_findings(managers, state.grants, state.pods[uid], facts)

        findings = self._cache.update(diagnose, *facts.list_inputs(state), context=managers)
        due = dict.fromkeys((*find_changed_keys(self._findings, findings), *(created - self._created)))
        self._findings, self._created = findings, created
        before, self._cpu = self._cpu, state.grants.cpu
        events: list[PodEvent] = []
        for uid in due:
            reported, record = self._reported.pop(uid, {}), state.pods.get(uid)
            if record is None:
                continue
            if moved := unpinned_event(record, before, self._cpu):
                events.append(moved)
                reported.pop(FindingKind.DEGRADED, None)  # nothing was restored
            if untuned := untuned_event(record, before, self._cpu):
                events.append(untuned)
            if admitted_by_kubelet(record.source):
                events += _report_changes(record, findings[uid], reported, is_created=uid in created)
                self._reported[uid] = reported
        return events


def _report_changes(
    record: PodRecord, findings: Findings, reported: _Reported, *, is_created: bool
) -> Iterator[PodEvent]:
    """Yield an Event for each finding that has ended or has a new reason, and update `reported`."""
    for kind in [each for each in reported if each not in findings]:
        del reported[kind]
        if kind in _RECOVERIES:
            yield PodEvent(record.pod, *_RECOVERIES[kind], warning=False)
    for kind, finding in findings.items():
        may_be_rejected = record.phase is PodPhase.ADMITTED and not is_created and kind not in reported
        if kind is FindingKind.UNPLACED and may_be_rejected:  # by the kubelet
            continue
        if finding.event and finding.reason not in reported.get(kind, ()):
            reported.setdefault(kind, set()).add(finding.reason)
            yield PodEvent(record.pod, finding.event, str(finding), warning=True)
