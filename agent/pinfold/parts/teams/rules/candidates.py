"""Which of the node's pods can be evicted for a waiting pod, and why the others cannot. The queues choose among the former."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cached_property, partial

from pinfold.model.eviction import StopEffect
from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, PodRecord, State
from pinfold.model.text.plurals import join_names
from pinfold.parts.queues.host.deficits import NodeHoldings, RoomNeeded, VictimChoice
from pinfold.parts.teams.rules.eviction_phases import hash_inputs
from pinfold.parts.teams.rules.trial import Trial
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
lazy from pinfold.parts.queues.host.gate import HostQueues
lazy from pinfold.parts.queues.host.reclaim_rules import HostReclaimRules

_NO_EFFECT = StopEffect()
_MAX_REASONS = 4  # for pods that are no victims, in one message


class VictimFinder:
    """The search for victims in one state, for any of the waiting pods. Not thread-safe.

    reclaimer: set if the state is the result of a reclaim that is only being considered: the UID of its reclaimer.
    """

    def __init__(
        self, trial: Trial, queues: HostQueues, state: State, waiting: Sequence[Pod], reclaimer: str | None = None
    ) -> None:
        self._reclaimer = reclaimer
        self._trial = trial
        self._seen = trial.seen
        self._queues = queues
        self._state = trial.release(state, ())
        self._waiting = waiting
        self._holdings = NodeHoldings(trial.managers, trial.node, self._state)
        self._states: dict[frozenset[str], State] = {}

    @cached_property
    def rules(self) -> HostReclaimRules:
        """The reclaim rules for this state."""
        candidates = [uid for uid in self._manifest_pods if uid not in self._unstoppable and uid != self._reclaimer]
        return self._queues.prepare_reclaim(self._trial.node, self._state, self._waiting, candidates)

    def find(
        self, pod: Pod, find_reservation: Callable[[], str] = lambda: "", *, explains: bool = False
    ) -> VictimChoice:
        """Return the pods to evict for a waiting pod, or why there are none.

        find_reservation: returns why the pod must leave the room to an earlier pod of its queue, or "".
        explains: whether the obstacle should also name the pods that are no victims.
        """
        if obstacle := self.rules.find_obstacle(pod):
            return VictimChoice(obstacle=obstacle)
        name = pod.namespaced_name
        reaching = {uid: self._describe_harm(uid, name) for uid in self._reaching.get(name, ())}
        count_reclaims = partial(self._count_reclaims, pod) if self._reclaimer is None else None
        room = RoomNeeded(pod, self._holdings, partial(self._fits_without, pod), find_reservation, count_reclaims)
        choice = self.rules.choose_victims(room, reaching)
        # The pod may even fit now, if a decrease was applied after it was last rejected.
        if (choice.victims or explains) and self._fits_without(pod, self._ending):
            return VictimChoice(obstacle="it fits without an eviction once the pods that are ending are gone")
        if not choice.victims and explains:
            protected = {**self._unstoppable, **reaching}
            protected |= self.rules.explain_protection(pod)
            return VictimChoice(obstacle="; ".join((choice.obstacle, *self._describe_protected(protected))))
        effects = self._trial.queues.stop_effects
        return choice._replace(
            victims=[victim._replace(units=effects.get(victim.uid, _NO_EFFECT).units) for victim in choice.victims]
        )

    def _count_reclaims(self, pod: Pod, victims: Collection[str], uids: Collection[str]) -> int:
        pods = self._state.pods
        after = self._trial.admit(self._trial.release(self._state, victims), pod)
        assert after is not None
        waiting = [*(other for other in self._waiting if other is not pod), *(pods[uid].pod for uid in victims)]
        finder = VictimFinder(self._trial, self._queues, after, waiting, pod.uid)
        return sum(bool(finder.find(pods[uid].pod).victims) for uid in uids)

    def _fits_without(self, pod: Pod, uids: Collection[str]) -> bool:
        gone = frozenset(uids)
        if gone not in self._states:
            self._states[gone] = self._trial.release(self._state, gone)
        return self._trial.fits(self._states[gone], pod)

    @cached_property
    def _manifest_pods(self) -> Mapping[str, PodRecord]:
        return {uid: record for uid, record in self._state.pods.items() if not admitted_by_kubelet(record.source)}

    @cached_property
    def _pods_by_name(self) -> Mapping[str, Pod]:
        waiting = [*(desired.pod for desired in self._seen.wanted), *self._waiting]
        return index_pods((record.pod for record in self._manifest_pods.values()), waiting)

    def _describe_harm(self, uid: str, reclaimer: str = "") -> str:
        effect = self._trial.queues.stop_effects.get(uid, _NO_EFFECT)
        return describe_harm(effect, self._pods_by_name, self._queues, reclaimer)

    @cached_property
    def _ending(self) -> list[str]:
        """The kubelet's terminating pods. Unlike the processes of a deleted manifest, they stop on their own."""
        terminating = (uid for uid, record in self._state.pods.items() if record.phase is PodPhase.TERMINATING)
        return [uid for uid in terminating if uid not in self._manifest_pods]

    @cached_property
    def _reaching(self) -> Mapping[str, Sequence[str]]:
        """By the name of a pin: the UIDs of the pods whose stop would reach it."""
        found: dict[str, list[str]] = {}
        for uid, effect in self._trial.queues.stop_effects.items():
            for name in effect.pins if uid in self._manifest_pods else ():
                found.setdefault(name, []).append(uid)
        return found

    @cached_property
    def _unstoppable(self) -> Mapping[str, str]:
        """By UID: why a manifest pod is no victim, whatever the reclaim rules say."""
        queues = self._trial.queues
        found = {}
        inputs = hash_inputs(self._seen, queues) if queues.evictions else ""
        reclaimers = {eviction.reclaimer for eviction in queues.evictions if eviction.inputs == inputs}
        for uid, record in self._manifest_pods.items():
            if record.pod.namespaced_name in reclaimers:
                found[uid] = "it has reclaimed, and no manifest or queue has changed since"
            elif record.source in self._seen.silent_sources:
                found[uid] = "the manifests cannot be read"
            elif record.phase is PodPhase.TERMINATING and is_host_workload(uid):
                found[uid] = "it is no longer pinned"
            elif why := self._queues.explain_not_preemptible(record.pod) or self._describe_harm(uid):
                found[uid] = why
        return found

    def _describe_protected(self, reasons: Mapping[str, str]) -> list[str]:
        """Describe the pods that are no victims, by reason. Those that are meant to be preemptible come first."""
        names: dict[str, list[str]] = {}
        pods = self._state.pods
        for uid in sorted(reasons, key=lambda uid: bool(self._queues.explain_not_preemptible(pods[uid].pod))):
            names.setdefault(reasons[uid], []).append(pods[uid].pod.namespaced_name)
        sentences = [f"not {join_names(group)} ({reason})" for reason, group in names.items()]
        omitted = len(sentences) - _MAX_REASONS
        return sentences if omitted <= 0 else [*sentences[:_MAX_REASONS], f"and {omitted} more reasons"]


def describe_harm(effect: StopEffect, pods: Mapping[str, Pod], queues: HostQueues | None, reclaimer: str) -> str:
    """Return why a stop with this effect must not be carried out; "" if it may.

    pods: the result of `index_pods`. An unknown pin counts as not preemptible.
    queues: None if `queues.reclaim` is not set, so that no pin is preemptible.
    reclaimer: the "namespace/name" of the pod that needs the room; "" to check only what holds for every reclaimer.
    """
    if reclaimer in effect.pins:
        return "its stop would reach the reclaimer"
    if effect.obstacle:
        return effect.obstacle
    for name in sorted(effect.pins):
        if queues is None or name not in pods or queues.explain_not_preemptible(pods[name]):
            return f"its stop would reach {name}, which is not preemptible"
    return ""


def index_pods(admitted: Iterable[Pod], waiting: Iterable[Pod]) -> dict[str, Pod]:
    """Return the pods by "namespace/name". A pod counts as it was admitted, not as an edit that waits would make it."""
    return {pod.namespaced_name: pod for pod in (*waiting, *admitted)}
