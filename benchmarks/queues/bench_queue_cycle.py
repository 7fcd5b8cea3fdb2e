"""CPU time of one scheduler cycle, as `pinfold queues reclaim` runs it, compared with a cluster a tenth of the size.

Single-GPU pods fill every node, and a third of the queues have no allocation. Each department has five pending jobs.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from random import Random

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.quantities import summed
from pinfold.parts.queues.rules.tree import build
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.room import JobPod
from pinfold.parts.queues.simulator.simulation import simulate
from pinfold.parts.queues.simulator.snapshot import free_room
from pinfold.parts.queues.values import UNLIMITED, Queue, ResourceQuantities


def rows(scale: Scale) -> Iterator[Row]:
    departments = scale.pick(100, 10)
    for kind, sizes in scale.pick((("single pods", (1,)), ("gangs", (1, 1, 2, 4))), (("single pods", (1,)),)):
        what = f"cycle, {100 * departments:,} queues, {480 * departments:,} pods, {5 * departments} {kind} pending"
        yield Row(what, _cycle(departments, sizes), reference=Reference("a tenth", _cycle(departments // 10, sizes)))


def _queue(name: str, parent: str, gpus: int) -> Queue:
    unlimited = ResourceQuantities(UNLIMITED, UNLIMITED, UNLIMITED)
    weights = ResourceQuantities(1, 1, 1)
    return Queue(name, parent=parent, deserved=unlimited._replace(gpu=gpus), limit=unlimited, over_quota_weight=weights)


def _job(name: str, queue: str, pods: int, gpus: int, node: str | None, created: int) -> Job:
    members = (JobPod(f"{name}-{number}", ResourceQuantities(2000, 0, gpus), node) for number in range(pods))
    return Job(name, queue, preemptible=True, min_member=pods, created=created).with_pods(members)


def _cycle(departments: int, sizes: Sequence[int]) -> Figure:
    """Measure one cycle.

    sizes: the values from which a pending job's pod count and GPUs per pod are drawn.
    """
    random = Random(1)
    teams = [_queue(f"q{n}", f"d{n % departments}", 4) for n in range(99 * departments)]
    tree, _ = build([*(_queue(f"d{n}", "", 480) for n in range(departments)), *teams])
    nodes = {f"n{n}": ResourceQuantities(64_000, 0, 8) for n in range(60 * departments)}
    jobs = [
        _job(f"t/r{n}", f"q{random.randrange(66 * departments)}", 1, 1, f"n{n // 8}", random.randrange(10**6))
        for n in range(8 * len(nodes))
    ]
    jobs += [
        _job(f"t/w{n}", random.choice(teams).name, random.choice(sizes), random.choice(sizes), None, n)
        for n in range(5 * departments)
    ]
    room, began = free_room(nodes, {}, jobs, 0.0), time.process_time()
    if not simulate(tree, jobs, summed(nodes.values()), QueueOptions(), 1, room).events:
        raise WrongResultError("no job reclaimed resources although queues exceed their fair share")
    return Figure.of([(time.process_time() - began) * 1000])
