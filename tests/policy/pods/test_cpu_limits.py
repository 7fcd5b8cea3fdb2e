"""The rules for sharing a pod's CPU limit, on generated pods and sequences of loads. Amounts are millicores."""

from __future__ import annotations

import random

import pytest

from agent.policy.pods.cpu_limits import follow_usage, shared_limit_millis
from tests.support.nodes import named
from tests.support.pods import app, guaranteed, sized

EXCLUSIVE = 2000
BUSY = 64_000


def quotas_of(budget, sizes, demands):
    """sizes: the request and limit of each shared container; a limit of 0 is none."""
    shared = [
        app(f"cpu={request}m", f"cpu={limit}m" if limit else "", name) for name, (request, limit) in sizes.items()
    ]
    total = f"cpu={budget}m memory=1Gi"
    pod = named("db", guaranteed(f"{EXCLUSIVE}m", "64Mi"), *shared, resources=sized(total, total))
    return {container.name: shared_limit_millis(pod, ["app"], container, demands) for container in shared}


@pytest.mark.parametrize("seeds", [range(25), pytest.param(range(3000), marks=pytest.mark.exhaustive)])
def test_shared_containers_use_the_rest_of_the_budget_and_no_more(seeds):
    for seed in seeds:
        chance, sizes, demands = random.Random(seed), {}, {}
        for name in "abcde"[: chance.randint(1, 5)]:
            request = chance.choice([0, 0, 100, 1500])
            sizes[name] = request, chance.choice([0, 0, request + 200, request + 2000])
        rest = sum(request for request, _ in sizes.values()) + chance.choice([0, 500, 3000, 8000, 20_000])
        budget = EXCLUSIVE + rest
        most = {name: limit or budget for name, (_, limit) in sizes.items()}
        least = {name: min(max(request, 1000), most[name]) for name, (request, _) in sizes.items()}
        quotas = quotas_of(budget, sizes, demands)
        for loads in chance.choices([[BUSY], [0, 0, 5, 300, 1000, 2500, BUSY, BUSY]], [1, 3], k=4):
            wanted = {name: chance.choice(loads) for name in sizes}
            history = []
            for _ in range(6):
                demands = {name: follow_usage(demands.get(name, 0), min(wanted[name], quotas[name])) for name in sizes}
                quotas = quotas_of(budget, sizes, demands)
                assert all(least[name] <= quotas[name] <= most[name] for name in sizes), seed
                history.append(quotas)
            assert history[-1] == history[-2] == history[-3], f"seed {seed}: steady usage changes a quota"
            larger = quotas_of(budget + chance.choice([1, 500, 1000]), sizes, demands)
            assert all(larger[name] >= quotas[name] for name in sizes), seed
            if loads == [BUSY]:
                assert all(sum(each.values()) <= max(rest, sum(least.values())) for each in history), seed
            used = {name: min(wanted[name], history[1][name]) for name in sizes}
            assert sum(used.values()) <= max(rest + 25 * len(sizes), sum(least.values())), seed
            for name in sizes:
                others = sum(1.15 * min(wanted[other], quotas[other]) + 50 for other in sizes if other != name)
                assert quotas[name] >= min(rest - others, most[name]), seed
