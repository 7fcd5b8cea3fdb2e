"""Random arrivals, departures and resizes. test_lifetime_model.py adds the events that change the node."""

import pytest

from tests.harness.machines import EVERY, UNUSUAL, UNUSUAL_SHARED
from tests.policies.resize_model import Model


def seeds(quick: int, long: int):
    return pytest.mark.parametrize(
        ("numbers", "captured"),
        [
            pytest.param(range(quick), (), id="quick"),
            pytest.param(range(quick, long), (), id="long", marks=pytest.mark.long),
            pytest.param(range(long, 50 * long), (), id="exhaustive", marks=pytest.mark.exhaustive),
            pytest.param(range(quick), UNUSUAL, id="unusual"),
            pytest.param(range(quick, long // 3), UNUSUAL, id="unusual-long", marks=pytest.mark.long),
            pytest.param(range(3 * long // 10), UNUSUAL_SHARED, id="unusual-shared", marks=pytest.mark.shared),
            pytest.param(range(5 * long), EVERY, id="every-machine", marks=pytest.mark.exhaustive),
        ],
    )


@pytest.mark.sampled(every=2)
@seeds(3, 100)
def test_resizes_keep_their_invariants(numbers, captured) -> None:
    for seed in numbers:
        model = Model(seed, captured)
        print(model.label)
        for _ in range(30):
            before, choice = model.state, model.random.random()
            name = model.random.choice(list(model.state.pods)) if model.state.pods else ""
            if not name or choice < 0.3:
                model.arrive()
                model.check_memory_without_cpus_is_used_last(before)
            elif choice < 0.45:
                model.leave(name)
            else:
                model.request(model.build(name, model.random.choice([2, 6, 12]), 0.25))
                model.check_shrink_keeps_the_closest_cpus(before, name)
            model.check_accounts()
            model.check_available_is_admitted()
            model.check_reservations_are_bounded()
            model.check_shortages()
            if model.source == "kubelet":
                model.check_containers_can_use_what_is_granted()
        model.check_nothing_is_left_to_do()


@pytest.mark.sampled(every=2)
@seeds(60, 400)
def test_resize_that_fits_once_its_neighbors_have_left_completes_whatever_arrives(numbers, captured) -> None:
    tried = 0
    for seed in numbers:
        model = Model(seed, captured)
        for _ in range(2 * min(len(model.nodes), 8)):
            model.arrive(fractions=0.2)
        for name in [name for name in model.pods if name not in model.state.pods or model.is_waiting(name)]:
            model.leave(name)
        if not (name := next(iter(model.pods), "")):
            continue
        model.request(model.build(name, model.random.choice([6, 6, 12]), 0))
        neighbors, quiet = [each for each in model.pods if each != name], model.fork()
        for each in neighbors:
            quiet.leave(each)
        if not model.is_waiting(name) or quiet.is_waiting(name):
            continue
        tried += 1
        model.random.shuffle(neighbors)
        for each in neighbors:
            model.arrive(fractions=0)
            model.leave(each)
            model.arrive(fractions=0)
        if quiet.memory_nodes(name) & ~model.memory_nodes(name):
            # Memory spans NUMA nodes only if no other pod has any there, and a reservation keeps no small pod away.
            while blocking := model.blocking_pod(name):
                model.leave(blocking)
        assert not model.is_waiting(name), model.label
    assert tried >= len(numbers) // 12, "too few seeds have a resize that waits"
