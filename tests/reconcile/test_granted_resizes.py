"""Resizes that a kubelet has granted: fractional requests, the CPUs that a shrinking container keeps, and waiting for room."""

from dataclasses import replace

import pytest

from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import PodProblem, Resize, ResizeState
from pinfold.pods.desired import DesiredPod
from pinfold.policies.available import available
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.tokens.cpu_tokens import free_cpus
from tests.harness.machines import read_machine
from tests.harness.nodes import PODS_ON, memory_of, named
from tests.harness.pods import app, guaranteed, init, sized
from tests.policies.cpu_machines import regular
from tests.reconcile.granted_node import Node
from tests.reconcile.resizing import capacity
from tests.topology.sysfs.sysfs_machines import FIXTURES

HYBRID = read_machine(FIXTURES / "hybrid-p-e-cores").topology  # four cores with two threads, and four with one


def both(text):
    return sized(text, text)


@pytest.mark.parametrize("memory_policy", ["None", "Static"])
@pytest.mark.parametrize(("old", "new"), [("1", "2500m"), ("3", "1500m"), ("1", "100m")])
def test_fractional_request_moves_a_container_to_the_shared_pool_and_a_whole_number_pins_it(old, new, memory_policy):
    here = Node(memory_policy=memory_policy)
    here.put("a", old)
    here.put("a", new)
    assert (here.cpus, here.mark("a"), here.events) == ("shared=0-7", "", [("Unpinned", True)])
    assert memory_of(here.state.grants, "a") == ("app=1@0" if memory_policy == "Static" else "")
    here.put("a", "2")
    assert (here.cpus, here.mark("a")) == ("a/app=1-2 shared=0,3-7", "")
    assert not here.state.pods["a"].first.is_unpinned


@pytest.mark.parametrize("names", [("low", "high"), ("high", "low")])
def test_last_free_cpu_goes_to_the_resize_with_the_highest_priority(names):
    here = Node(topology=regular(4))
    priorities = {"low": 1, "high": 100}
    for cpus in ("1", "2"):
        for name in names:
            pod = replace(named(name, guaranteed(cpus)), priority=priorities[name])
            here.pods[name] = DesiredPod(pod, "kubelet", running="app")
        here.reconcile()
    assert {name: len(here.state.grants.cpu.held_by(name)) for name in names} == {"low": 1, "high": 2}


def test_other_containers_keep_their_cpus():
    here = Node()
    here.put("a", "2", "1Gi", guaranteed("1", name="log"))
    here.put("a", "1500m", "1Gi", guaranteed("1", name="log"))
    assert here.cpus == "a/log=1 shared=0,2-7"
    assert here.cgroup(ContainerCgroup("a", "app")) == ("0,2-7", 150_000)
    here.put("a", "2", "1Gi", guaranteed("1", name="log"))
    assert here.cpus == "a/log=1 a/app=2-3 shared=0,4-7"


def test_running_init_container_moves_to_the_shared_pool_and_back():
    here = Node()
    for cpus, expected in ("2", "a/init=1-2 a/app=1 shared=0,3-7"), ("1500m", "a/app=1 shared=0,2-7"), ("3", "1-3"):
        here.put("a", "1", "1Gi", init(*[f"cpu={cpus} memory=1Gi"] * 2))
        assert expected in here.cpus


@pytest.mark.parametrize("memory_policy", ["None", "Static"])
def test_pod_level_allocation_follows_the_pod_level_request(memory_policy):
    here = Node(topology_scope="pod", feature_gates=PODS_ON, memory_policy=memory_policy)
    for total, own, expected in [
        ("3", "1", "a/app=1 a/log=2-3 a=1-3 shared=0,4-7"),
        ("3", "500m", "a/log=1-3 a/app=1-3 a=1-3 shared=0,4-7"),
        ("3", "2", "a/log=3 a/app=1-2 a=1-3 shared=0,4-7"),
        ("2500m", "2", "shared=0-7"),
        ("3", "2", "a/log=3 a/app=1-2 a=1-3 shared=0,4-7"),
    ]:
        here.put("a", own, "1Gi", app(name="log"), resources=both(f"cpu={total} memory=2Gi"))
        assert (set(here.cpus.split()), here.mark("a")) == (set(expected.split()), "")


def test_container_is_pinned_again_beside_its_device():
    here = Node()
    here.gpus["a"] = (2,)
    for cpus in ("2", "1500m", "2"):
        here.put("a", cpus, "1Gi", guaranteed("1", name="log"))
    assert here.cpus == "a/log=1 a/app=4-5 shared=0,2-3,6-7"


def test_cpus_are_released_although_the_memory_increase_does_not_fit():
    here = Node(memory_policy="Static")
    here.put("a", "2")
    here.put("b", "1", "5Gi")
    here.put("a", "1", "4Gi")
    assert (here.cpus, here.mark("a")) == ("a/app=1 b/app=3 shared=0,2,4-7", "ResizeDoesNotFit")
    here.put("a", "500m", "4Gi")
    assert (here.cpus, here.mark("a")) == ("b/app=3 shared=0-2,4-7", "ResizeDoesNotFit")


def test_allocation_that_an_earlier_version_kept_is_released_at_startup():
    here = Node()
    here.put("a", "2")
    here.pods["a"] = replace(here.pods["a"], pod=named("a", guaranteed("1500m")))
    frozen = replace(here.state.pods["a"], pod=here.pods["a"].pod, degraded=PodProblem("PinsKept", "unchanged"))
    here.state = replace(here.state, pods={"a": frozen})
    here.reconcile()
    assert (here.cpus, here.mark("a"), here.events) == ("shared=0-7", "", [("Unpinned", True)])


@pytest.mark.parametrize(("cpus", "reason", "left"), [("3", "ResizeDoesNotFit", 0), ("5", "PinsKept", 1)])
def test_container_also_runs_on_the_shared_pool_while_it_lacks_cpus(cpus, reason, left):
    """Only a resize that can fit reserves room."""
    here = Node()
    here.put("a", "1")
    here.put("b", "1")
    here.put("a", cpus)
    assert here.mark("a") == reason
    assert here.cgroup(ContainerCgroup("a", "app")) == ("0-1,3-7", int(cpus) * 100_000)
    assert free_cpus(here.managers, here.state) == {0: left, 1: 4}


def test_pod_level_allocation_also_runs_on_the_shared_pool_while_it_lacks_cpus():
    here = Node(topology_scope="pod", feature_gates=PODS_ON)
    here.put("a", "1", "1Gi", app(name="log"), resources=both("cpu=2 memory=2Gi"))
    here.put("b", "1")
    here.put("a", "1", "1Gi", app(name="log"), resources=both("cpu=3 memory=2Gi"))
    assert here.cgroup(PodCgroup("a")) == ("0-2,4-7", 300_000)
    assert here.cgroup(ContainerCgroup("a", "log"))[0] == "0,2,4-7"
    assert here.cgroup(ContainerCgroup("a", "app"))[0] == "1"


def test_pod_level_memory_is_released_although_a_container_cannot_leave_the_pod_shared_pool():
    here = Node(topology_scope="pod", memory_policy="Static", feature_gates=PODS_ON)
    here.put("a", "500m", "3Gi", app(name="log"), resources=both("cpu=2 memory=4Gi"))
    here.put("a", "4", "1Gi", app(name="log"), resources=both("cpu=5 memory=2Gi"))
    assert [block.size for block in here.state.grants.memory.pod_entries["a"]] == [2 << 30]
    assert (here.mark("a"), here.cpus) == ("PinsKept", "a/log=1-2 a/app=1-2 a=1-2 shared=0,3-7")


@pytest.mark.parametrize(("total", "own"), [(6, 4), (6, 3), (4, 2), (4, 1)])
def test_pod_shrinks_to_whole_cores_around_a_container_with_half_a_core(total, own):
    options = {"full-pcpus-only": "true"}
    here = Node("best-effort", regular(16, smt=2), topology_scope="pod", cpu_options=options, feature_gates=PODS_ON)
    others = guaranteed("1", name="proxy"), app(name="log")
    here.put("a", "6", "1Gi", *others, resources=both("cpu=8 memory=4Gi"))
    proxy = here.state.grants.cpu.entries["a"]["proxy"]
    here.put("a", str(own), "1Gi", *others, resources=both(f"cpu={total} memory=4Gi"))
    cpu = here.state.grants.cpu
    assert (here.mark("a"), len(cpu.held), cpu.entries["a"]["proxy"]) == ("", total, proxy)
    assert here.managers.machine.topology.whole_cores_of(cpu.held) == cpu.held


def test_request_that_would_split_a_core_is_rounded_up():
    here = Node("none", regular(16, smt=2), cpu_options={"full-pcpus-only": "true"})
    here.put("a", "6")
    here.put("a", "3")
    assert (len(here.state.grants.cpu.held), here.mark("a")) == (4, "PinsKept")


def test_waiting_resize_gets_the_cpus_of_a_later_pod_that_shrinks():
    here = Node()
    here.put("a", "1")
    here.put("b", "2")
    here.put("a", "2")
    here.put("b", "1")
    assert (here.cpus, here.mark("a")) == ("a/app=1,3 b/app=2 shared=0,4-7", "")


@pytest.mark.parametrize("memory_policy", ["None", "Static"])
def test_shrinking_container_keeps_cpus_of_its_first_allocation(memory_policy):
    here = Node("best-effort", memory_policy=memory_policy)
    for cpus in ("3", "4", "1"):
        here.put("a", cpus)
    assert here.state.grants.cpu.held <= CPUSet.parse("1-3")


@pytest.mark.parametrize(("gpus", "cpus", "by_node"), [((2,), "2", [0, 2]), ((1,), "2", [2, 0]), ((1, 2), "2", [1, 1])])
def test_shrinking_container_keeps_cpus_beside_its_devices(gpus, cpus, by_node):
    here = Node("best-effort")
    here.gpus["a"] = gpus
    here.put("a", "6")
    here.put("a", cpus)
    assert [len(here.state.grants.cpu.held & CPUSet.parse(each)) for each in ("0-3", "4-7")] == by_node


@pytest.mark.parametrize("policy", ["single-numa-node", "restricted"])
def test_new_pods_leave_the_room_of_a_waiting_resize(policy):
    here = Node(policy)
    for name, cpus in ("db", "1"), ("old-1", "1"), ("old-2", "1"), ("db", "3"):
        here.put(name, cpus)
    here.delete("old-1")
    here.put("new-1", "1")
    assert available(here.managers, here.state.grants, here.state.pods.values()) == {0: {"cpu": 0}, 1: {"cpu": 3}}
    here.put("new-2", "3")
    here.put("late", "1")
    assert (
        "; held by the deferred resize of default/db (1 CPU on NUMA node 0)" in here.state.pods["late"].unplaced.message
    )
    here.delete("old-2")
    assert here.cpus == "db/app=1-3 new-1/app=4 new-2/app=5-7 shared=0"


def test_new_pods_leave_the_memory_of_a_waiting_resize():
    here = Node(memory_policy="Static")
    for name, memory in ("db", "1Gi"), ("old-1", "3Gi"), ("old-2", "3Gi"), ("db", "7Gi"):
        here.put(name, "500m", memory)
    here.delete("old-1")
    here.put("new", "500m", "3Gi")
    here.delete("old-2")
    assert [memory_of(here.state.grants, name) for name in ("db", "new")] == ["app=7@0", "app=3@1"]


@pytest.mark.parametrize("end", ["withdrawn", "terminating"])
def test_room_is_free_again_when_the_resize_no_longer_waits(end):
    here = Node()
    for name, cpus in ("db", "1"), ("old", "1"), ("full", "4"), ("db", "3"), ("late", "1"):
        here.put(name, cpus)
    assert here.mark("late") == "TopologyAffinityError"
    pod = here.pods["db"].pod
    pod = (
        named("db", guaranteed("1")) if end == "withdrawn" else replace(pod, deletion_timestamp="2026-01-01T00:00:00Z")
    )
    seen = Observation([replace(here.pods["db"], pod=pod), *list(here.pods.values())[1:]], now_seconds=99.0)
    assert decide(here.managers, capacity("cpu=64"), here.state, seen, {}).state.pods["late"].unplaced is None


def test_pod_takes_the_room_of_a_resize_that_the_kubelet_deferred_only_if_it_fits_nowhere_else():
    """Otherwise the pod would wait for the resize, and the kubelet would defer the resize because of the pod."""
    here = Node()
    here.put("db", "1", resize=Resize(ResizeState.DEFERRED, desired=named("db", guaranteed("3"))))
    here.put("first", "2")
    here.put("second", "2")
    here.put("third", "2")
    assert here.cpus == "db/app=1 first/app=4-5 second/app=6-7 third/app=2-3 shared=0"


def test_decrease_that_would_split_one_of_several_uneven_cores_is_rounded_up():
    here = Node("none", HYBRID, cpu_options={"full-pcpus-only": "true"}, memory_policy="Static")
    here.put("b", "4")
    here.put("a", "6", "4Gi")
    assert here.cpus == "a/app=2-7 b/app=8-11 shared=0-1"
    here.put("a", "3", "2Gi")
    assert (len(here.state.grants.cpu.held_by("a")), memory_of(here.state.grants, "a")) == (4, "app=2@0")
    assert here.mark("a") == "PinsKept"


def test_cpu_that_is_kept_for_a_whole_core_does_not_lower_the_quota_of_another_container():
    here = Node("none", regular(16, smt=2), cpu_options={"full-pcpus-only": "true"})
    for cpus in ("4", "3"):
        here.put("a", cpus, "1Gi", guaranteed("1500m", name="log"))
    assert len(here.state.grants.cpu.held) == 4
    assert [here.cgroup(ContainerCgroup("a", name))[1] for name in ("app", "log")] == [300_000, 150_000]
