"""The rules for sharing a pod's CPU limit, on generated pods and sequences of loads. Amounts are millicores."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest

from pinfold.policies.pods.cpu_limits import follow_usage, shared_limit_millis
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed, sized

EXCLUSIVE = 2000
BUSY = 64_000
SEEDS = pytest.mark.parametrize("seeds", [range(20), pytest.param(range(1500), marks=pytest.mark.exhaustive)])


class SharingPod:
    """A generated pod. A load is a list of equally long phases of one sample, with what each container wants in each."""

    def __init__(self, seed):
        self.chance = chance = random.Random(seed)
        sizes = {}
        for name in "abcde"[: chance.randint(1, 5)]:
            request = chance.choice([0, 0, 100, 1500])
            sizes[name] = request, chance.choice([0, 0, 0, request + 200, request + 2000])
        self.names = list(sizes)
        self.rest = sum(request for request, _ in sizes.values()) + chance.choice([0, 500, 3000, 8000, 20_000])
        self.most = {name: limit or EXCLUSIVE + self.rest for name, (_, limit) in sizes.items()}
        self.least = {name: min(max(request, 1000), self.most[name]) for name, (request, _) in sizes.items()}
        self.shared = [
            app(f"cpu={request}m", f"cpu={limit}m" if limit else "", name) for name, (request, limit) in sizes.items()
        ]
        self.all_busy = [dict.fromkeys(sizes, BUSY)]
        self.lowered = {}
        self.resize(self.rest)

    def resize(self, rest):
        self.rest = rest
        total = f"cpu={EXCLUSIVE + rest}m memory=1Gi"
        self.pod = named("db", guaranteed(f"{EXCLUSIVE}m", "64Mi"), *self.shared, resources=sized(total, total))

    def quotas(self):
        return {one.name: shared_limit_millis(self.pod, ["app"], one, self.lowered) for one in self.shared}

    def random_load(self):
        phases = []
        for _ in range(self.chance.choice([1, 2, 5])):
            wishes = self.chance.choice([[0], [BUSY], [0, 0, BUSY], [0, 5, 300, 1000, 2500, BUSY]])
            phases.append({name: self.chance.choice(wishes) for name in self.names})
        return phases

    def run(self, load):
        """Run the load for one sample, which has an error of up to 1 %, and return the true total usage."""
        quotas = self.quotas()
        assert all(self.least[name] <= quotas[name] <= self.most[name] for name in self.names)
        usage = use(load, quotas)
        measured = {name: used * self.chance.uniform(0.99, 1.01) for name, used in usage.items()}
        self.lowered = follow_usage(self.pod, ["app"], self.lowered, measured, 10)
        return sum(usage.values())


def use(load, quotas):
    return {name: sum(min(phase.get(name, 0), quota) for phase in load) / len(load) for name, quota in quotas.items()}


@SEEDS
def test_containers_that_take_turns_within_the_limit_are_never_throttled(seeds):
    for seed in seeds:
        pod = SharingPod(seed)
        for _ in range(6):
            turns = [{name: pod.rest} for name in pod.chance.choices(pod.names, k=pod.chance.randint(1, 6))]
            assert pod.run(turns) == sum(use(turns, pod.most).values()), seed


@pytest.mark.long(light=True)
@SEEDS
def test_busy_containers_are_held_to_the_limit_after_one_sample_and_restored_when_idle(seeds):
    for seed in seeds:
        pod = SharingPod(seed)
        full = pod.quotas()
        for load in pod.random_load(), pod.random_load(), pod.all_busy:
            pod.run(load)
        totals = [pod.run(pod.all_busy) for _ in range(4)]
        assert totals == sorted(totals, reverse=True), seed
        assert totals[0] <= max(1.06 * pod.rest, sum(pod.least.values())), seed
        assert totals[-1] >= 0.98 * min(pod.rest, sum(pod.most.values())), seed
        pod.run([dict.fromkeys(pod.names, 5)])
        assert pod.quotas() == full, seed


@pytest.mark.long(light=True)
@SEEDS
def test_any_steady_load_gets_what_the_limit_allows_without_oscillating(seeds):
    for seed in seeds:
        pod = SharingPod(seed)
        full = pod.quotas()
        for _ in range(3):
            load = pod.random_load()
            history = [pod.quotas()]
            totals = []
            for _ in range(8):
                totals.append(pod.run(load))
                history.append(pod.quotas())
            cuts = [new for old, new in pairwise(history) if any(new[name] < old[name] for name in new)]
            assert len(cuts) <= 1, seed
            assert max(totals[1:]) <= max(1.061 * pod.rest, sum(pod.least.values())), seed
            assert max(totals[3:]) >= min(pod.rest, sum(use(load, full).values())) / 1.1, seed


@SEEDS
def test_lowered_quotas_grow_with_the_pod_at_once(seeds):
    for seed in seeds:
        pod = SharingPod(seed)
        pod.run(pod.all_busy)
        pod.resize(2 * pod.rest)
        assert sum(pod.quotas().values()) >= 0.98 * min(pod.rest, sum(pod.most.values())), seed
