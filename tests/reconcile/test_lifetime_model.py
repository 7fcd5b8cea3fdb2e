"""Generated histories of a node, checked against the rules of `lifetime_model.py`."""

import pytest

from tests.harness.machines import EVERY, UNUSUAL
from tests.reconcile.lifetime_model import FRACTION_STEPS, GPULife, live


@pytest.mark.parametrize(
    ("seeds", "captured"),
    [
        pytest.param(range(4), (), id="quick"),
        pytest.param(range(4, 60), (), id="long", marks=pytest.mark.long),
        pytest.param([400], (), id="misaligned-init-container", marks=pytest.mark.long),
        pytest.param([1522, 2156], (), id="repaired-init-container", marks=pytest.mark.long),
        pytest.param([1463, 4113], (), id="decrease-with-half-cores", marks=pytest.mark.long),
        pytest.param([4092], (), id="room-of-a-later-pod", marks=pytest.mark.long),
        pytest.param(range(12), UNUSUAL, id="unusual", marks=pytest.mark.long),
        pytest.param(range(5000), (), id="exhaustive", marks=pytest.mark.exhaustive),
        pytest.param(range(300), EVERY, id="every-machine", marks=pytest.mark.exhaustive),
    ],
)
def test_allocations_match_their_requests_and_policies_for_life(seeds, captured) -> None:
    for seed in seeds:
        live(seed, captured)


@pytest.mark.long
@pytest.mark.parametrize(
    "seed", [3593, 4350, 3128], ids=["offline-container", "offline-containers", "fits-with-less-room"]
)
def test_rare_histories_keep_the_rules(seed) -> None:
    """These seeds need the simpler init containers with which they were found."""
    live(seed, (), varies_init=False)


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(2), id="quick"),
        pytest.param([*range(2, 20), 31, 176], id="long", marks=pytest.mark.long),
        pytest.param(range(20, 200), id="exhaustive", marks=pytest.mark.exhaustive),
    ],
)
def test_pods_with_several_gpus_keep_the_rules(seeds) -> None:
    for seed in seeds:
        live(seed, (), GPULife)


@pytest.mark.parametrize(
    ("seeds", "captured"),
    [
        pytest.param(range(3), (), id="quick"),
        pytest.param(range(3, 40), (), id="long", marks=pytest.mark.long),
        pytest.param(range(12), UNUSUAL, id="unusual", marks=pytest.mark.long),
        pytest.param([92], (), id="one-cpu-for-each-neighbor", marks=pytest.mark.long),
        pytest.param([2], EVERY, id="uneven-cores", marks=pytest.mark.long),
        pytest.param(range(2000), (), id="exhaustive", marks=pytest.mark.exhaustive),
        pytest.param(range(200), EVERY, id="every-machine", marks=pytest.mark.exhaustive),
    ],
)
def test_containers_keep_a_first_cpu_through_fractions(seeds, captured) -> None:
    for seed in seeds:
        live(seed, captured, steps=FRACTION_STEPS)


@pytest.mark.long
@pytest.mark.parametrize("seed", [22, 47, 48, 56])
def test_container_with_gpus_on_two_numa_nodes_keeps_a_first_cpu(seed) -> None:
    live(seed, (), GPULife, steps=FRACTION_STEPS)
