"""Why each pod waits, as it is true now: the current rejection, advice, and the reclaim that runs for it or why none does.

A reconciliation repeats an admission only if it may succeed, so the amounts in an older rejection can be out of date. They are
brought up to date here, when they are shown, and at most once for each state. Nothing here is saved or decides anything.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial

from agent.model.pod import Pod
from agent.model.state import PodRecord, ResizeState, State
from agent.policy.dry_run.remedies import RemedyFinder
from agent.policy.managers import Managers
from agent.policy.node_fit import NodeCapacity, PodAmounts
from agent.policy.pods.host_workloads import is_host_workload
from agent.policy.reconcile.edits import describe_rejected_edit
from agent.policy.reconcile.observation import INVALID_PREFERENCE, Observation, Refused
from agent.policy.reconcile.preview import LocalWait, WaitPreview
from agent.policy.reconcile.queue_gate import (
    AWAITING_QUEUE,
    OVER_QUEUE,
    ROOM_RESERVED,
    QueueGate,
    ReclaimingGate,
    is_queued,
)
from agent.policy.reconcile.queueing.overtaking import WaitingLines, line_up
from agent.policy.reconcile.queueing.trial import Trial
from agent.policy.reconcile.queueing.victims import VictimFinder, join_names
from agent.policy.reconcile.steps import Reconciliation, place, try_resizes

_NO_RECLAIM = "nothing is evicted for the pod"


@dataclass(frozen=True, eq=False)
class WaitingPods:
    """The waiting pods of one state. Thread-safe: a result may be computed twice, but is then the same.

    seen: the inputs of the last reconciliation, with its `rejected` pods and the current `evictions`.
    """

    managers: Managers
    node: NodeCapacity
    state: State
    seen: Observation
    # by name: a rejection and its current form without advice. It depends only on the node, so it outlives other changes.
    _repeated: dict[str, tuple[Refused, Refused]] = field(default_factory=dict)

    def follow(self, managers: Managers, node: NodeCapacity, state: State, seen: Observation) -> WaitingPods:
        """Return the waiting pods for these inputs: this same object if nothing that it shows has changed."""
        before = self.seen
        is_same_node = managers is self.managers and node is self.node and state is self.state
        if not is_same_node or (seen.paused, seen.hugepages) != (before.paused, before.hugepages):
            return WaitingPods(managers, node, state, seen)
        names = ["rejected", "evictions", "devices", "abandoned", "without_unit", "stop_effects", "silent_sources"]
        names += ["queues", "reclaim"] if seen.rejected else []
        if all(getattr(seen, name) == getattr(before, name) for name in names):
            return self
        return WaitingPods(managers, node, state, seen, self._repeated)

    def update_messages(self, queue_label: str) -> Mapping[str, Refused]:
        """Return the rejections, with the current reason and message for the pods in queues. The hints are not usable."""
        found, run = dict(self.seen.rejected), self._start_run(advises=False)
        for name, rejection in self.seen.rejected.items():
            if is_queued(rejection.pod, queue_label):
                known = self._repeated.get(name)
                if known is None or known[0] != rejection:
                    known = self._repeated[name] = rejection, self._repeat(run, rejection)
                found[name] = known[1]
        return found

    @cached_property
    def advised(self) -> Mapping[str, Refused]:
        """The rejections as they are now. The hint of each says what happens about a reclaim."""
        run = self._start_run(advises=True)
        found = {name: self._repeat(run, rejection) for name, rejection in self.seen.rejected.items()}
        previews = dict(self._preview_all(self.seen, self.state, self._list_claims(self.state)))
        for name, rejection in found.items():
            preview = previews.get(name, WaitPreview())
            if rejection.lacks_unit:
                advice = "the pod claims no room, because its unit is deleted or masked; restore the unit, or unpin it"
                found[name] = replace(rejection, hint=advice)
            elif preview.advice:
                found[name] = replace(rejection, hint=preview.advice)
            elif preview.obstacle and rejection.reason not in (ROOM_RESERVED, AWAITING_QUEUE):
                found[name] = replace(rejection, hint="; ".join(filter(None, (rejection.hint, preview.obstacle))))
        return found

    @cached_property
    def shown_state(self) -> State:
        """The state with the current messages of the unplaced pods and of the resizes that wait."""
        state = self.state
        if not (uids := [uid for uid, record in state.pods.items() if _describe_wait(record) != _NO_WAIT]):
            return state
        pods = dict(state.pods)
        for uid in uids:  # one by one, so that a pod that would fit now changes nothing for the others
            run = replace(self._start_run(advises=True), uids=[uid])
            try_resizes(run, retry=True)
            place(run, retry=True)
            if run.state.grants == state.grants and _describe_wait(run.state.pods[uid]) == _describe_wait(pods[uid]):
                pods[uid] = run.state.pods[uid]
        return replace(state, pods=pods)

    @cached_property
    def resize_hints(self) -> Mapping[str, str]:
        """What would end each waiting resize, by UID."""
        finder = RemedyFinder(self.managers, self.node, self.state, self.seen.devices, is_paused=self.seen.paused)
        return {uid: finder.find(uid).hint for uid in finder.waiting}

    def preview(self, queues: QueueGate | None, reclaim: ReclaimingGate | None, state: State, pod: Pod) -> WaitPreview:
        """Return what would happen about a manifest pod that is not admitted, beside the other waiting pods.

        queues, reclaim: those of `Observation`, as they are now.
        """
        if pod.uid in self.seen.without_unit:
            return WaitPreview(obstacle=f"{_NO_RECLAIM}: its unit is deleted or masked")
        name = pod.namespaced_name
        waiting = {other.namespaced_name: other for other in self._list_claims(state)} | {name: pod}
        seen = replace(self.seen, queues=queues, reclaim=reclaim)
        return dict(self._preview_all(seen, state, list(waiting.values()), only=name)).get(name, WaitPreview())

    def describe(self, name: str) -> LocalWait | None:
        """Return the reclaim for the waiting pod with this "namespace/name"; None if there is no such pod, or no reclaim."""
        seen, state = self.seen, self.state
        if seen.reclaim is None or (rejection := self.advised.get(name)) is None or rejection.pod.uid in state.pods:
            return None
        stopping = [eviction for eviction in seen.evictions if eviction.is_in_progress(state)]
        victims = [eviction.pod for eviction in stopping if eviction.reclaimer == name]
        preview = self.preview(seen.queues, seen.reclaim, state, rejection.pod)
        victims += [state.pods[victim.uid].pod.namespaced_name for victim in preview.victims]
        return LocalWait(victims, "; ".join(filter(None, (rejection.message, rejection.hint))))

    def list_rejected_edits(self) -> list[str]:
        """Describe each pod that does not follow its manifest, and will not without a change."""
        reasons = {
            name: (rejection.message, rejection.hint)
            for name, rejection in self.seen.rejected.items()
            if rejection.pod.uid in self.state.pods
            if rejection.reason == INVALID_PREFERENCE or (rejection.claims_room and rejection.reason != AWAITING_QUEUE)
        }
        for uid, record in self.state.pods.items():
            if record.resize.state is ResizeState.INFEASIBLE and is_host_workload(uid):
                advice = "correct the manifest, or run `pinfold pin` with another size"
                reasons.setdefault(record.pod.namespaced_name, (record.resize.message, advice))
        return [describe_rejected_edit(name, *reason) for name, reason in reasons.items()]

    def _start_run(self, *, advises: bool) -> Reconciliation:
        return Reconciliation(
            self.managers, self.node, self.state, self.seen, self.state, PodAmounts(), advises=advises
        )

    def _repeat(self, run: Reconciliation, rejection: Refused) -> Refused:
        """Return the rejection that the pod would get now. Other waits are decided in every reconciliation.

        Without advice, a message that is still true is kept, although another reason may now come first.
        """
        pod, pods = rejection.pod, self.state.pods
        if not rejection.claims_room or pod.uid in pods or rejection.reason == AWAITING_QUEUE:
            return rejection
        if not run.advises and (rejection.basis is pods or rejection.reason == ROOM_RESERVED):
            return rejection
        if run.advises or rejection.reason == OVER_QUEUE:
            queue = run.ask_queue(pod)
            if queue.allowed is False:
                return replace(rejection, reason=OVER_QUEUE, message=queue.message, hint=queue.hint)
        if rejection.basis is pods or rejection.reason == OVER_QUEUE:
            return rejection
        verdict = run.admit(pod, "manifests")
        if verdict.admitted:
            return rejection
        return replace(rejection, reason=verdict.reason, message=verdict.message, hint=verdict.hint)

    def _list_claims(self, state: State) -> list[Pod]:
        rejections = self.seen.rejected.values()
        return [
            rejection.pod for rejection in rejections if rejection.claims_room and rejection.pod.uid not in state.pods
        ]

    def _preview_all(
        self, seen: Observation, state: State, waiting: Sequence[Pod], only: str = ""
    ) -> Iterator[tuple[str, WaitPreview]]:
        """Yield the preview of each waiting pod by name, or of the one named `only`."""
        if seen.queues is None:
            return
        trial = Trial(self.managers, self.node, seen)
        finder = None if seen.reclaim is None else VictimFinder(trial, seen.reclaim, state, waiting)
        for pod, lines in line_up(trial, seen.queues, state, waiting):
            if only in ("", pod.namespaced_name):
                yield pod.namespaced_name, _preview(trial, finder, lines, state, pod)


def _preview(trial: Trial, finder: VictimFinder | None, lines: WaitingLines, state: State, pod: Pod) -> WaitPreview:
    seen, name = trial.seen, pod.namespaced_name
    assert seen.queues is not None
    stopping = [eviction for eviction in seen.evictions if eviction.is_in_progress(state)]
    if stopping and stopping[0].reclaimer == name:
        names = [eviction.pod for eviction in stopping]
        return WaitPreview(advice=f"wait: {join_names(names)} {'are' if names[1:] else 'is'} being evicted for the pod")
    admitted = trial.admit(state, pod)
    if admitted is not None and seen.queues.check(state, pod).allowed is not False:
        hold = lines.find_violated_hold(state, pod, admitted)
        return WaitPreview() if hold is None else WaitPreview(held_back=hold.message, advice=hold.advise(pod))
    if finder is None:
        is_short = admitted is None and is_queued(pod, seen.queues.label)
        return WaitPreview(obstacle=f"{_NO_RECLAIM}: queues.reclaim is not set") if is_short else WaitPreview()
    if seen.paused:
        return WaitPreview(obstacle=f"{_NO_RECLAIM}: the node is paused")
    if stopping:
        return WaitPreview(obstacle=f"{_NO_RECLAIM} until the reclaim for {stopping[0].reclaimer} has finished")
    choice = finder.find(pod, partial(lines.describe_violated_hold, state, pod), explains=True)
    if not choice.victims:
        return WaitPreview(obstacle=f"{_NO_RECLAIM}: {choice.obstacle}")
    names = [state.pods[victim.uid].pod.namespaced_name for victim in choice.victims]
    return WaitPreview(choice.victims, advice=f"a reclaim makes room for the pod by evicting {join_names(names)}")


_NO_WAIT = (False, False, False)


def _describe_wait(record: PodRecord) -> tuple[bool, bool, bool]:
    """Return what an admitted pod waits for."""
    is_deferred = record.resize.state is ResizeState.DEFERRED
    return record.unplaced is not None, record.degraded is not None, is_deferred
