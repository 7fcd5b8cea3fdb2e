"""CPU preferences: their syntax, their rejections, and what changes them. See also `reconcile/test_preferences_model.py`."""

from dataclasses import replace

import pytest

from pinfold.checkpoints.formats.state import decode, encode
from pinfold.checkpoints.repair.apply import plan_repair, with_all_steps
from pinfold.checkpoints.repair.plan import Change
from pinfold.enforcement.rules.intents import CgroupOptions, intent
from pinfold.explain.rules.waiting import WaitingPods
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import CPU_PREFERENCES, HIDE_HYPERTHREADS
from pinfold.model.state import State
from pinfold.pods.desired import DesiredPod
from pinfold.pods.lint.resources import lint_pod
from pinfold.policies.accepted_cpus import describe_unmet
from pinfold.policies.grants import fresh
from pinfold.policies.managers import ManagerConfig, policy_in_force, start
from pinfold.policies.pods.cpu_preferences import requested_preferences
from pinfold.policies.resize.state import Actuation
from pinfold.reconcile.adoption import EffectiveCpuset, Running, recover
from pinfold.reconcile.decide import decide, settle
from pinfold.reconcile.observation import Observation
from pinfold.topology.machine import RawCPU, discover
from tests.harness.machines import read_machine
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed
from tests.harness.states import EPOCH
from tests.reconcile.resizing import EXCLUSIVE, capacity
from tests.topology.sysfs.sysfs_machines import FIXTURES


def wanting(name, cpus, text="", **annotations):
    pod = named(name, guaranteed(str(cpus), "64Mi"))
    return replace(pod, annotations={CPU_PREFERENCES: text, **annotations} if text else annotations)


class Node:
    """By default, CPUs n and n + 16 are one core, and each of the two NUMA nodes has eight cores. CPU 0 is reserved."""

    def __init__(self, source="kubelet", machine="two-socket-smt", **config):
        config = ManagerConfig("static", reserved_cpus=CPUSet.parse("0"), **{"feature_gates": EXCLUSIVE, **config})
        self.machine = read_machine(FIXTURES / machine)
        self.managers, self.source = start(self.machine, config), source
        self.capacity, self.pods, self.refused = capacity("cpu=99 memory=1Ti"), {}, {}
        self.state = State(EPOCH, grants=fresh(self.managers))

    @property
    def seen(self):
        return Observation([DesiredPod(each, self.source) for each in self.pods.values()])

    def run(self, *pods, retry=False):
        self.pods |= {each.name: each for each in pods}
        plan = decide(self.managers, self.capacity, self.state, self.seen, self.refused, retry=retry)
        self.state, self.refused = decode(encode(settle(plan.state, Actuation()).state)), plan.refused
        return self

    def held(self, uid):
        return str(self.state.grants.cpu.held_by(uid))

    def cpuset(self, uid, container="app"):
        pods, options = {uid: self.state.pods[uid].pod}, CgroupOptions(topology=self.managers.machine.topology)
        return str(intent(ContainerCgroup(uid, container), self.state.grants, pods, options).settings.cpus)

    def unmet(self, uid):
        return describe_unmet(self.managers, self.state.grants, self.state.pods[uid].pod)

    def take_offline_and_repair(self, text):
        was, old = policy_in_force(self.managers, self.managers.config), self.machine
        cpus = (each for each in old.topology.cpus if each.id not in CPUSet.parse(text))
        topology = discover(RawCPU(each.id, each.core, each.socket, each.numa, each.uncore) for each in cpus)
        self.managers = start(replace(old, topology=topology), self.managers.config)
        change = Change(was, policy_in_force(self.managers, self.managers.config))
        self.state = with_all_steps(
            self.state, plan_repair(self.managers, self.state.grants, self.state.pods, change), change
        )


@pytest.mark.parametrize(
    ("annotations", "hint"),
    [
        ({CPU_PREFERENCES: "whole-core"}, "'whole-core' is not a CPU preference; use whole-cores, "),
        ({CPU_PREFERENCES: "whole-cores," * 100}, "longer than 1000 characters"),
        ({CPU_PREFERENCES: "numa-node=-1"}, "is not a CPU preference"),
        ({CPU_PREFERENCES: "near=../../etc"}, "is not a CPU preference"),
        ({CPU_PREFERENCES: "one-thread-per-core=other"}, "no container 'other'"),
        ({CPU_PREFERENCES: "performance-cores,efficiency-cores"}, "choose either"),
        ({CPU_PREFERENCES: "numa-node=0,near=eth0"}, "use only one"),
        ({CPU_PREFERENCES[:-1]: "whole-cores"}, f"use {CPU_PREFERENCES}"),
        ({HIDE_HYPERTHREADS: "yes"}, '"true" or "false"'),
        ({f"{HIDE_HYPERTHREADS}/container.other": "true"}, "one of its containers"),
    ],
)
def test_invalid_preference_is_reported_everywhere(annotations, hint):
    pod = wanting("p", 2, **annotations)
    assert hint in Node("manifests").run(pod).refused["default/p"].hint
    unplaced = Node().run(pod).state.pods["p"].unplaced
    assert (unplaced.reason, hint in unplaced.message) == ("InvalidCPUPreference", True)
    assert [(each.severity, hint in each.advice) for each in lint_pod(pod, Node().managers.gates)] == [("error", True)]


def test_annotation_of_nri_plugins_does_not_stop_a_pod_in_the_shared_pool():
    pod, node = replace(named("p", app("cpu=1")), annotations={HIDE_HYPERTHREADS: "yes"}), Node("manifests")
    assert "p" in node.run(pod).state.pods
    assert [each.severity for each in lint_pod(pod, node.managers.gates) if each.rule == "cpu-preferences"] == [
        "warning"
    ]


def test_most_specific_annotation_of_nri_plugins_wins():
    annotations = {HIDE_HYPERTHREADS: "true", f"{HIDE_HYPERTHREADS}/container.b": "false"}
    pod = replace(named("p", guaranteed("2", name="a"), guaranteed("2", name="b")), annotations=annotations)
    node = Node().run(pod)
    assert (str(requested_preferences(pod)), node.cpuset("p", "a"), node.cpuset("p", "b")) == (
        "one-thread-per-core=a",
        "1",
        "2,18",
    )


@pytest.mark.parametrize(
    ("machine", "text", "message"),
    [
        ("two-socket-smt", "performance-cores", "cannot tell performance and efficiency cores apart"),
        ("q-no-l3", "one-l3-cache", "the kernel reports no L3 cache"),
        ("two-socket-smt", "numa-node=2", "no CPUs on NUMA node 2"),
        ("two-socket-smt", "near=eth0", "the NUMA node of the pod's device is unknown"),
    ],
)
def test_preference_that_the_machine_cannot_meet_is_rejected(machine, text, message):
    refused = Node("manifests", machine).run(wanting("p", 1, text)).refused["default/p"]
    assert (refused.reason, message in refused.message) == ("CPUPreferenceUnavailable", True)


def test_rejection_says_what_would_fit():
    node = Node("manifests").run(wanting("a", 9, "numa-node=1"), wanting("b", 8, "whole-cores,numa-node=1"))
    refused = node.refused["default/b"]
    assert refused.message.endswith("the pod requires whole cores on NUMA node 1, where 6 CPUs are free")
    waiting = WaitingPods(node.managers, node.capacity, node.state, Observation(), node.refused)
    assert waiting.advised["default/b"].hint == "request at most 6 CPUs, or wait for other pods to terminate"


def test_whole_cores_avoid_the_siblings_of_other_pods_and_leave_them_their_single_threads():
    node = Node().run(wanting("a", 1), wanting("b", 1), wanting("whole", 2, "whole-cores"), wanting("c", 1))
    assert [node.held(name) for name in ("a", "b", "whole", "c")] == ["16", "1", "2,18", "17"]


def test_free_threads_of_different_cores_are_no_whole_core():
    node = Node(
        cpu_options={"distribute-cpus-across-cores": "true"}, feature_gates={"CPUManagerPolicyAlphaOptions": True}
    )
    node.run(wanting("a", 7, "one-l3-cache"), wanting("b", 7, "one-l3-cache"), wanting("c", 8, "one-l3-cache"))
    free = node.state.grants.cpu.default - node.managers.cpu.reserved
    whole = CPUSet.of(cpu for cpu in free if cpu ^ 16 in free)
    assert len(free) > len(whole) + 2
    node.run(wanting("whole", len(whole) + 2, "whole-cores"))
    assert node.state.pods["whole"].unplaced.reason == "SMTAlignmentError"


def test_pod_of_a_kubelet_cannot_choose_its_numa_node_even_by_a_resize():
    assert Node().run(wanting("p", 2, "numa-node=1")).state.pods["p"].unplaced.reason == "CPUPreferenceUnavailable"
    node = Node(memory_policy="Static", reserved_memory={0: {"memory": 1 << 30}})
    node.run(wanting("p", "1500m", "numa-node=1")).run(wanting("p", 2, "numa-node=1"))
    assert (node.held("p"), "cannot choose its NUMA node" in node.state.pods["p"].degraded.message) == ("", True)


def test_pod_without_exclusive_cpus_is_rejected_on_a_host_and_reported_beside_a_kubelet():
    pod = replace(named("p", app("cpu=1")), annotations={CPU_PREFERENCES: "whole-cores"})
    assert "gets no exclusive CPUs" in Node("manifests").run(pod).refused["default/p"].message
    node = Node().run(pod)
    assert (node.state.pods["p"].unplaced, "have no effect" in node.unmet("p")) == (None, True)


def test_corrected_annotation_places_a_waiting_pod():
    assert Node().run(wanting("p", 2, "typo")).run(wanting("p", 2, "one-thread-per-core")).cpuset("p") == "1"


@pytest.mark.parametrize(
    "annotations", [{HIDE_HYPERTHREADS: "true"}, {"pinfold.dev/granted-cpu-preferences": "one-thread-per-core"}]
)
def test_pod_that_got_its_cpus_without_a_preference_does_not_move(annotations):
    """A stored pod can have the annotation of nri-plugins, although its CPUs were chosen without it."""
    node = Node().run(wanting("p", 2)).run(wanting("p", 2, **annotations))
    assert node.cpuset("p") == "1,17"
    assert node.run(wanting("p", 3, **annotations)).cpuset("p") == node.held("p") == "1,16-17"
    assert ("recreate the pod" in node.unmet("p")) == (HIDE_HYPERTHREADS in annotations)


def test_granted_preferences_outlast_their_annotation():
    node = Node().run(wanting("p", 2, "one-thread-per-core")).run(wanting("p", 4))
    assert (node.held("p"), node.cpuset("p"), "recreate the pod" in node.unmet("p")) == ("1-2,17-18", "1-2", True)


def test_increase_that_does_not_fit_is_not_made_up_from_the_shared_pool():
    node = Node().run(wanting("p", 2, "one-l3-cache")).run(wanting("p", 20, "one-l3-cache"))
    assert node.cpuset("p") == "1,17"
    assert "requires CPUs of one L3 cache" in node.state.pods["p"].degraded.message


def test_waiting_resize_reserves_only_cpus_that_it_accepts():
    node = Node("manifests").run(wanting("p", 2, "numa-node=1"), wanting("other", 12, "numa-node=1"))
    node.run(wanting("p", 8, "numa-node=1")).run(wanting("near", 1, "numa-node=1"), wanting("far", 15))
    assert (list(node.refused), node.held("far")) == (["default/near"], "1-7,16-23")


def test_repair_replaces_a_lost_core_with_an_accepted_one():
    node = Node().run(
        wanting("single", 2),
        wanting("p", 4, "one-thread-per-core,one-l3-cache"),
        wanting("odd", 2),
        wanting("x", 1),
        wanting("y", 1),
    )
    node.take_offline_and_repair("2,18")
    assert (node.held("p"), node.cpuset("p"), node.state.pods["p"].degraded) == ("3,6,19,22", "3,6", None)


def test_core_with_an_offline_thread_is_replaced_as_a_whole():
    node = Node().run(wanting("p", 4, "one-thread-per-core"))
    node.take_offline_and_repair("1")
    assert (node.held("p"), node.cpuset("p"), node.state.pods["p"].degraded) == ("2-3,18-19", "2-3", None)


def test_sibling_takes_over_from_an_offline_thread_if_no_core_is_free():
    node = Node().run(wanting("p", 4, "one-thread-per-core"), wanting("rest", 26))
    node.take_offline_and_repair("1")
    assert (node.held("p"), node.cpuset("p"), node.state.pods["p"].degraded.reason) == (
        "2,17-18",
        "2,17",
        "CPUsMissing",
    )


def test_pin_gets_its_thread_back_after_a_repair_has_given_it_up():
    node = Node("manifests").run(replace(wanting("p", 4, "whole-cores"), uid="pin.p"), wanting("rest", 26))
    node.take_offline_and_repair("1")
    assert node.run().held("pin.p") == "2,17-18"
    node.take_offline_and_repair("")
    assert (node.run(retry=True).held("pin.p"), node.state.pods["pin.p"].degraded) == ("1-2,17-18", None)


@pytest.mark.parametrize(("observed", "held"), [("4-5", "4-5,20-21"), ("4-5,20-21", "4-5,20-21"), ("4-7", "4-7")])
def test_lost_state_is_recovered_without_changing_a_cpuset(observed, held):
    node = Node()
    node.pods = {"p": wanting("p", 4, "one-thread-per-core")}
    running = Running({"p": {"app": EffectiveCpuset(CPUSet.parse(observed), 0b11)}})
    node.state, _ = recover(node.managers, node.capacity, node.state, node.seen, running, {})
    assert (node.run().held("p"), node.cpuset("p")) == (held, observed)
