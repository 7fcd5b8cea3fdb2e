"""New exclusive CPUs avoid the CPUs to which host units are confined."""

import random

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import PodDevices
from pinfold.model.state import FirstGrant, nodes_of
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.grants import fresh
from pinfold.policies.host_units.avoidance import with_confined_cpus
from pinfold.policies.host_units.conflicts import AFFINITY, Confinement
from pinfold.policies.resize.pinned import resize_pinned
from pinfold.policies.topologymanager.devices import device_hints
from tests.harness.nodes import admitted, named, node
from tests.harness.pods import guaranteed
from tests.policies.cpu_machines import drawn, regular

MACHINE = drawn("0+1 2+3 |; 4+5 6+7")


def beside(managers, *cpusets):
    units = [Confinement("system.slice/a.service", AFFINITY, CPUSet.parse(str(each))) for each in cpusets]
    return with_confined_cpus(managers, units)


@pytest.mark.parametrize(
    ("units", "count", "config", "expected"),
    [
        pytest.param([], 2, {}, "2-3", id="the kubelet's choice"),
        pytest.param(["2"], 2, {}, "4-5", id="another whole core"),
        pytest.param(["2"], 2, {"topology_policy": "single-numa-node"}, "4-5", id="a whole core on the next NUMA node"),
        pytest.param(["2", "4"], 2, {"topology_policy": "best-effort"}, "6-7", id="several units"),
        pytest.param(["2-4"], 2, {}, "6-7", id="all CPUs of a unit with few"),
        pytest.param(["0-6"], 2, {}, "2-3", id="a housekeeping mask is no obstacle"),
        pytest.param(["1-5"], 2, {}, "2-3", id="nor is one without a reserved CPU"),
        pytest.param(["2", "4-7"], 2, {}, "4-5", id="the last CPU of a unit matters most"),
        pytest.param(["2", "4", "6"], 2, {}, "2-3", id="no core is split"),
        pytest.param(["4"], 4, {}, "4-7", id="no NUMA node is added"),
        pytest.param(["2"], 2, {"memory_policy": "Static"}, "2-3", id="no memory becomes remote"),
        pytest.param(["2"], 7, {}, "1-7", id="a pod that fits is admitted"),
        pytest.param(["2"], 6, {"cpu_options": {"strict-cpu-reservation": "true"}}, "2-7", id="nor on a full node"),
        pytest.param(["1"], 1, {"min_shared_cpus": 7}, "2", id="hidden CPUs count as shared"),
    ],
)
def test_admission_avoids_the_cpus_of_host_units_if_that_costs_no_alignment(units, count, config, expected):
    managers = beside(node(MACHINE, **config), *units)
    assert str(admitted(managers, named("a", guaranteed(count))).cpu.held) == expected


def test_unit_with_most_cpus_keeps_its_last_one():
    managers = beside(node(regular(8)), "1-5")
    assert str(admitted(managers, *(named(name, guaranteed(1)) for name in "abcdef")).cpu.default) == "0,5"


def test_pod_stays_beside_its_device():
    managers = beside(node(MACHINE, topology_policy="best-effort"), "2-3")
    hints = device_hints(0b11, PodDevices({"app": {"example.com/gpu": (1,)}}, {"example.com/gpu": (1, 2)}))
    assert str(admit(managers, fresh(managers), named("a", guaranteed(2)), hints).grants.cpu.held) == "2-3"


def test_growth_avoids_the_cpus_of_host_units():
    managers, old, new = beside(node(regular(8)), "2"), named("a", guaranteed(1)), named("a", guaranteed(3))
    grants = admitted(managers, old)
    after = resize_pinned(managers, grants, FirstGrant.of(grants, "a"), old, new).grants.cpu
    assert (str(after.held), str(after.default)) == ("1,3-4", "0,2,5-7")


@pytest.mark.sampled(every=6)
@pytest.mark.parametrize("seed", range(30))
def test_preference_changes_neither_the_verdict_nor_the_alignment(seed):
    chance, topology = random.Random(seed), regular(32, sockets=2, numa=4, smt=2)
    plain = node(
        topology,
        topology_policy=chance.choice(("none", "best-effort", "restricted", "single-numa-node")),
        topology_scope=chance.choice(("container", "pod")),
        memory_policy=chance.choice(("None", "Static")),
        cpu_options=chance.choice(({}, {"full-pcpus-only": "true"}, {"strict-cpu-reservation": "true"})),
        isolated_cpus=CPUSet.parse(chance.choice(("", "", "14-15,30-31"))),
    )
    units = [CPUSet.of(chance.sample(range(32), chance.choice((1, 1, 2, 20)))) for _ in range(chance.randint(1, 6))]
    managers, grants = beside(plain, *units), fresh(plain)
    for uid in map(str, range(12)):
        pod = named(
            uid, *(guaranteed(chance.choice((1, 2, 2, 4, 6)), name=name) for name in "ab"[: chance.randint(1, 2)])
        )
        usual, result = admit(plain, grants, pod), admit(managers, grants, pod)
        assert (result.admitted, result.message) == (usual.admitted, usual.message)
        grants = result.grants
        assert grants.cpu.default == fresh(plain).cpu.default - grants.cpu.held
        assert sum(each <= grants.cpu.held for each in units) <= sum(each <= usual.grants.cpu.held for each in units)
        for name, cpus in grants.cpu.entries.get(uid, {}).items():
            other = usual.grants.cpu.entries[uid][name]
            assert len(cpus) == len(other)
            assert numa_nodes_of(topology, cpus).bit_count() <= numa_nodes_of(topology, other).bit_count()
            assert len({topology.by_id[cpu].core for cpu in cpus}) <= len({topology.by_id[cpu].core for cpu in other})
            if plain.memory and numa_nodes_of(topology, other) == nodes_of(usual.grants.memory.entries[uid][name]):
                assert numa_nodes_of(topology, cpus) & ~nodes_of(grants.memory.entries[uid][name]) == 0
