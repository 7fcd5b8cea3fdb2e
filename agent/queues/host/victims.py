"""The search for the pods of one host to evict: the reclaim rules must allow it, and the node must then admit the reclaimer.

Neither condition implies the other. The rules allow only so much from a queue, and only some pods hold the CPUs or memory of
the NUMA node that the reclaimer needs. So the search tries the pods of each NUMA node, then all pods, and at last small
combinations. Every result is minimal: without any one of its victims, the reclaimer would not fit.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cache
from itertools import chain, combinations, groupby, islice
from typing import NamedTuple

from agent.model.cpuset import NodeMask, node_ids, union_of
from agent.model.pod import Pod
from agent.model.queue import Preemptibility, QueueShares, ResourceQuantities
from agent.policy.pods.kai import PREEMPTIBILITY_LABEL
from agent.policy.reconcile.queue_gate import Victim
from agent.queues.rules.options import QueueOptions
from agent.queues.rules.reclaim import Reclaimer, Victims, explain, keeps_victim, reclaimable
from agent.queues.rules.reclaim_decision import ReclaimDecision, decide_reclaim
from agent.queues.rules.workloads import Directory, is_preemptible, pod_group_of

_MAX_COMBINATIONS = 255  # every subset of 8 pods; each can cost an admission


class Candidate(NamedTuple):
    """A pod that may be evicted if the rules allow it."""

    uid: str
    queue: str
    resources: ResourceQuantities
    nodes: NodeMask  # where it has exclusive CPUs or pinned memory


Choice = tuple[Candidate, ...]


def is_marked_preemptible(pod: Pod, directory: Directory) -> bool:
    """Return whether the pod or its group says that it is preemptible. A low priority alone is not enough."""
    group = pod_group_of(pod, directory)
    marks = (pod.labels.get(PREEMPTIBILITY_LABEL), group and group.preemptibility)
    is_marked = Preemptibility.PREEMPTIBLE in marks and Preemptibility.NON_PREEMPTIBLE not in marks
    return is_marked and (group is None or is_preemptible(group, directory))


def search_victims(
    shares: QueueShares,
    reclaimer: Reclaimer,
    candidates: Sequence[Candidate],
    options: QueueOptions,
    fits_without: Callable[[Collection[str]], bool],
) -> Sequence[Victim]:
    """Return the pods to evict, with the rule that allows each; nothing if no choice is found.

    candidates: in the order in which they should be evicted.
    fits_without: whether the reclaimer would be admitted without these pods.
    """
    candidates = [each for each in candidates if keeps_victim(shares, reclaimer, each.queue, options).allowed]

    @cache
    def fits(choice: Choice) -> bool:
        return bool(choice) and fits_without([each.uid for each in choice])

    def decide(choice: Choice) -> ReclaimDecision:
        return decide_reclaim(shares, reclaimer, _group_by_queue(choice), options)

    def collect(pool: Sequence[Candidate]) -> Choice:
        """Take every pod that a rule allows until the reclaimer fits, and then spare those that are not needed."""
        choice: Choice = ()
        for each in pool:
            more = (*choice, each)
            if len(reclaimable(shares, reclaimer, _group_by_queue(more), options).taken) == len(more):
                choice = more
                if fits(choice):
                    return _without_needless(choice, fits)
        return ()

    if not fits(tuple(candidates)):
        return ()
    ranks = {each: rank for rank, each in enumerate(candidates)}
    found = [choice for choice in map(collect, _list_pools(candidates)) if choice and decide(choice).allowed]
    best = min(found, key=lambda choice: (ranks[choice[-1]], len(choice)), default=None)
    if best is None:
        subsets = chain.from_iterable(combinations(candidates, size + 1) for size in range(len(candidates)))
        allowed = (each for each in islice(subsets, _MAX_COMBINATIONS) if decide(each).allowed and fits(each))
        best = next((each for each in allowed if _without_needless(each, fits) == each), ())
    if not best or (scenario := decide(best).scenario) is None:
        return ()
    return [
        Victim(each.uid, each.queue, str(taken.strategy), explain(taken, options).describe())
        for each, taken in zip(best, scenario.taken, strict=True)
    ]


def _list_pools(candidates: Sequence[Candidate]) -> Iterator[Sequence[Candidate]]:
    """Yield all candidates, and then for each NUMA node those that hold a part of it, or only a share of the whole host."""
    yield candidates
    for node in node_ids(union_of(each.nodes for each in candidates)):
        yield [each for each in candidates if each.nodes >> node & 1 or not each.nodes]


def _without_needless(choice: Choice, fits: Callable[[Choice], bool]) -> Choice:
    """Spare each pod without whose eviction the reclaimer still fits, beginning with the one that should go last."""
    for spared in reversed(choice):
        if fits(rest := tuple(each for each in choice if each is not spared)):
            return _without_needless(rest, fits)
    return choice


def _group_by_queue(choice: Choice) -> list[Victims]:
    runs = groupby(choice, key=lambda each: each.queue)
    return [Victims(queue, tuple(each.resources for each in run)) for queue, run in runs]
