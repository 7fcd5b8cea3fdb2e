"""Tests that victims and nodes match KAI-Scheduler's choices, and that shortened searches obey the rules."""

import json
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from pinfold.parts.queues.display.text import answer_lines
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.simulator import scenario, solver
from pinfold.parts.queues.simulator.cycle import Cycle, EventKind, ask
from pinfold.parts.queues.simulator.snapshot import take_snapshot
from tests.parts.queues.build import amounts
from tests.parts.queues.simulator.cycles import answer, job, node, play, queue, read, victims
from tests.parts.queues.simulator.recorded_cycles import changes, cycle_of

RECORDED = [
    json.loads(line) for line in (Path(__file__).parents[4] / "fixtures/kai/cycles.jsonl").read_text().splitlines()
]
DIFFERENT = [
    "gpus-36",
    "cpus-11",
    "cpus-23",
    "subgroups-19",
    "subgroups-24",
    "subgroups-37",
    "subgroups-39",
    "topology-33",
    "topology-35",
    "fractions-12",
]  # the recorded cycles in which pinfold decides differently


@pytest.mark.long
def test_scheduling_cycle_matches_recorded_kai_decisions():
    assert [case["id"] for case in RECORDED if changes(case) not in case["changes"]] == DIFFERENT


@pytest.mark.long
@pytest.mark.parametrize("effort", [0, 5, 20_000])
def test_truncated_victim_search_respects_limits_and_protected_pods(effort):
    took = 0
    for case in RECORDED:
        cycle = cycle_of(case, search_effort=effort)
        before = dict(cycle.shares)
        lost = {name for event in cycle.run() for name in event.victims}
        took += bool(lost)
        assert all(cycle.works[name].job.preemptible for name in lost)
        cpus, gpus = Counter(), Counter()
        for pod in (pod for work in cycle.works.values() for pod in work.held):
            cpus[pod.node] += pod.amounts.cpu / 1000
            gpus[pod.node] += pod.amounts.gpu
        assert all(cpus[name] <= has[0] and gpus[name] <= has[1] for name, has in case["nodes"].items()), case["id"]
        for name, share in cycle.shares.items():
            for held, earlier, limit in zip(share.allocated, before[name].allocated, share.queue.limit, strict=True):
                assert limit == -1 or held <= max(limit, earlier), case["id"]
    assert took > 100


def cluster_with_borrowed_gpus(*waiting):
    return read(
        node(gpu=4), queue("a", gpu=(0, -1)), queue("b", gpu=(4, -1)), job("old", "a", on="n1", gpu=4), *waiting
    )


def test_result_reports_when_victim_search_was_truncated():
    objects = cluster_with_borrowed_gpus(job("new", "b", gpu=2))
    hasty = answer(objects, "new", search_effort=0)
    assert victims(hasty) == ["t/old-0"]
    assert "shortened" in hasty.reason
    assert answer(objects, "new").reason == ""


def test_explicit_total_capacity_allows_victims_on_any_node():
    found = take_snapshot(cluster_with_borrowed_gpus(job("new", "b", gpu=2)), QueueOptions(), amounts(gpu=4))
    told = ask("t/new", found.tree, found.jobs, found.shares, found.total, found.room, QueueOptions())
    assert victims(told) == ["t/old-0"]


def test_leftover_capacity_from_eviction_is_used_in_next_cycle():
    objects = cluster_with_borrowed_gpus(job("first", "b", gpu=2), job("second", "b", gpu=2, day=2))
    assert "evictions for t/first free enough resources" in answer(objects, "second").reason
    assert [(event.round, event.job) for event in play(objects).events] == [(1, "t/first"), (2, "t/second")]


def test_result_explains_when_victim_would_be_rescheduled_first():
    queues = [queue("a", priority=200, gpu=(1, -1)), queue("b", gpu=(3, -1))]
    waiting = [*job("huge", "b", 2, spec={"minMember": 2}, gpu=40), *job("new", "b", gpu=2, day=2)]
    found = answer(read(node(gpu=4), queues, job("old", "a", on="n1", gpu=4), waiting), "new")
    assert found.event is None
    assert "evicting t/old would free enough resources, but that job would be rescheduled first" in found.reason


def test_job_is_skipped_when_no_victims_were_found_for_smaller_job():
    objects = read(
        node(cpu=8, gpu=4),
        queue("a"),
        job("old", "a", on="n1", gpu=4),
        job("wide", "a", priority=75, cpu=100, gpu=1),
        job("new", "a", priority=75, day=2, cpu=1, gpu=2),
    )
    assert "skips this job: it found no victims for t/wide" in answer(objects, "new").reason
    assert victims(answer(objects, "new", scheduling_signatures=False)) == ["t/old-0"]


def test_moved_pod_is_reported_with_new_node():
    runs = [*job("x", "a", on="n1", gpu=2), *job("y", "a", on="n2", gpu=2)]
    found = answer(read(node("n1", gpu=4), node("n2", gpu=4), queue("a"), runs, job("new", "a", gpu=4)), "new")
    assert "moves: t/y of queue a, gpu 2 GPUs, on n2, to n1" in answer_lines(found)


def test_gang_starts_without_eviction_when_min_subgroups_fit():
    parts = [{"name": name, "minMember": 1} for name in "xy"]
    gang = job("gang", "a", 2, spec={"minMember": None, "minSubGroup": 1, "subGroups": parts}, gpu=4)
    for name, pod in zip("xy", gang[2:], strict=True):
        pod["metadata"]["labels"] = {"kai.scheduler/subgroup-name": name}
    assert [event.kind for event in play(read(node(gpu=4), queue("a"), gang)).events] == [EventKind.ALLOCATED]


def full_cluster_with_one_pending_job(random):
    """Generate three departments that are close to their quotas, so that the saturation rule decides many reclaims."""
    teams = [f"d{department}-{team}" for department in range(3) for team in range(3)]
    queues = [queue(f"d{department}", gpu=(8, -1)) for department in range(3)]
    queues += [queue(team, team[:2], gpu=(random.randint(2, 4), -1)) for team in teams]
    nodes = [node(f"n{number}", gpu=4) for number in range(6)]
    running = [job(f"r{n}", random.choice(teams[1:]), on=f"n{n % 6}", cpu=1, gpu=int(n < 24)) for n in range(30)]
    size = random.randint(1, 2)
    return read(queues, nodes, *running, job("new", teams[0], size, spec={"minMember": size}, gpu=random.randint(1, 2)))


def test_search_skips_hopeless_scenarios_and_finds_the_same_victims(monkeypatch):
    played, events = Counter(), {"": [], "t/new": []}

    def count_scenario(*args):
        played[explained] += 1
        return scenario.play(*args)

    monkeypatch.setattr(solver, "play", count_scenario)
    for seed in range(25):
        found = take_snapshot(full_cluster_with_one_pending_job(Random(seed)), QueueOptions())
        for explained in events:  # every scenario of the explained job is simulated
            cycle = Cycle(found.tree, found.jobs, found.shares, found.total, found.room, QueueOptions(), 0.0, explained)
            events[explained].append(list(cycle.run()))
    assert events[""] == events["t/new"]
    assert sum(map(bool, events[""])) > 5
    assert played[""] < 0.75 * played["t/new"]
