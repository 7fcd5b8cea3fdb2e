"""The simulation of scheduling cycles on a snapshot, until nothing changes or a state repeats."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace

from pinfold.parts.queues.rules.fair_share import divide_cluster
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.quantities import plus, summed
from pinfold.parts.queues.rules.tree import QueueTree
from pinfold.parts.queues.simulator.cycle import Attempts, Cycle, SimulatedEvent
from pinfold.parts.queues.simulator.ignored import IgnoredConstraint, find_ignored_constraints
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.reasons import hindrance
from pinfold.parts.queues.simulator.room import Room
from pinfold.parts.queues.simulator.snapshot import unallocated
from pinfold.parts.queues.values import QueueShare, QueueShares, ResourceQuantities


@dataclass(frozen=True, slots=True)
class SimulationOutcome:
    """The events and the final state of a simulation."""

    events: tuple[SimulatedEvent, ...]  # in order
    jobs: tuple[Job, ...]  # in their final state
    shares: QueueShares
    looped: bool  # a state repeated, so the simulation would never finish
    rounds: int
    reasons: Mapping[str, str] = frozendict()  # why each job is still pending
    shortened: bool = False  # a search for victims was less thorough than KAI's
    ignored: tuple[IgnoredConstraint, ...] = ()  # constraints that were not checked


def simulate(
    tree: QueueTree,
    jobs: Iterable[Job],
    total: ResourceQuantities,
    options: QueueOptions,
    max_rounds: int = 100,
    room: Room | None = None,
    now: float = 0.0,
    before_trial: Callable[[], None] = lambda: None,
) -> SimulationOutcome:
    """Run scheduling cycles until nothing changes, a state repeats or `max_rounds` is reached.

    room: the free capacity of each node, or None to treat the cluster as a single node.
    now: the Unix time at which the simulation starts.
    before_trial: called often. It may raise, to end a simulation that is no longer needed.
    """
    jobs = tuple(jobs)
    shares = charged(tree, jobs, total, options)
    free = Room.whole(unallocated(shares, total), options.profile.tolerance) if room is None else room
    cycle = Cycle(tree, jobs, shares, total, free, options, now, before_trial=before_trial)
    events: list[SimulatedEvent] = []
    seen: set[frozenset[object]] = set()
    looped = False
    for number in range(1, max_rounds + 1):
        state = cycle.state()
        if looped := state in seen:
            number -= 1
            break
        seen.add(state)
        before = len(events)
        events.extend(cycle.run(number))
        if len(events) == before:
            events.extend(cycle.evict_stale(number, later=True))  # skip ahead past the grace period
        if len(events) == before:
            break
    found = tuple(cycle.jobs())
    reasons = {
        job.name: hindrance(job, tree) or next(iter(rejected.values()), "")
        for job in found
        if job.waiting and job.queue
        for rejected in [cycle.attempts.get(job.name, Attempts()).refused]
    }
    ignored = find_ignored_constraints(jobs, free, options, {*event.victims for event in events})
    return SimulationOutcome(
        tuple(events), found, charged(tree, found, total, options), looped, number, reasons, cycle.shortened, ignored
    )


def charged(tree: QueueTree, jobs: Iterable[Job], total: ResourceQuantities, options: QueueOptions) -> QueueShares:
    """Return the allocation, requests and fair share of every queue, computed from these jobs."""
    sums = {name: [0.0] * 9 for name in tree.queues}  # allocated, not preemptible, requested
    paths: dict[str, list[list[float]]] = {}
    for job in jobs:
        if (path := paths.get(job.queue)) is None:
            path = paths[job.queue] = [sums[queue.name] for queue in tree.path(job.queue)]
        held = summed(job.running)
        amounts = (*held, *job.fixed, *plus(held, job.pending))
        for above in path:
            for place, amount in enumerate(amounts):
                above[place] += amount
    shares = {
        name: QueueShare(tree.queues[name], *(ResourceQuantities(*each[start : start + 3]) for start in range(0, 9, 3)))
        for name, each in sums.items()
    }
    fair = divide_cluster(tree, shares, total, options).shares
    return {name: replace(share, fair_share=fair[name]) for name, share in shares.items()}
