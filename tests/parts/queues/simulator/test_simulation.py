from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.reclaim import Strategy
from pinfold.parts.queues.rules.reclaim_decision import TakeBackKind
from pinfold.parts.queues.rules.tree import build
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.simulation import SimulationOutcome, simulate
from pinfold.parts.queues.simulator.snapshot import take_snapshot
from pinfold.parts.queues.values import Queue
from tests.parts.queues.build import amounts, queue
from tests.parts.queues.simulator.random_clusters import pending_job, running_job, worlds
from tests.parts.queues.simulator.recorded_cycles import objects_of

OFF = QueueOptions()
ON = QueueOptions(queue_priority_in_quota_reclaim=True)


def run_simulation(total: float, queues: list[Queue], jobs: list[Job], options: QueueOptions = ON) -> SimulationOutcome:
    tree, problems = build(queues)
    assert not problems
    return simulate(tree, jobs, amounts(gpu=total), options, max_rounds=40)


def event_summaries(outcome: SimulationOutcome) -> list[tuple[int, str, str]]:
    return [(event.round, event.kind.value, event.job) for event in outcome.events]


def test_job_that_fits_starts_without_reclaim() -> None:
    outcome = run_simulation(
        12, [queue("a", gpu=(8, -1)), queue("b", gpu=(8, -1))], [running_job("b1", "b", 4), pending_job("a1", "a", 8)]
    )
    assert event_summaries(outcome) == [(1, "allocated", "a1")]
    assert not outcome.looped


# KAI-Scheduler#2064: capacity 12, quotas 8 and 8; B (priority 80) runs 8, A (priority 90) requests 8.
TWO = [queue("a", gpu=(8, -1), priority=90), queue("b", gpu=(8, -1), priority=80)]


@pytest.mark.parametrize(
    ("queues", "jobs", "options", "reclaims"),
    [
        pytest.param(
            TWO, [running_job("b1", "b", 8), pending_job("a1", "a", 8)], ON, True, id="higher priority in quota"
        ),
        pytest.param(
            TWO, [running_job("b1", "b", 8), pending_job("a1", "a", 8)], OFF, False, id="not without the flag"
        ),
        pytest.param(
            [replace(each, priority=90) for each in TWO],
            [running_job("b1", "b", 8), pending_job("a1", "a", 8)],
            ON,
            False,
            id="not at equal priority",
        ),
        pytest.param(
            TWO,
            [running_job("b1", "b", 8, preemptible=False), pending_job("a1", "a", 8)],
            ON,
            False,
            id="not from non-preemptible pods",
        ),
        pytest.param(
            TWO, [running_job("b1", "b", 8), pending_job("a1", "a", 9)], ON, False, id="not beyond its own quota"
        ),
    ],
)
def test_in_quota_reclaim_happens_once_and_is_not_reversed(
    queues: list[Queue], jobs: list[Job], options: QueueOptions, reclaims: bool
) -> None:
    outcome = run_simulation(12, queues, jobs, options)
    assert event_summaries(outcome) == ([(1, "reclaimed", "a1")] if reclaims else [])
    assert not outcome.looped
    held = {name: share.allocated.gpu for name, share in outcome.shares.items()}
    assert held == ({"a": 8, "b": 0} if reclaims else {"a": 0, "b": 8})


def test_victim_queue_still_uses_free_capacity_after_reclaim() -> None:
    outcome = run_simulation(
        12, TWO, [running_job("b1", "b", 4, 4), pending_job("a1", "a", 8), pending_job("b2", "b", 4)]
    )
    held = {name: share.allocated.gpu for name, share in outcome.shares.items()}
    assert held == {"a": 8, "b": 4}
    assert not outcome.looped


def simulate_eviction_loop(options: QueueOptions) -> SimulationOutcome:
    """Simulate a loop found by random testing: `high` reclaims, grows beyond its quota, and `low` reclaims again."""
    rows = [  # queue, priority, minMember, CPUs of a pod, nodes
        ("high", 75, 1, 1, "n1,n2,n0,n2"),
        ("low", 60, 2, 1, ","),
        ("high", 100, 1, 6, "n0,,,"),
        ("high", 50, 1, 2, "n1,n1"),
        ("low", 50, 2, 1, "n0,n1"),
        ("high", 50, 4, 1, "n3,n1,n1,n3"),
        ("low", 60, 1, 4, ""),
        ("low", 60, 1, 6, "n3,n2"),
    ]
    case = {
        "nodes": {f"n{number}": (8, 0, "r") for number in range(4)},
        "queues": {
            "all": {"cpu": (5000, -1, 1)},
            "high": {"parent": "all", "cpu": (15000, -1, 2), "priority": 1},
            "low": {"parent": "all", "cpu": (21000, -1, 2), "priority": 0},
        },
        "jobs": {
            f"j{number}": {"queue": of, "priority": rank, "min": least, "cpu": cpus, "gpu": 0, "pods": on.split(",")}
            for number, (of, rank, least, cpus, on) in enumerate(rows)
        },
    }
    found = take_snapshot(decode_objects(objects_of(case)), options)
    return simulate(found.tree, found.jobs, found.total, options, 40, found.room)


def test_kai_in_quota_priority_reclaim_can_loop_forever() -> None:
    outcome = simulate_eviction_loop(ON)
    assert outcome.looped
    assert {back.kind for event in outcome.events for back in event.take_backs} == {TakeBackKind.PRIORITY_BOUNCE}
    assert Strategy.IN_QUOTA_QUEUE_PRIORITY in {each for event in outcome.events for each in event.strategies}


def test_forbidding_take_back_stops_eviction_loop() -> None:
    assert not simulate_eviction_loop(replace(ON, forbid_take_back=True)).looped
    assert not simulate_eviction_loop(OFF).looped


@given(worlds, st.booleans())
def test_random_queue_trees_never_loop_when_take_back_is_forbidden(
    found: tuple[int, list[Queue], list[Job]], flag: bool
) -> None:
    options = QueueOptions(queue_priority_in_quota_reclaim=flag, forbid_take_back=True)
    assert not run_simulation(*found, options=options).looped


@given(worlds)
def test_every_eviction_loop_includes_a_reversible_reclaim(found: tuple[int, list[Queue], list[Job]]) -> None:
    outcome = run_simulation(*found)
    if outcome.looped:
        assert any(event.take_backs for event in outcome.events)


@given(worlds, st.booleans())
def test_simulation_conserves_resources(found: tuple[int, list[Queue], list[Job]], flag: bool) -> None:
    total, queues, jobs = found
    outcome = run_simulation(total, queues, jobs, QueueOptions(queue_priority_in_quota_reclaim=flag))

    def sizes(these: list[Job]) -> dict[str, float]:
        return {job.name: job.pending.gpu + sum(piece.gpu for piece in job.running) for job in these}

    assert sizes(list(outcome.jobs)) == sizes(jobs)
    assert sum(share.allocated.gpu for share in outcome.shares.values() if not share.queue.parent) <= total
