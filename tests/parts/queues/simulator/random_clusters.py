"""Generates queues and jobs for the properties of fair share and reclaim."""

from random import Random

from hypothesis import strategies as st

from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.values import ZERO, Queue
from tests.parts.queues.build import amounts, queue


def running_job(name: str, of: str, *gpus: float, preemptible: bool = True) -> Job:
    return Job(name, of, preemptible, ZERO, tuple(amounts(gpu=gpu) for gpu in gpus))


def pending_job(name: str, of: str, gpu: float, *, preemptible: bool = True) -> Job:
    return Job(name, of, preemptible, amounts(gpu=gpu))


def random_cluster(random: Random) -> tuple[int, list[Queue], list[Job]]:
    """Generate a few queues in one or two levels, and jobs that initially fit the cluster."""
    queues = []
    for top in range(random.randint(1, 3)):
        children = range(random.choice((0, 0, 2)))
        for name, parent in [(f"t{top}", ""), *((f"t{top}-{child}", f"t{top}") for child in children)]:
            gpu = (float(random.randint(0, 6)), -1.0, random.choice((0.0, 1.0, 2.0)))
            queues.append(queue(name, parent, priority=random.choice((50, 90)), gpu=gpu))
    parents = {each.parent for each in queues}
    leaves = [each.name for each in queues if each.name not in parents]
    total, jobs = random.randint(4, 12), list[Job]()
    free = float(total)
    for number in range(random.randint(2, 6)):
        size, name = float(random.randint(1, 5)), random.choice(leaves)
        if size <= free and random.random() < 0.5:
            free -= size
            jobs.append(running_job(f"j{number}", name, size))
        else:
            jobs.append(pending_job(f"j{number}", name, size))
    return total, queues, jobs


worlds = st.builds(random_cluster, st.randoms(use_true_random=False))
