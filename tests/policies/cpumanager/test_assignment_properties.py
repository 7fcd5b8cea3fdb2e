"""Property tests of CPU selection on even and uneven machines, including agreement with the reference implementation."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import CPUSet
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs, PickOptions, take_cpus
from pinfold.topology.machine import CPUTopology, RawCPU, discover
from tests.policies.cpu_machines import regular
from tests.policies.cpumanager.reference_take_cpus import reference_take_cpus

Pick = tuple[CPUTopology, CPUSet, int, PickOptions]

options = st.builds(
    PickOptions,
    distribute_across_numa=st.booleans(),
    distribute_across_cores=st.booleans(),
    prefer_uncore=st.booleans(),
    cpu_group_size=st.sampled_from([1, 2, 4]),
)


@st.composite
def even_machines(draw: st.DrawFn) -> CPUTopology:
    sockets, nodes = draw(st.sampled_from([(1, 1), (1, 4), (2, 1), (2, 2), (2, 4), (2, 6), (4, 2), (4, 4)]))
    smt = draw(st.sampled_from([1, 2, 4]))
    cores = 12 if nodes == 6 else 4 * draw(st.integers(1, 4))
    return regular(cores * smt, sockets=sockets, numa=nodes, smt=smt, cache_cores=draw(st.sampled_from([0, 1, 2, 3])))


@st.composite
def any_machines(draw: st.DrawFn) -> CPUTopology:
    """Generate machines with cores of one to four threads, in which nodes, sockets and caches overlap at random."""
    cores = draw(st.lists(st.tuples(*[st.integers(0, 3)] * 3, st.integers(1, 4)), min_size=1, max_size=12))
    threads = [(core, place) for core, place in enumerate(cores) for _ in range(place[3])]
    ids = draw(st.permutations(range(len(threads))))
    return discover(
        RawCPU(cpu, core, socket=place[0], numa=place[1], uncore=place[2])
        for cpu, (core, place) in zip(ids, threads, strict=True)
    )


@st.composite
def selection_inputs(draw: st.DrawFn, machines: st.SearchStrategy[CPUTopology]) -> Pick:
    topology = draw(machines)
    ids = [cpu.id for cpu in topology.cpus]
    taken = draw(st.one_of(st.just(set()), st.sets(st.sampled_from(ids))))
    available = CPUSet.of(cpu for cpu in ids if cpu not in taken)
    return topology, available, draw(st.integers(0, len(available))), draw(options)


@given(selection_inputs(st.one_of(even_machines(), any_machines())), st.integers(0, 6))
def test_selection_has_requested_size_and_only_free_cpus(pick: Pick, floor: int) -> None:
    topology, available, n, way = pick
    picked = take_cpus(topology, available, n, way, min_numa_nodes=floor)
    assert len(picked) == n
    assert picked <= available


@given(selection_inputs(any_machines()))
def test_selection_is_deterministic(pick: Pick) -> None:
    topology, available, n, way = pick
    again = discover(RawCPU(cpu.id, cpu.core, cpu.socket, cpu.numa, cpu.uncore) for cpu in reversed(topology.cpus))
    assert take_cpus(again, CPUSet.of(reversed(list(available))), n, way) == take_cpus(topology, available, n, way)


@given(selection_inputs(any_machines()), st.integers(1, 5))
def test_request_for_more_cpus_than_are_free_is_rejected(pick: Pick, excess: int) -> None:
    topology, available, _, way = pick
    with pytest.raises(NotEnoughCPUs):
        take_cpus(topology, available, len(available) + excess, way)


@given(selection_inputs(even_machines()))
def test_selection_matches_reference_on_symmetric_topologies(pick: Pick) -> None:
    assert take_cpus(*pick) == reference_take_cpus(*pick)


@given(selection_inputs(any_machines()))
def test_selection_matches_reference_on_asymmetric_topologies(pick: Pick) -> None:
    assert take_cpus(*pick) == reference_take_cpus(*pick)


@given(selection_inputs(even_machines()), st.integers(2, 6))
def test_selection_is_unchanged_if_minimum_numa_node_count_is_already_met(pick: Pick, floor: int) -> None:
    topology, available, n, way = pick
    plain = take_cpus(topology, available, n, way)
    nodes = sum(1 for node in topology.numa_masks.values() if node & plain.mask)
    if not way.distribute_across_numa or nodes >= floor:
        assert take_cpus(topology, available, n, way, min_numa_nodes=floor) == plain
