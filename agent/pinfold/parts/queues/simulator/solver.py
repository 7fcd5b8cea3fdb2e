"""The search for evictions that let a pending job start, used by consolidation, reclaim and preemption.

Candidate victims are added in reverse scheduling order. The first pass tries the candidates of one node at a time. The
second pass tries the candidates of more and more nodes together. For a gang, the search makes room for 1, 2, 4, ... of
its pods, and each step retains the victims of the previous one. The result is the first set of victims that makes the
job fit and that the scheduler action allows.
Source: KAI-Scheduler pkg/scheduler/actions/common/solvers, plugins/nodelocalgreedy, plugins/multinodegang.
"""

from collections.abc import Callable, Iterator, Sequence
from copy import copy
from itertools import accumulate, chain, tee

from pinfold.parts.queues.simulator.reclaim_search import VictimPiece
from pinfold.parts.queues.simulator.room import JobPod, Room
from pinfold.parts.queues.simulator.scenario import Outcome, Session, play
from pinfold.parts.queues.simulator.turns import Work
from pinfold.parts.queues.values import ZERO

type _Victims = list[VictimPiece]
type Precheck = Callable[[Sequence[JobPod], Sequence[VictimPiece]], bool]
type _Pass = Callable[[Room, Sequence[JobPod], Iterator[VictimPiece]], Iterator[_Victims]]


class Solver:
    """A search for the victims whose eviction lets one pending job start.

    allows: a function that returns whether the scheduler action accepts a simulated set of evictions.
    may_allow: a function that returns False if `allows` would reject every outcome of these victims for these pods.
        Such a scenario is not simulated, but counts as effort.
    patience: the maximum number of victim sets to try in each search step. KAI uses a time limit instead.
    """

    def __init__(
        self,
        session: Session,
        candidates: Iterator[VictimPiece],
        allows: Callable[[Outcome], bool],
        may_allow: Precheck | None,
        patience: int,
    ) -> None:
        self.effort = 0  # the total number of victims in all scenarios tried
        self.gave_up = False  # a search step stopped before it had tried all scenarios
        self.ahead = ""  # a victim that was scheduled before the job and took the resources again
        self._session, self._allows, self._max_scenarios = session, allows, patience
        self._may_allow = may_allow
        self._candidates = tee(candidates, 1)[0]  # each copy of this iterator starts at the first candidate
        self._known: dict[tuple[int, frozenset[str]], Outcome | None] = {}

    def solve(self, work: Work) -> Outcome | None:
        """Return an outcome in which the job's next pods start, or None if no set of victims makes room for them."""
        return self._solve_incrementally(work, _iter_single_node_victim_sets) or self._solve_incrementally(
            work, _iter_multi_node_victim_sets
        )

    def _solve_incrementally(self, work: Work, generate_victim_sets: _Pass) -> Outcome | None:
        """Search for victims that make room for 1, 2, 4, ... of the job's pods, and finally for all of them.

        If a step fails, a binary search finds the largest number of pods that fit.
        """
        every = len(work.next_pods())
        solved, failed, kept = 0, every + 1, list[VictimPiece]()
        while failed - solved > 1:
            count = min(every, max(1, 2 * solved)) if failed > every else (solved + failed) // 2
            if (outcome := self._find_scenario(work.first(count), kept, generate_victim_sets)) is None:
                failed = count
            else:
                solved = count
                kept = [each for each in outcome.victims if any(pod.name not in outcome.stayed for pod in each.pods)]
        return self._find_scenario(work, kept, generate_victim_sets) if solved else None

    def _find_scenario(self, work: Work, previous_victims: _Victims, generate_victim_sets: _Pass) -> Outcome | None:
        pods, room = work.next_pods(), self._session.room.copy()
        gone = {pod.name for piece in previous_victims for pod in piece.pods}
        for piece in previous_victims:
            _release_victim_resources(room, piece)
        candidates = copy(self._candidates)
        if gone:
            candidates = (each for each in candidates if gone.isdisjoint(pod.name for pod in each.pods))
        for tried, more in enumerate(chain([[]], generate_victim_sets(room, pods, candidates))):
            if tried > self._max_scenarios:
                self.gave_up = True
                break
            if (victims := previous_victims + more) and (outcome := self._try_scenario(work, victims)) is not None:
                return outcome
        return None

    def _try_scenario(self, work: Work, victims: _Victims) -> Outcome | None:
        key = len(work.next_pods()), frozenset(pod.name for piece in victims for pod in piece.pods)
        if key not in self._known:
            self._session.before_trial()
            self.effort += len(victims)
            is_hopeless = self._may_allow is not None and not self._may_allow(work.next_pods(), victims)
            outcome = Outcome(victims) if is_hopeless else play(self._session, work, victims)
            if outcome.ahead and not outcome.started:
                self.ahead = self.ahead or outcome.ahead[0]
            self._known[key] = outcome if outcome.started and self._allows(outcome) else None
        return self._known[key]


def _release_victim_resources(room: Room, victim: VictimPiece) -> None:
    for pod in victim.pods:
        room.give_back(pod)


def _nodes_of_pods(room: Room, pods: Sequence[JobPod]) -> list[str]:
    return list({room.home(pod.node): None for pod in pods if pod.node is not None})


def _iter_single_node_victim_sets(
    room: Room, pods: Sequence[JobPod], candidates: Iterator[VictimPiece]
) -> Iterator[_Victims]:
    """Yield sets of victims, each of which frees capacity on a single node.

    Candidates are added one at a time. After each addition, one set is yielded for every node that the candidate's job
    runs on. That set contains all candidates so far whose jobs run on the node.
    """
    has_room = room.may_hold(pods)  # if so, only a limit can block the job
    may_fit = has_room  # stays true, because each candidate adds room
    sizes = {pod._replace(name="") for pod in pods}
    joined: dict[str, VictimPiece] = {}  # by job
    jobs_on: dict[str, dict[str, None]] = {}
    useful: set[str] = set()  # nodes that fit one of the pods once their candidates are removed
    for piece in candidates:
        job = piece.job
        joined[job.name] = VictimPiece.of(job, joined[job.name].pods + piece.pods) if job.name in joined else piece
        _release_victim_resources(room, piece)
        for node in _nodes_of_pods(room, piece.pods):
            jobs_on.setdefault(node, {})[job.name] = None
            if node not in useful and any(room.fits(pod, node) for pod in sizes):
                useful.add(node)
        if not (has_room or useful):
            continue
        nodes = sorted(_nodes_of_pods(room, (*job.pods, *piece.pods)))
        for names, node in {tuple(jobs_on[node]): node for node in nodes if node in jobs_on}.items():
            victims = [joined[name] for name in names]
            if has_room or (
                (node in useful or any(useful.intersection(_nodes_of_pods(room, each.pods)) for each in victims))
                and (may_fit := may_fit or room.may_hold(pods))
            ):
                yield victims


def _iter_multi_node_victim_sets(
    room: Room, pods: Sequence[JobPod], candidates: Iterator[VictimPiece]
) -> Iterator[_Victims]:
    """Yield sets of victims that span several nodes.

    Candidates are added one at a time, and several sets are yielded after each addition. The first set covers just enough
    nodes to provide the requested GPUs, taking the smallest nodes first. Later sets cover 1, 2, 4, ... more nodes.
    """
    smallest = min(pod.amounts.gpu for pod in pods)
    # GPUs needed beyond those free on nodes without a candidate
    lacking = sum(pod.amounts.gpu for pod in pods) - room.free_in_all().gpu
    joined: _Victims = []
    on_node: dict[str, list[int]] = {}  # indexes into `joined`

    def count_free_gpus(node: str) -> float:
        return max(0.0, room.free.get(node, ZERO).gpu)

    for piece in candidates:
        before, touched = lacking, _nodes_of_pods(room, piece.pods)
        for node in touched:
            lacking += 0.0 if node in on_node else count_free_gpus(node)
            on_node.setdefault(node, []).append(len(joined))
        joined.append(piece)
        _release_victim_resources(room, piece)
        if (lacking == before and max(map(count_free_gpus, touched)) < smallest) or not room.may_hold(pods):
            continue
        nodes = sorted((node for node in on_node if count_free_gpus(node) >= smallest), key=count_free_gpus)
        fewest = sum(found < lacking for found in accumulate(map(count_free_gpus, nodes), initial=0.0))
        for count in _exponential_range(fewest, len(nodes)):
            yield [joined[place] for place in sorted({*on_node[node] for node in nodes[:count]})]


def _exponential_range(first: int, last: int) -> Iterator[int]:
    """Yield numbers from `first` to `last` inclusive, doubling the step each time."""
    count, step = first, 1
    while count < last:
        yield count
        count, step = count + step, 2 * step
    if first <= last:
        yield last
