"""A state machine drives the real loop through every operation, on a disk that may be slow or full at any step.

The model knows only what the test did: the manifests, the configuration, the online CPUs and the requested mode. It computes
allocatable resources itself. On the captured machines, the sizes of the pods follow the machine's, and memory is pinned too.
tests/reconcile/test_resize_model.py has the invariants of resizes on NUMA nodes.
"""

import os
import shutil
import tempfile
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, assume, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from pinfold.checkpoints.mode import Mode
from pinfold.daemon.decide.desired import ChangePendingError
from pinfold.errors import AgentError
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import CPUSet, node_ids
from pinfold.model.state import ResizeState, nodes_of
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.resize_reservations import effective_reservations
from pinfold.topology.sysfs.capture import open_sysroot
from tests.daemon.simulation import FAULTS, Simulation
from tests.harness.machines import UNUSUAL, UNUSUAL_SHARED

TMPFS = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # a run replaces thousands of files
disks = st.sampled_from(["", "", "", "slow", *FAULTS])
millis = st.sampled_from([1000, 2000, 500, 3000])
resizes = st.sampled_from([(4, 1), (0, 9), (0, 4)])  # more CPUs, GiB of memory
sizes = st.sampled_from([1, 2, 4, 7])
POLICIES = ("best-effort", "single-numa-node", "restricted", "none")
indexes = st.integers(0, 5)


def requests(pod) -> Counter:
    (container,) = pod.containers
    return Counter({name: amount.number for name, amount in container.resources.requests.items()}, pods=1)


def allocated_cpus(state) -> set[tuple[str, int]]:
    return {(uid, cpu) for uid, entries in state.grants.cpu.entries.items() for cpu in entries["app"]}


class NodeModel(RuleBasedStateMachine):
    def __init__(self, captured: Path | None = None, policy: str = "none") -> None:
        super().__init__()
        self.node = Simulation(Path(tempfile.mkdtemp(dir=TMPFS)), captured)
        machine = self.node.machine
        self.cpus = list(machine.topology.all)
        # by NUMA node, without hugepages
        self.memory = {node: own["memory"] - machine.hugepage_bytes(node) for node, own in machine.numa_memory.items()}
        self.pinned_on = max(self.memory, key=self.memory.get) if captured else None  # where memory is reserved
        if captured:
            self.node.memory_unit = max(self.memory.values()) >> 23 << 20  # an eighth of a NUMA node, in whole MiB
            self.node.configure(memoryManagerPolicy="Static", topologyManagerPolicy=policy)
        self.manifests: dict[str, tuple[int, int, int]] = {}  # millicores, GiB of memory, GiB of hugepages
        self.created = 0
        self.reserved, self.reserved_gib, self.max_pods = CPUSet.of(self.cpus[:1]), 0, 110
        self.configure()
        self.mode = Mode.RUNNING
        self.possible_modes = {self.mode}  # after a crash: the last confirmed one, or any requested since
        self.node.start()

    def teardown(self) -> None:
        self.node.kill()
        shutil.rmtree(self.node.folder)

    def allocatable(self) -> dict[str, int]:
        machine, total = self.node.machine, Counter()
        for own in machine.numa_memory.values():
            total.update(own)
        pages = sum(total.values()) - total["memory"]
        return {
            **total,
            "cpu": len(self.node.online - self.reserved),
            "memory": min(total["memory"], machine.memory_bytes or total["memory"]) - pages - self.reserved_bytes(),
            "pods": self.max_pods,
        }

    def reserved_bytes(self) -> int:
        return self.reserved_gib * self.node.memory_unit + (100 << 20)  # with the eviction threshold

    def configure(self) -> None:
        self.node.configure(
            reservedSystemCPUs=str(self.reserved),
            kubeReserved={"memory": str(self.reserved_gib * self.node.memory_unit)},
            node={"maxPods": self.max_pods},
        )
        if self.pinned_on is not None:
            limits = {"memory": str(self.reserved_bytes())}
            self.node.configure(reservedMemory=[{"numaNode": self.pinned_on, "limits": limits}])

    def cpu(self, index: int) -> int:
        """Return the CPU at this position among eight that are spread over the machine."""
        return self.cpus[max(index * len(self.cpus) // 8, min(index, len(self.cpus) - 1))]

    def use_disk(self, fault: str) -> None:
        """Set the disk fault without running the loop, so that one iteration handles both a delayed write and the next
        operation.
        """
        self.node.disk.fault = fault
        if fault != "slow":
            self.node.complete_writes()

    def write_manifest(self, name: str, cpu: int, gib: int, hugepages: int) -> None:
        self.manifests[name] = cpu, gib, hugepages
        self.node.apply(name, f"{cpu}m" if cpu else "", gib, hugepages)
        self.check_writes()

    def pick(self, index: int) -> str:
        return list(self.manifests)[index % len(self.manifests)]

    def before_request(self, disk: str) -> None:
        """Set the disk fault and process the resulting wakeup, so that the next control request is first in the inbox."""
        self.use_disk(disk)
        self.node.run()
        self.check_writes()

    def request(self, method: str, **params) -> bool:
        """Return whether the agent confirmed the change."""
        try:
            self.node.call(method, **params)
        except ChangePendingError:
            assert self.node.disk.fault
            assert not self.node.health.is_ready()
            return False
        return True

    # --- operations ---

    @initialize(
        cpus=st.tuples(millis, millis),
        resize=resizes,
        third=st.sampled_from([(0, 7), (1000, 1)]),
        salt=st.integers(0, 99),
    )
    def start_busy(self, cpus, resize, third, salt):
        """Start with two pods, a resize of the first that may be deferred, and a third pod that competes with it."""
        assume(salt)  # the first example of every run is the simplest one, which only restarts the agent
        for cpu in cpus:
            self.admit("", cpu, 3, 0)
        self.resize("", 0, *resize)
        self.admit("", *third, 0)

    @rule(disk=disks, cpu=millis | st.just(0), gib=sizes, hugepages=st.sampled_from([0, 0, 3]))
    def admit(self, disk, cpu, gib, hugepages):
        self.use_disk(disk)
        self.created += 1
        self.write_manifest(f"p{self.created}", cpu * max(len(self.cpus) // 8, 1), gib, hugepages)

    @precondition(lambda self: self.manifests)
    @rule(disk=disks, index=indexes, more_cpus=st.sampled_from([0, 1, -1, 3]), gib=sizes | st.just(9))
    def resize(self, disk, index, more_cpus, gib):
        self.use_disk(disk)
        name = self.pick(index)
        cpu, _, hugepages = self.manifests[name]
        self.write_manifest(name, cpu and max(cpu + 1000 * more_cpus, min(cpu, 1000)), gib, hugepages)

    @precondition(lambda self: self.manifests)
    @rule(disk=disks, index=indexes)
    def delete(self, disk, index):
        self.use_disk(disk)
        name = self.pick(index)
        del self.manifests[name]
        self.node.delete(name)

    @rule(
        disk=disks,
        cpus=st.sampled_from([(0, 1), (0,), (0, 4)]),
        gib=st.sampled_from([0, 2]),
        pods=st.sampled_from([110, 3]),
        signal=st.booleans(),
    )
    def reload(self, disk, cpus, gib, pods, signal):
        (self.use_disk if signal else self.before_request)(disk)
        self.reserved, self.reserved_gib, self.max_pods = CPUSet.of(map(self.cpu, cpus)), gib, pods
        self.configure()
        if signal:
            self.node.sighup()
        elif self.request("reload"):
            assert self.rules_applied()

    @precondition(lambda self: len(self.cpus) > 5)  # on a smaller machine, the CPU could be a reserved one
    @rule(disk=disks, cpu=st.sampled_from([3, 2, 5]))
    def hotplug(self, disk, cpu):
        self.use_disk(disk)
        self.node.hotplug(self.cpu(cpu))

    @rule(disk=disks, command=st.sampled_from(["pause", "release", "resume", "resume"]))
    def set_mode(self, disk, command):
        self.before_request(disk)
        if command == "release":
            self.mode, confirmed = Mode.RELEASED, self.request("release", apply=True)
        elif command == "pause":
            self.mode = Mode.PAUSED if self.mode is Mode.RUNNING else self.mode
            confirmed = self.request("pause", on=True)
        else:
            self.mode, confirmed = Mode.RUNNING, self.request("pause", on=False)
        self.possible_modes = {self.mode} if confirmed else self.possible_modes | {self.mode}

    @precondition(lambda self: self.node.manager.repair.waiting)
    @rule(disk=disks)
    def repair(self, disk):
        self.before_request(disk)
        with suppress(*([AgentError] if disk else [])):
            self.node.repair()
        self.check_writes(may_move=True)

    @precondition(lambda self: self.node.disk.blocked)
    @rule(fail=st.booleans())
    def complete_slow_write(self, fail):
        self.node.complete_writes(fail=fail)

    @rule(disk=disks, lose_writes=st.booleans())
    def restart(self, disk, lose_writes):
        self.node.kill(lose_writes=lose_writes)
        held = {uid for uid in self.node.state.pods if uid in self.manifests}
        self.node.groups.run(held)
        self.use_disk(disk)
        self.node.start()
        assert held <= self.node.state.pods.keys()
        assert self.node.manager.mode in self.possible_modes
        self.mode = self.node.manager.mode

    @rule()
    def recover_and_restart(self):
        self.node.heal()
        self.check()
        self.node.assert_restart_agrees()

    # --- invariants ---

    def rules_applied(self) -> bool:
        manager = self.node.manager
        return (manager.managers.cpu.reserved, manager.managers.machine.topology.all) == (
            self.reserved,
            self.node.online,
        ) and (
            {name: amount.number for name, amount in manager.node_capacity.allocatable.items()} == self.allocatable()
        )

    @invariant()
    def check(self):
        node = self.node
        node.run()
        node.run_containers()
        self.check_writes()
        node.assert_reports_ordered()
        self.check_reservations()
        if not node.disk.fault:
            self.check_converged()
        elif not self.rules_applied() or node.manager.mode is not self.mode:
            assert not node.health.is_ready()

    def check_writes(self, *, may_move: bool = False) -> None:
        """Check every state that the loop tried to save, against the model at that time."""
        while self.node.writes:
            before, after = self.node.writes.pop(0)
            cpus = [cpu for _, cpu in allocated_cpus(after)] + list(after.grants.cpu.default)
            assert len(cpus) == len(set(cpus)), "a CPU has two owners"
            for uid, cpu in allocated_cpus(after) - allocated_cpus(before):
                assert cpu in self.node.online - self.reserved, "a reserved or offline CPU was allocated"
                assert uid in before.pods or self.mode is Mode.RUNNING, "a CPU was allocated during a pause"
            for uid, _ in allocated_cpus(before) - allocated_cpus(after):
                if uid in self.manifests and not may_move:
                    shrunk = requests(before.pods[uid].pod) - requests(after.pods[uid].pod)
                    assert "cpu" in shrunk, "a running pod lost a CPU"
            self.check_fit(before, after)

    def check_fit(self, before, after) -> None:
        allocated, charged, limits = Counter(), Counter(), self.allocatable()
        for record in after.pods.values():
            desired = record.resize.desired if record.resize.state is ResizeState.DEFERRED else record.pod
            allocated += requests(record.pod)
            charged += requests(record.pod) | requests(desired)
        for uid, record in after.pods.items():
            if uid in before.pods:
                for name in requests(record.pod) - requests(before.pods[uid].pod):
                    assert allocated[name] <= limits[name], f"a resize exceeds allocatable {name}"
            else:
                for name in requests(record.pod):
                    assert charged[name] <= limits[name], f"an admission exceeds allocatable {name}"

    def waiting_or_running(self):
        return (each for each in self.node.state.pods.values() if each.resize.state is not ResizeState.INFEASIBLE)

    def check_converged(self) -> None:
        """On a working disk every change is applied, saved, enforced and reported."""
        node, manager = self.node, self.node.manager
        assert self.rules_applied()
        assert manager.mode is self.mode
        node.assert_disk_agrees()
        assert {*node.state.pods, *(each.pod.uid for each in manager.rejected.values())} == self.manifests.keys()
        assert [problem.split(":")[0] for problem in node.health.problems()] == (
            ["repair"] if manager.repair.waiting else []
        )
        zones = node.reports[-1].zones
        assert [zone.resources["memory"].allocatable for zone in zones] == [
            size - self.reserved_bytes() * (each == self.pinned_on) for each, size in sorted(self.memory.items())
        ]
        requested = sum((requests(each.resize.desired or each.pod) for each in self.waiting_or_running()), Counter())
        for zone in zones if self.mode is Mode.RUNNING else ():
            if "cpu" in zone.resources:
                assert zone.resources["cpu"].available <= max(self.allocatable()["cpu"] - requested["cpu"], 0)
        for uid in node.state.pods:
            expected = node.state.grants.cpu.held_by(uid) & node.online or node.state.grants.cpu.default
            actual = CPUSet.parse(node.cgroup_cpus(uid)) & node.online
            assert actual == (node.online if self.mode is Mode.RELEASED else expected & node.online)
            mems = node.groups.observe(node.groups.find()[ContainerCgroup(uid, "app", "1")]).mems
            pinned = 0 if self.mode is Mode.RELEASED else nodes_of(charged_blocks(node.state.grants.memory, uid))
            if mems != pinned and self.is_overcommitted(pinned):
                pinned = 0  # its pods may use all NUMA nodes
            assert set(node_ids(mems)) == {each for each in node_ids(pinned) or self.memory if self.memory[each]}

    def is_overcommitted(self, nodes: int) -> bool:
        """Return whether the pods that may use these NUMA nodes were granted more than a larger reservation has left."""
        state = self.node.state
        granted = Counter()
        for uid, record in state.pods.items():
            granted[nodes_of(charged_blocks(state.grants.memory, uid))] += requests(record.pod)["memory"]
        full = set()  # their pods may use all nodes
        for home in list(granted) * len(granted):
            size = sum(self.memory[node] - self.reserved_bytes() * (node == self.pinned_on) for node in node_ids(home))
            if sum(amount for other, amount in granted.items() if other & home or other in full) > size:
                full.add(home)
        return nodes in full

    def check_reservations(self) -> None:
        """A pod reserves no more than it lacks after a repair, or for its deferred resize."""
        state = self.node.state
        for each in effective_reservations(self.node.manager.managers, state.grants, state.pods.values()):
            record = state.pods[each.pod.removeprefix("default/")]
            is_deferred = record.resize.state is ResizeState.DEFERRED
            wanted = requests(record.resize.desired if is_deferred else record.pod)
            held = state.grants.cpu.held_by(record.pod.uid)
            assert len(each.cpus) <= max(wanted["cpu"] - len(held), 0)
            blocks = [block for block in charged_blocks(state.grants.memory, record.pod.uid) if block.type == "memory"]
            assert sum(each.memory.values()) <= max(wanted["memory"] - sum(block.size for block in blocks), 0)


def run(number: int, examples: int, *machine) -> None:
    budget = settings(
        max_examples=examples,
        stateful_step_count=25,
        database=None,
        suppress_health_check=list(HealthCheck),
        phases=list(Phase) if examples > 100 else [Phase.generate],  # shrinking a failure takes minutes
        report_multiple_bugs=False,
    )
    run_state_machine_as_test(seed(number)(lambda: NodeModel(*machine)), settings=budget)


@pytest.mark.parametrize(
    ("number", "examples"),
    [(0, 2), pytest.param(1, 58, marks=pytest.mark.long), pytest.param(2, 2000, marks=pytest.mark.exhaustive)],
)
def test_loop_keeps_its_invariants(number: int, examples: int) -> None:
    run(number, examples)


def tier_of(captured: Path) -> list[pytest.MarkDecorator]:
    return [pytest.mark.shared if captured in UNUSUAL_SHARED else pytest.mark.long]


@pytest.mark.parametrize(("rounds", "examples"), [(1, 1), pytest.param(4, 30, marks=pytest.mark.exhaustive)])
@pytest.mark.parametrize(
    ("number", "captured"),
    [
        pytest.param(number, path, id=path.name, marks=tier_of(path))
        for number, path in enumerate(UNUSUAL + UNUSUAL_SHARED)
    ],
)
def test_loop_keeps_its_invariants_on_unusual_machines(number: int, captured: Path, rounds: int, examples: int) -> None:
    with open_sysroot(captured) as root:
        for each in range(number, number + rounds):
            run(each, examples, root, POLICIES[each % len(POLICIES)])
