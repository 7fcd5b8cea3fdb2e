"""What repairs, waiting resizes and reboots do to a pod, by example. NUMA node 0 has the CPUs 0-7, and CPU 0 is reserved."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from pinfold.checkpoints.repair.apply import with_safe_steps
from pinfold.checkpoints.repair.plan import RepairPlan
from pinfold.checkpoints.store import StateStore
from pinfold.enforcement.target import compute_cgroup_intents
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.cpuset import CPUSet, node_ids
from pinfold.model.devices import NodeDevices
from pinfold.model.state import PodProblem, nodes_of
from pinfold.occupancy.annotations.runtime_status import AgentRuntimeStatus
from pinfold.podresources.values import PassedDevices
from pinfold.podresources.view import PodResourcesViewBuilder
from pinfold.pods.desired import DesiredPod
from pinfold.policies.managers import ManagerConfig, policy_in_force, start
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.resize_reservations import effective_reservations
from pinfold.status.formats.status_json import encode_status
from tests.harness.nodes import GIB, machine, named
from tests.harness.pods import app, guaranteed, init, sidecar, sized
from tests.harness.state_managers import reconcile, rules, started
from tests.policies import nodes
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE

WHOLE_CORES = {"full-pcpus-only": "true"}
SMT = machine(regular(16, smt=2), 16)  # the sibling of CPU n is n + 8
GPU = "example.com/gpu"


class Node:
    """An agent that is restarted from its state file for each step."""

    def __init__(self, directory):
        self.directory, self.pods, self.boots, self.source = directory, {}, 0, "kubelet"
        self.machine, self.devices = machine(regular(16, numa=2), 16), NodeDevices()
        self.instances = {}
        self.config = ManagerConfig(
            cpu_policy="static",
            reserved_cpus=CPUSet.of([0]),
            memory_policy="Static",
            reserved_memory={0: {"memory": GIB}},
            topology_policy="single-numa-node",
            feature_gates=EXCLUSIVE,
        )

    def step(self, action=lambda agent: None):
        self.managers = start(self.machine, self.config)
        under = rules(self.managers, boot_id=str(self.boots), policy=policy_in_force(self.managers, self.config))
        wanted = [DesiredPod(pod, self.source, running="app") for pod in self.pods.values()]
        with started(self.directory, under) as self.agent:
            reconcile(self.agent, wanted=wanted, devices=self.devices, instances=self.instances)
            result = action(self.agent)
            reconcile(self.agent, wanted=wanted, devices=self.devices, instances=self.instances)
        self.state = self.agent.state
        return result

    def run(self, *pods):
        for each in pods:
            self.pods[each.name] = each
            self.step()

    def end(self, name):
        del self.pods[name]
        self.step()

    def configure(self, reserved="", **settings):
        self.config = replace(
            self.config, reserved_cpus=CPUSet.parse(reserved) or self.config.reserved_cpus, **settings
        )
        self.step()

    def reboot(self, hardware):
        self.machine = hardware
        self.boots += 1
        self.step()

    def edit_state(self, **fields):
        with StateStore(self.directory) as store:
            store.load(datetime.now(UTC))
            store.save(replace(self.state, generation=self.state.generation + 1, **fields))

    def plan(self):
        return [f"{step.rule}: {step.text}" for step in self.agent.plan_repair().steps]

    def repair(self):
        self.step(lambda agent: agent.apply_repair())

    def show(self, name):
        """Return the pod's CPUs, the NUMA nodes of its memory, and its mark."""
        grants, mark = self.state.grants, self.state.pods[name].degraded
        return (
            str(grants.cpu.held_by(name)),
            list(node_ids(nodes_of(charged_blocks(grants.memory, name)))),
            mark and mark.reason,
        )

    def served(self, name):
        """Return each container's own CPUs and GiB in PodResources."""
        views = PodResourcesViewBuilder().build_view(self.state, CPUSet(), PassedDevices()).pods
        (view,) = (each for each in views if each.name == self.state.pods[name].pod.name)
        return {
            each.name: (str(each.cpus), sum(block.size for block in each.memory) // GIB) for each in view.containers
        }


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def pod(name, cpus, memory="1Gi"):
    return named(name, guaranteed(str(cpus), memory))


def both(text):
    return text, text


def with_budget(budget, *containers):
    return named("db", *containers, app(name="log"), resources=sized(budget, budget))


@pytest.mark.parametrize("source", ["kubelet", "manifests"])
@pytest.mark.parametrize(("neighbor_ends", "aligned"), [(True, ("2-5", [0], None)), (False, ("8-11", [1], None))])
def test_pod_that_a_repair_splits_is_marked_until_a_later_repair(node, source, neighbor_ends, aligned):
    node.source = source
    node.run(pod("db", 4), pod("job", 3))
    node.configure("0-1")
    (step,) = node.plan()
    assert step == (
        "reserved-held: CPU 1 of pod default/db is now reserved; after a repair, the pod has CPUs 2-4,8 on NUMA nodes 0-1, "
        "and stays degraded: container app uses NUMA nodes 0-1 instead of 0"
    )
    node.repair()
    if neighbor_ends:
        node.end("job")
    node.reboot(node.machine)
    assert (node.show("db"), node.agent.repair.waiting) == (("2-4,8", [0], "Misaligned"), ())
    node.repair()
    assert (node.show("db"), node.plan()) == (aligned, [])


def test_each_container_gets_replacements_on_its_own_numa_node(node):
    node.run(named("db", guaranteed("6", name="first"), guaranteed("4")))
    node.configure("0,8")
    node.repair()
    assert node.served("db") == {"first": ("1-6", 1), "app": ("9-12", 1)}


def test_repair_exchanges_whole_cores(node):
    node.machine = SMT
    node.configure("0,8", cpu_options=WHOLE_CORES)
    node.run(pod("a", 2), pod("b", 2))
    node.configure("0-2,8")
    node.repair()
    assert (node.show("a"), node.show("b")) == (("3,11", [0], None), ("4,12", [0], None))


def test_tightened_policy_neither_marks_nor_moves_nor_shortens_a_pod(node):
    node.machine = machine(regular(16, numa=2, smt=2), 16)
    node.configure(topology_policy="none")
    node.run(pod("db", 9))
    before = node.show("db")
    node.configure(topology_policy="single-numa-node", cpu_options=WHOLE_CORES)
    node.reboot(node.machine)
    assert (node.show("db"), node.plan()) == (before, [])
    node.configure("0,4")
    node.repair()
    assert (len(node.state.grants.cpu.held), node.show("db")[2]) == (9, None)


@pytest.mark.parametrize("is_repaired", [True, False])
def test_waiting_resize_keeps_its_mark_and_its_reservation_through_a_loss(node, is_repaired):
    node.run(pod("db", 2), pod("job", 4), pod("db", 5))
    node.configure("1")
    assert node.show("db") == ("1-2", [0], "ResizeDoesNotFit")
    assert "CPU 1 of pod default/db is now reserved" in node.state.pods["db"].degraded.message
    (reservation,) = effective_reservations(node.managers, node.state.grants, node.state.pods.values())
    assert str(reservation.cpus) == "0,7"
    node.repair() if is_repaired else node.configure("0")
    node.end("job")
    assert (len(node.state.grants.cpu.held), node.show("db")[2]) == (5, None)


def test_pod_that_lacks_cpus_reserves_them_and_gets_them(node):
    node.run(pod("db", 4), pod("small", 1), pod("job", 2), pod("other", 8))
    node.configure("0-2")
    node.repair()
    node.repair()
    assert node.show("db") == ("3-4", [0], "CPUsMissing")
    assert node.plan() == [
        (
            "no-room: pod default/db: container app has 2 exclusive CPUs instead of 4; "
            "there is no room to repair that until other pods shrink or end"
        )
    ]
    node.end("small")
    node.run(pod("new", 1))
    assert "held by the incomplete allocation of default/db (1 CPU" in node.state.pods["new"].unplaced.message
    node.end("job")
    assert (node.show("db"), node.show("new")) == (("3-6", [0], None), ("7", [0], None))


def test_memory_that_fits_is_allocated_although_the_cpus_do_not_fit(node):
    node.machine = SMT
    node.configure("0,8", cpu_options=WHOLE_CORES)
    node.run(pod("db", 2, "4Gi"), pod("db", 3, "12Gi"))
    assert (node.served("db"), node.show("db")[2]) == ({"app": ("1,9", 12)}, "PinsKept")


@pytest.mark.parametrize(("cpus", "own", "isolation"), [("2", "1-2", "container"), ("4", "", "pod")])
def test_container_gets_its_slice_only_if_the_present_allocation_has_room(node, cpus, own, isolation):
    node.configure(topology_scope="pod")
    node.run(with_budget("cpu=4 memory=4Gi", guaranteed("1500m")), pod("job", 3))
    node.run(with_budget("cpu=5 memory=4Gi", guaranteed(cpus)))
    assert node.served("db") == {"app": (own, 1), "log": ("", 0)}
    status = encode_status(node.state, node.managers, AgentRuntimeStatus())
    assert status["pods"][0]["containers"][0]["isolation"] == isolation


def test_containers_keep_their_memory_while_a_pod_level_increase_waits(node):
    node.configure(topology_scope="pod")
    slices = guaranteed("2", "2Gi"), guaranteed("1", name="cache")
    node.run(with_budget("cpu=4 memory=4Gi", *slices), pod("job", 3, "11Gi"), with_budget("cpu=5 memory=5Gi", *slices))
    assert node.served("db") == {"app": ("1-2", 2), "cache": ("3", 1), "log": ("", 0)}


def test_slice_that_is_offline_runs_within_its_pods_cpuset(node):
    node.configure(topology_scope="pod")
    node.run(with_budget("cpu=2 memory=4Gi", guaranteed("1")))
    node.machine = nodes.machine({0: "0,2-7", 1: "8-15"})
    node.step()
    intents = compute_cgroup_intents(node.agent.snapshot.enforcement_target)
    assert intents.of(ContainerCgroup("db", "app")).settings.cpus <= intents.of(PodCgroup("db")).settings.cpus


def test_init_container_never_has_the_cpus_of_an_earlier_sidecar(node):
    node.machine = SMT
    for count in (2, 4):
        node.run(
            named("db", sidecar(*both(f"cpu={count} memory=1Gi")), init(*both("cpu=2 memory=1Gi")), guaranteed("1"))
        )
        cpus = node.state.grants.cpu.entries["db"]
        assert (len(cpus["sidecar"]), len(cpus["init"] - cpus["sidecar"])) == (count, 2)


def test_offline_cpu_of_a_finished_init_container_is_released(node):
    first = init(*both("cpu=2 memory=1Gi"))
    node.run(named("db", first, guaranteed("1")))
    node.machine = nodes.machine({0: "0-1,3-7", 1: "8-15"})
    node.run(named("db", first, guaranteed("2")))
    assert node.show("db") == ("1,3", [0], None)


def test_manifest_pod_shrinks_below_its_first_size_after_a_change_of_the_scope(node):
    node.source = "manifests"
    node.run(with_budget("cpu=4500m memory=4Gi", guaranteed("3")))
    node.configure(topology_scope="pod")
    node.run(with_budget("cpu=4500m memory=4Gi", guaranteed("1")))
    assert (str(node.state.grants.cpu.held_by("db")), node.state.pods["db"].resize.desired) == ("1", None)


@pytest.mark.parametrize("policy", ["best-effort", "restricted", "single-numa-node"])
def test_reboot_with_sub_numa_clustering_moves_only_the_misaligned_pods(node, policy):
    node.configure(topology_policy=policy)
    node.run(pod("stays", 2), pod("db", 4), pod("router", 4))
    node.reboot(machine(regular(16, numa=4), 8))
    assert list(map(node.show, node.pods)) == [("1-2", [0], None), ("4-7", [1], None), ("8-11", [2], None)]


def test_reboot_with_other_siblings_gives_whole_cores_even_on_a_full_node(node):
    node.machine = machine(regular(16), 16)
    node.configure("0,8", cpu_options=WHOLE_CORES)
    node.run(pod("a", 6), pod("b", 8))
    node.reboot(SMT)
    assert (node.show("a"), node.show("b")) == (("1-3,9-11", [0], None), ("4-7,12-15", [0], None))


def test_pod_follows_its_hugepages_after_a_reboot(node):
    def with_hugepages_on(numa):
        sizes = {each: {"memory": 16 * GIB, "hugepages-2Mi": GIB * (each == numa)} for each in (0, 1)}
        return replace(node.machine, numa_memory=sizes)

    node.machine = with_hugepages_on(0)
    node.run(named("db", app(*both("cpu=2 memory=1Gi hugepages-2Mi=1Gi"))))
    node.reboot(with_hugepages_on(1))
    assert (node.show("db"), node.agent.repair.waiting) == (("8-9", [1], None), ())


def test_pod_with_devices_moves_after_a_reboot_once_they_are_known(node):
    node.devices = NodeDevices({"db": {"app": {GPU: (0b10,)}}}, {GPU: (0b10,)})
    node.run(named("db", app(*both(f"cpu=2 memory=1Gi {GPU}=1"))))
    node.devices = NodeDevices()
    node.reboot(machine(regular(16, numa=4), 8))
    assert node.show("db") == ("8-9", [1], "HardwareGone")
    node.devices = NodeDevices({"db": {"app": {GPU: (0b1000,)}}}, {GPU: (0b1000,)})
    node.step()
    assert node.show("db") == ("12-13", [3], None)


def test_pod_that_a_repair_has_unpinned_stays_shared_when_the_policies_return(node):
    node.run(pod("db", 2))
    node.configure(cpu_policy="none", memory_policy="None")
    node.repair()
    node.configure(cpu_policy="static", memory_policy="Static")
    assert (node.show("db"), node.plan()) == (("", [], None), [])


def test_memory_that_outlives_its_policy_still_follows_a_resize(node):
    node.run(pod("db", 2))
    node.configure(memory_policy="None")
    node.run(pod("db", 2, "3Gi"))
    assert node.served("db") == {"app": ("1-2", 3)}


def test_pod_whose_cpus_are_all_offline_does_not_grow_on_another_numa_node(node):
    node.configure(memory_policy="None")
    node.run(pod("db", 2), pod("job", 5), pod("db", 4))
    node.machine = nodes.machine({0: "0,3-7", 1: "8-15"})
    node.step()
    assert node.show("db")[0] == "1-2"


def test_split_pod_moves_after_a_reboot_only_if_the_machine_has_changed(node):
    node.run(pod("db", 4), pod("job", 3))
    node.configure("0-1")
    node.repair()
    node.end("job")
    mark = PodProblem("Misaligned", "the words of another release")
    node.edit_state(pods={"db": replace(node.state.pods["db"], degraded=mark)})
    node.reboot(node.machine)
    assert node.show("db") == ("2-4,8", [0], "Misaligned")
    node.reboot(machine(regular(16, numa=4), 8))
    assert node.show("db") == ("4-7", [1], None)


@pytest.mark.parametrize(("has_other_room", "cpus"), [(True, "8-9"), (False, "6-7")])
def test_pod_that_moves_takes_reserved_room_only_if_it_fits_nowhere_else(node, has_other_room, cpus):
    node.machine = nodes.machine({0: "0-7", 1: "8-15", 2: "16-17"})
    node.configure(memory_policy="None")
    node.run(pod("db", 2), pod("job", 3), pod("big", 8), pod("db", 6), pod("lost", 2))
    if has_other_room:
        node.end("big")
    node.reboot(nodes.machine({0: "0-7", 1: "8-15"}))
    assert node.show("lost") == (cpus, [], None)


def test_plan_names_a_pod_whose_resize_waits(node):
    node.run(pod("db", 2), pod("job", 4), pod("db", 5))
    (step,) = node.plan()
    assert step == (
        "resize-waits: pod default/db: container app has 2 exclusive CPUs instead of 5; "
        "the resize waits on the pod's NUMA nodes, and a repair does not move the pod; to move it, recreate it"
    )


def test_plan_finds_no_room_for_a_resize_that_fits_no_numa_node(node):
    node.run(pod("db", 2), pod("db", 9))
    assert [step.partition(":")[0] for step in node.plan()] == ["no-room"]


def test_plan_of_another_program_keeps_the_mark_of_a_waiting_resize(node):
    node.run(pod("db", 2), pod("job", 4), pod("db", 5))
    plan = RepairPlan((), node.state.grants, node.state.grants)
    assert with_safe_steps(node.state, plan, node.agent.rules.policy_change_since(node.state)) is node.state


def test_cpu_with_two_owners_is_served_for_neither_until_the_repair(node):
    def list_served_cpus():
        view = builder.build_view(node.state, CPUSet(), PassedDevices())
        return [str(served.containers[0].cpus) for served in view.pods]

    builder = PodResourcesViewBuilder()
    node.run(pod("a", 2), pod("b", 2))
    assert list_served_cpus() == ["1-2", "3-4"]
    cpu = replace(node.state.grants.cpu, entries={**node.state.grants.cpu.entries, "b": {"app": CPUSet.parse("2-3")}})
    node.edit_state(grants=replace(node.state.grants, cpu=cpu))
    node.step()
    assert (list_served_cpus(), node.served("a")) == (["1", "3"], {"app": ("1", 1)})
    node.repair()
    assert list_served_cpus() == ["1-2", "3-4"]


@pytest.mark.parametrize(("reserved", "is_warned"), [("0-2", True), ("0-1", False)])
def test_preview_of_a_repair_warns_if_a_container_keeps_no_first_cpu(node, reserved, is_warned):
    node.instances = {("db", "app"): ("1",)}
    node.run(named("db", guaranteed("2")))
    node.configure(reserved)
    (step,) = node.plan()
    assert ("keeps none of the CPUs on which it started (1-2)" in step) == is_warned
    assert ("resizePolicy: RestartContainer" in step) == is_warned


def test_repair_leaves_a_neighbor_its_first_cpu(node):
    node.instances = {("db", "app"): ("1",), ("web", "app"): ("2",)}
    node.run(named("db", guaranteed("1")), named("web", guaranteed("1")), named("web", guaranteed("500m")))
    node.configure("0-1")
    node.repair()
    assert node.show("db") == ("3", [0], None)


def test_reboot_ends_every_start(node):
    node.instances = {("db", "app"): ("1",)}
    node.run(named("db", guaranteed("1")))
    assert node.state.pods["db"].starts
    node.instances = {}
    node.reboot(node.machine)
    assert not node.state.pods["db"].starts
