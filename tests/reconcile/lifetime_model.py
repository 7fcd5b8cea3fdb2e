"""The resize model, extended to a pod's whole life: reloads, hotplug, pauses, repairs, restarts and reboots.

It drives the agent's `StateManager`, and judges with its own arithmetic on plain sets. After each step:

1. A pod is marked if, and only if, it lacks its size or breaks its policy.
2. Once the cause is gone and there is room, the mark disappears, at the latest after one repair.
3. PodResources, the report and the cgroup values agree with the allocation.
4. A container can use the memory that it was granted.
5. An unmarked pod has its peak request, and no more.
6. A pod that is alone can take any size that would be admitted on its NUMA nodes.
7. An unmarked pinned container has CPUs beside each of its GPUs, and memory beside those CPUs.
8. Under `best-effort`, a container's new CPUs go where it has the fewest for each GPU, if there is room.
9. A running container keeps a CPU on which it started, if exchanging one core would do that. Otherwise its owner is warned.
10. Keeping such a CPU rejects no pod, and worsens no alignment.

Every exemption from a rule states its reason.
"""

from collections import Counter
from copy import copy
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.formats.state import decode, encode
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.decide.state import StateManager
from pinfold.enforcement.target import compute_cgroup_intents
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.cpuset import CPUSet, node_ids, union
from pinfold.model.devices import NodeDevices, PodDevices
from pinfold.model.pod import CPU_PREFERENCES, ContainerKind
from pinfold.model.state import FirstGrant, PodPhase, State
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.podresources.values import PassedDevices
from pinfold.podresources.view import PodResourcesViewBuilder
from pinfold.pods.desired import DesiredPod
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import ResizeReservation, fresh, without_reserved
from pinfold.policies.managers import policy_in_force, start
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.policies.resize.state import Actuation
from pinfold.policies.start_cpus import list_displaced
from pinfold.policies.topologymanager.devices import device_hints
from pinfold.reconcile.devices.assigned import misaligned
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.unchanged_pods import UnchangedPodTracker
from pinfold.topology.machine import RawCPU, discover
from tests.harness.nodes import GIB, machine, named
from tests.harness.pinned_memory import check_worst_placement
from tests.harness.pods import amounts, app, init, sidecar, sized
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.policies.resize_model import GPU, Model

HUGE = "hugepages-2Mi"
POLICIES = ["none", "best-effort", "restricted", "single-numa-node"]
OPTIONS = ["strict-cpu-reservation", "distribute-cpus-across-numa", "prefer-align-cpus-by-uncorecache"]
RESTRICTED, SINGLE = 2, 3
RESIZE_MARKS = ("ResizeDoesNotFit", "PinsKept")
# Without a kubelet, pinfold keeps each container's kind of CPUs, and applies the node's allocatable resources.
STANDALONE_LIMITS = ("exclusiveness_changed", "insufficient_node_allocatable")


class NoDisk:
    """A state store that discards its writes. A restart passes the state through the codec instead."""

    path = Path("/nonexistent/pinfold_state")
    files = FileOps()

    def save(self, state) -> None:
        pass


class Policy(NamedTuple):
    topology: int  # an index of POLICIES
    pod_scope: bool
    whole_cores: bool


class Unit(NamedTuple):
    """What an app container, a sidecar or a pod with a pod-level allocation has, and what it requests."""

    cpus: set[int]
    wanted_cpus: int
    blocks: tuple
    wanted_bytes: dict[str, int]

    @property
    def memory_nodes(self) -> set[int]:
        return {node for block in self.blocks for node in node_ids(block.nodes)}

    @property
    def sizes(self) -> dict[str, int]:
        sizes = {}
        for block in self.blocks:
            sizes[block.type] = sizes.get(block.type, 0) + block.size
        return sizes


def whole_cpus(resources) -> int:
    number = resources.requests["cpu"].number if "cpu" in resources.requests else 0
    return 0 if number % 1 else int(number)


def memory_of(resources) -> dict[str, int]:
    return {kind: int(size.number) for kind, size in resources.requests.items() if kind in ("memory", HUGE)}


def lasting(pod):
    return [container for container in pod.containers if container.kind is not ContainerKind.INIT]


def init_containers(pod):
    return [container for container in pod.containers if container.kind is ContainerKind.INIT]


def peak_of(pod, sizes) -> int:
    """Return the most that the containers use at once. `sizes` has their amounts of one resource, by name."""
    running = peak = 0
    for container in pod.containers:
        size = sizes.get(container.name, 0)
        peak = max(peak, running + size)
        if container.kind is not ContainerKind.INIT:
            running += size
    return peak


class Life(Model):
    def __init__(self, seed, captured=(), *, varies_init=True) -> None:
        super().__init__(seed, captured)
        self.varies_init = varies_init
        self.trial_random = Random(f"trials {seed}")  # so that a trial does not change the history
        self.is_captured = bool(captured)
        self.config, self.hardware = self.managers.config, self.managers.machine
        self.options = dict.fromkeys(self.random.sample(OPTIONS, self.random.choice([0, 0, 1])), "true")
        isolated = CPUSet.parse("6-7,14-15" if not captured and self.random.random() < 0.15 else "")
        self.config = replace(self.config, cpu_options=self.config.cpu_options | self.options, isolated_cpus=isolated)
        strategy = {1: "least-allocated", 2: "most-allocated"}.get(seed % 5, "none")
        self.config = replace(self.config, topology_options={"numa-allocation-strategy": strategy})
        self.hugepage_node = None if captured else self.random.choice(self.nodes)
        self.capacity = replace(self.capacity, allocatable={**self.capacity.allocatable, **amounts(f"{HUGE}=2Gi")})
        self.offline, self.lost_memory, self.boots, self.is_paused = set(), {}, 0, False
        self.policies = {}  # by pod: the weakest policy since it got its allocation
        self.widths = {}  # by pod: the most NUMA nodes that it has ever needed
        self.in_shared_pool = {}
        self.preferences = {}
        self.tried = {}  # by pod: the inputs of its last trial on an empty node
        self.start_random = Random(f"starts {seed}")
        self.instances, self.first_cpus = {}, {}  # of the running containers, by pod and name
        self.state = State(EPOCH)
        self.restart()

    def fork(self) -> Life:
        other = super().fork()
        other.agent, other.tracker = copy(self.agent), UnchangedPodTracker()
        return other

    def build_rules(self) -> NodeRules:
        online = [cpu for cpu in self.hardware.topology.cpus if cpu.id not in self.offline]
        topology = discover(RawCPU(cpu.id, cpu.core, cpu.socket, cpu.numa, cpu.uncore) for cpu in online)
        memory = {}
        for node, sizes in self.hardware.numa_memory.items():
            memory[node] = {**sizes, "memory": sizes["memory"] - self.lost_memory.get(node, 0)}
            if self.hugepage_node is not None:
                memory[node][HUGE] = 2 * GIB if node == self.hugepage_node else 0
        self.managers = start(replace(self.hardware, topology=topology, numa_memory=memory), self.config)
        policy = policy_in_force(self.managers, self.config)
        return NodeRules(self.managers, self.capacity, policy, f"boot-{self.boots}", tolerance_bytes=0)

    @property
    def policy(self) -> Policy:
        config = self.config
        is_whole = "full-pcpus-only" in config.cpu_options
        return Policy(POLICIES.index(config.topology_policy), config.topology_scope == "pod", is_whole)

    def build(self, name, most, fractions):
        random = self.random
        shapes = [
            "one",
            "one",
            "two",
            "init",
            "pod",
            "slices",
            "slices",
            "sidecar",
            "one" if self.is_captured else "huge",
        ]
        shape = self.shapes.setdefault(name, random.choice(shapes))
        gpu = f" {GPU}={len(self.devices[name]['app'][GPU])}" if name in self.devices else ""

        def size(most, extra=""):
            return 2 * [f"cpu={self.cpus(most, fractions)} memory={random.randint(1, most) * self.unit}{extra}"]

        if shape == "huge":
            pod = named(name, app(*size(most, f" {HUGE}=1Gi{gpu}")))
        elif shape == "sidecar":
            pod = named(name, sidecar(*size(2)), init(*size(3)), app(*size(most, gpu)))
        elif shape == "init" and self.varies_init:
            kinds = Random(f"{self.label} {name}").choice([[init], [init], [init, init], [init, sidecar], [init, app]])
            others = [kind(*size(7 if kind is init else 2), f"c{index}") for index, kind in enumerate(kinds)]
            pod = named(name, *others, app(*size(most, gpu)))
        elif shape == "slices":
            slices = [sidecar(*size(1)), app(*size(max(most - 2, 1), gpu))]
            count = sum(each.resources.requests["cpu"].value() for each in slices) + random.randint(1, 2)
            memory = sum(memory_of(each.resources)["memory"] for each in slices) + random.randint(1, 3) * self.unit
            total = f"cpu={count + -count % self.step} memory={memory}"
            pod = named(name, *slices, app(name="log"), resources=sized(total, total))
        else:
            pod = super().build(name, most, fractions)
        if self.varies_init and name in self.pods and (self.source != "kubelet" or random.random() < 0.5):
            pairs = zip(
                self.pods[name].containers, pod.containers, strict=True
            )  # only a kubelet resizes init containers
            pod = replace(pod, containers=tuple(old if old.kind is ContainerKind.INIT else new for old, new in pairs))
        if self.preferences.setdefault(name, shape == "one" and random.random() < 0.2):
            pod = replace(pod, annotations={CPU_PREFERENCES: "whole-cores"})
        return pod

    def reconcile(self) -> None:
        devices = NodeDevices(self.devices, {GPU: tuple(1 << node for node in self.nodes)})
        running = "app" if self.source == "kubelet" else ""
        wanted = [DesiredPod(pod, self.source, running=running) for pod in self.pods.values()]
        for _ in range(20):
            self.now += 1
            before = self.agent.state
            scope = self.tracker.select_pods_to_reconcile(self.managers, before, wanted)
            seen = Observation(wanted, now_seconds=self.now, devices=devices, paused=self.is_paused, scope=scope)
            alive = frozenset((uid, "app") for uid in self.pods)
            self.agent.reconcile(replace(seen, alive=alive, instances=self.instances))
            self.agent.save_resize_results(Actuation())
            for uid, record in self.agent.state.pods.items():
                if record.phase is PodPhase.ADMITTED:
                    self.agent.record_container_start(uid, "app")
            self.state = self.agent.state
            now = self.policy
            placed = [
                uid for uid, record in self.state.pods.items() if record.degraded or uid in self.state.grants.holders
            ]
            self.policies = {uid: Policy(*map(min, self.policies.get(uid, now), now, strict=False)) for uid in placed}
            if self.state is before:
                if now.topology >= RESTRICTED:
                    self.widths = self.widths | {
                        uid: max(self.widths.get(uid, 1), self.count_needed_nodes(uid)) for uid in self.state.pods
                    }
                return
        pytest.fail("the state does not settle")

    # --- steps ---

    def resize(self) -> None:
        if self.state.pods:
            name = self.random.choice(list(self.state.pods))
            self.request(self.build(name, self.random.choice([2, 4, 6, 12]), 0.2))

    def switch_kind_of_cpus(self) -> None:
        """Resize the container `app` from a whole number of CPUs to a fraction, or back."""
        pods = [record.pod for record in self.state.pods.values() if record.pod.resources is None]
        if pods:
            pod = self.pods[self.random.choice(pods).uid]
            *others, main = pod.containers
            cpus = self.cpus(4, 1 if whole_cpus(main.resources) else 0)
            sizes = {**main.resources.limits, **amounts(f"cpu={cpus}")}
            main = replace(main, resources=replace(main.resources, requests=sizes, limits=sizes))
            self.request(replace(pod, containers=(*others, main)))

    def start_containers(self) -> None:
        """Start the new pods' containers, and restart a few others."""
        intents = compute_cgroup_intents(self.agent.snapshot.enforcement_target)
        instances, first_cpus = {}, {}
        for uid, record in self.state.pods.items():
            for container in lasting(record.pod):
                key = uid, container.name
                if key in self.instances and self.start_random.random() < 0.97:
                    instances[key], first_cpus[key] = self.instances[key], self.first_cpus[key]
                elif not record.degraded and self.state.grants.cpu.default:  # the others have a provisional cpuset
                    instances[key] = (f"started at {self.now}",)
                    first_cpus[key] = set(intents.of(ContainerCgroup(*key)).settings.cpus)
        is_changed = instances != self.instances
        self.instances, self.first_cpus = dict.fromkeys(self.instances, ()) | instances, first_cpus
        if is_changed:
            self.reconcile()
        self.instances = instances

    def end(self) -> None:
        if self.pods:
            self.leave(self.random.choice(list(self.pods)))

    def pick_cpus(self) -> set[int]:
        """Return no CPUs, or some threads or cores, which are allocated if possible."""
        topology = self.hardware.topology
        candidates = list((self.state.grants.cpu.held & topology.all) or topology.all)
        cpus = CPUSet.of(self.random.choices(candidates, k=self.random.randint(0, 3)))
        return set(topology.whole_cores_of(cpus) if self.random.random() < 0.5 else cpus)

    def apply_rules(self) -> None:
        """Only a pod that waits may change, because the new rules may have room for it."""
        settled = {uid: FirstGrant.of(self.state.grants, uid) for uid in self.state.pods if not self.is_waiting(uid)}
        self.agent.apply_rules(self.build_rules())
        self.reconcile()
        assert settled == {uid: FirstGrant.of(self.state.grants, uid) for uid in settled}, (
            "a pod moved without a repair"
        )

    def reserve(self) -> None:
        reserved = {min(self.hardware.topology.all), *(self.pick_cpus() - self.offline)}
        self.config = replace(self.config, reserved_cpus=CPUSet.of(reserved))
        self.apply_rules()

    def change_policy(self) -> None:
        unmarked = [uid for uid, record in self.state.pods.items() if not (record.degraded or record.unplaced)]
        for uid in unmarked:  # the scope decides whether some pods get exclusive CPUs, but only until their next resize
            if not any(each.wanted_cpus for each in self.containers(uid).values()):
                self.in_shared_pool[uid] = self.state.pods[uid].pod.containers, self.state.pods[uid].pod.resources
        changes = [
            {"topology_policy": self.random.choice(POLICIES)},
            {"topology_scope": self.random.choice(["container", "pod"])},
            {"cpu_options": self.options | ({} if self.policy.whole_cores else {"full-pcpus-only": "true"})},
        ]
        self.config = replace(self.config, **self.random.choice(changes))
        self.apply_rules()
        assert not any(self.state.pods[uid].degraded for uid in unmarked), "a new policy applies to a running pod"

    def plug_cpus(self) -> None:
        self.offline = self.pick_cpus() - set(self.config.reserved_cpus)
        self.apply_rules()

    def plug_memory(self) -> None:
        node = self.random.choice(list(self.hardware.numa_memory))
        self.lost_memory = {node: self.hardware.numa_memory[node]["memory"] // 4 * self.random.randint(0, 3)}
        self.apply_rules()

    def resize_while_paused(self) -> None:
        self.is_paused = True
        self.resize()
        self.check_marks()
        self.is_paused = False
        self.apply_rules()

    def repair(self) -> None:
        before = self.fork()
        plan = self.agent.apply_repair()
        self.state = self.agent.state
        assert not any(step.pods for step in self.agent.repair.waiting)
        self.check_numa_nodes_are_kept(before)
        for uid, record in before.state.pods.items():
            if FirstGrant.of(before.state.grants, uid) != FirstGrant.of(plan.whole, uid):
                assert record.degraded, "a repair has moved an unmarked pod"
                text = " ".join(step.text for step in plan.steps if uid in step.pods)
                assert str(plan.whole.cpu.held_by(uid)) in text, "the plan omits the new CPUs"
                assert ("stays degraded" in text) == bool(self.state.pods[uid].degraded)
        self.reconcile()

    def power_off(self) -> None:
        self.boots += 1
        self.instances, self.first_cpus = {}, {}

    def restart(self) -> None:
        self.agent = StateManager(NoDisk(), self.build_rules(), decode(encode(self.state)), stored=True)
        self.tracker = UnchangedPodTracker()
        self.reconcile()

    def restart_unchanged(self) -> None:
        """A reboot replaces CPUs that are still offline, so it counts as unchanged only without those."""
        before = self.state
        if self.random.random() < 0.5 and before.grants.cpu.held <= self.managers.machine.topology.all:
            self.power_off()
        self.restart()
        for uid in before.pods:
            assert FirstGrant.of(self.state.grants, uid) == FirstGrant.of(before.grants, uid), (
                "an unchanged machine moves a pod"
            )

    def reboot(self) -> None:
        random = self.random
        if not self.is_captured:
            if random.random() < 0.7:
                count, numa = random.choice([16, 32]), random.choice([1, 2, 2, 4])
                self.hardware = machine(regular(count, numa=numa, smt=random.choice([1, 2])), 2 * count // numa)
                self.nodes = list(range(numa))
                self.devices = {
                    uid: {name: {GPU: tuple(min(mask, 1 << numa - 1) for mask in own[name][GPU])} for name in own}
                    for uid, own in self.devices.items()
                }
            self.hugepage_node = random.choice(self.nodes)
        self.config = replace(self.config, reserved_cpus=self.config.reserved_cpus & self.hardware.topology.all)
        self.offline, self.lost_memory = set(), {}
        self.power_off()
        unmarked = [uid for uid in self.state.pods if not self.is_waiting(uid)]
        self.restart()
        for uid in unmarked:
            if self.state.pods[uid].degraded and (alone := self.with_room_for(uid)):
                assert not alone.state.pods[uid].degraded, f"{uid} is not allocated again after the reboot"

    # --- arithmetic ---

    def numa_nodes(self, cpus) -> set[int]:
        return {cpu.numa for cpu in self.managers.machine.topology.cpus if cpu.id in cpus}

    def count_gpus(self, uid, name="app") -> Counter[int]:
        return Counter(mask.bit_length() - 1 for mask in self.devices[uid][name][GPU])

    def list_gpu_containers(self) -> list[tuple[str, str]]:
        """Return the pod and name of those that are pinned, to their own CPUs or to a pod shared pool."""
        entries = self.state.grants.cpu.entries
        return [(uid, name) for uid, own in self.devices.items() for name in own if entries.get(uid, {}).get(name)]

    def count_cores(self, cpus) -> int:
        return len({cpu.core for cpu in self.managers.machine.topology.cpus if cpu.id in cpus})

    def whole_cores_in(self, cpus) -> set[int]:
        online = self.managers.machine.topology.cpus
        broken = {cpu.core for cpu in online if cpu.id not in cpus}
        return {cpu.id for cpu in online if cpu.core not in broken}

    @property
    def has_one_kind_of_room(self) -> bool:
        """Whether any free core of a NUMA node can go to any pod. Otherwise, counting the free CPUs does not show what fits."""
        return self.has_one_kind_of_cpu and not self.managers.min_shared_cpus

    @property
    def has_one_kind_of_cpu(self) -> bool:
        return not (self.managers.machine.topology.uneven_cores or self.config.isolated_cpus)

    def is_pod_level(self, uid) -> bool:
        return uid in self.state.grants.cpu.pod_entries or uid in self.state.grants.memory.pod_entries

    def containers(self, uid) -> dict[str, Unit]:
        """Return the app containers and sidecars. A container's CPUs count only if no other one has them."""
        grants, pod = self.state.grants, self.state.pods[uid].pod
        cpusets = {each.name: set(grants.cpu.entries.get(uid, {}).get(each.name, ())) for each in lasting(pod)}
        users = Counter(cpu for cpus in cpusets.values() for cpu in cpus)
        is_pod_scope = self.policy.pod_scope and self.policy.topology and uid not in grants.cpu.entries
        is_shared = pod.resources and not whole_cpus(pod.resources) and (self.is_pod_level(uid) or is_pod_scope)
        is_shared = is_shared or self.in_shared_pool.get(uid) == (pod.containers, pod.resources)
        found = {}
        for each in lasting(pod):
            count = 0 if is_shared else whole_cpus(each.resources)
            is_own = all(users[cpu] == 1 for cpu in cpusets[each.name]) and (count or not self.is_pod_level(uid))
            wanted = memory_of(each.resources) if self.managers.memory else {}
            blocks = grants.memory.entries.get(uid, {}).get(each.name, ()) if wanted else ()
            if self.is_pod_level(uid) and not any(block.size for block in blocks):
                blocks = ()  # it uses the pod's shared memory
            found[each.name] = Unit(cpusets[each.name] if is_own else set(), count, blocks, wanted)
        return found

    def units(self, uid) -> list[Unit]:
        if not self.is_pod_level(uid):
            return list(self.containers(uid).values())
        grants, resources = self.state.grants, self.state.pods[uid].pod.resources
        wanted = memory_of(resources) if self.managers.memory else {}
        return [
            Unit(set(grants.cpu.held_by(uid)), whole_cpus(resources), grants.memory.pod_entries.get(uid, ()), wanted)
        ]

    def total(self, uid) -> Unit:
        """Return all that the pod has, and its peak request."""
        if self.is_pod_level(uid):
            return self.units(uid)[0]
        grants, pod = self.state.grants, self.state.pods[uid].pod
        counts = {container.name: whole_cpus(container.resources) for container in pod.containers}
        counts |= {name: unit.wanted_cpus for name, unit in self.containers(uid).items()}
        # An ordinary CPU cannot be reused as an isolated one, so each kind has its own peak (docs/guides/cpus.md).
        cpusets = {
            name: cpus for name, cpus in grants.cpu.entries.get(uid, {}).items() if cpus & self.config.isolated_cpus
        }
        isolated = {}
        if all(cpus <= self.config.isolated_cpus for cpus in cpusets.values()):
            isolated = {name: counts.pop(name) for name in cpusets}
        wanted = {}
        for kind in ("memory", HUGE) if self.managers.memory else ():
            sizes = {container.name: memory_of(container.resources).get(kind, 0) for container in pod.containers}
            if size := peak_of(pod, sizes):
                wanted[kind] = size
        blocks = sum(grants.memory.entries.get(uid, {}).values(), ())
        return Unit(set(grants.cpu.held_by(uid)), peak_of(pod, counts) + peak_of(pod, isolated), blocks, wanted)

    def nodes_of(self, unit) -> set[int]:
        return self.numa_nodes(unit.cpus) | unit.memory_nodes

    def reusable_bytes(self, uid, name, nodes=None) -> int:
        """Return the pod's memory on these NUMA nodes, without that of the sidecars that run beside an init container."""
        entries = dict(self.state.grants.memory.entries.get(uid, {}))
        for container in self.state.pods[uid].pod.containers:
            if container.name == name:
                break
            if container.kind is ContainerKind.SIDECAR:
                entries.pop(container.name, None)
        return sum(block.size for block in sum(entries.values(), ()) if nodes is None or block.nodes & nodes)

    def spare_bytes(self, nodes, kind, uids) -> int:
        """Return what these NUMA nodes have beyond the blocks that these pods have on them alone."""
        here, memory = self.managers.machine, self.state.grants.memory
        nodes = nodes & here.numa_memory.keys()
        spare = 0
        for node in nodes:
            kept = self.config.reserved_memory.get(node, {}).get(kind, 0) + (
                here.hugepage_bytes(node) if kind == "memory" else 0
            )
            spare += max(here.numa_memory[node].get(kind, 0) - kept, 0)
        for uid in uids:
            for blocks in (
                [memory.pod_entries[uid]] if uid in memory.pod_entries else memory.entries.get(uid, {}).values()
            ):
                for block in blocks:
                    own = set(node_ids(block.nodes)) & here.numa_memory.keys()
                    spare -= block.size if block.type == kind and own and own <= nodes else 0
        return spare

    def count_needed_nodes(self, uid) -> int:
        """Return the fewest NUMA nodes that could hold the pod, or in scope container its largest container."""
        pod, here = self.state.pods[uid].pod, self.managers.machine
        isolated = self.config.isolated_cpus  # a container has either these or the others
        is_isolated = bool(self.state.grants.cpu.held_by(uid) & isolated)
        is_whole = self.policy.pod_scope or self.is_pod_level(uid)
        requests = (
            [pod_requests(pod, SizingOptions())] if is_whole else [each.resources.requests for each in pod.containers]
        )
        sizes = {
            "cpu": Counter(cpu.numa for cpu in here.topology.cpus if (cpu.id in isolated) == is_isolated).values(),
            "memory": [self.spare_bytes({node}, "memory", ()) for node in here.numa_memory],
        }
        needed = 1 + (
            self.shapes[uid] == "huge" and memory_of(pod.containers[0].resources)["memory"] > min(sizes["memory"])
        )
        for kind, own in sizes.items():
            largest = max(request[kind].number for request in requests if kind in request)
            needed = max(needed, 1 + sum(total < largest for total in accumulate(sorted(own, reverse=True))))
        return needed

    def list_faults(self, uid, policy) -> set[str]:
        grants, here, pod = self.state.grants, self.managers.machine, self.state.pods[uid].pod
        faults = set()
        units = self.units(uid)
        containers = self.containers(uid)
        for unit in (*units, *containers.values()):
            if len(unit.cpus) != unit.wanted_cpus or unit.sizes != unit.wanted_bytes:
                faults.add("size")
        unmarked = {uid, *(other for other, record in self.state.pods.items() if not record.degraded)}
        for first in init_containers(
            pod
        ):  # they reuse what the others have, wherever that is, so they need no alignment
            wanted = memory_of(first.resources)["memory"] if self.managers.memory else 0
            count = len(grants.cpu.entries.get(uid, {}).get(first.name, ()))
            if count != whole_cpus(first.resources) or self.reusable_bytes(uid, first.name) < wanted:
                faults.add("size")
            for block in grants.memory.entries.get(uid, {}).get(first.name, ()):
                is_missing = block.size and self.spare_bytes(set(node_ids(block.nodes)), block.type, unmarked) < 0
                if is_missing or block.nodes & ~here.numa_mask:
                    faults.add("lost memory")
        pool = set(grants.cpu.pod_entries.get(uid, ())).difference(*(each.cpus for each in containers.values()))
        if pool and any(
            set(grants.cpu.entries[uid].get(name, ())) != pool for name in containers if not containers[name].cpus
        ):
            faults.add("size")
        if not grants.cpu.held_by(uid) <= here.topology.all - self.config.reserved_cpus:
            faults.add("lost CPUs")
        spans = []
        for unit in units:
            online = unit.cpus & set(here.topology.all)
            if (policy.whole_cores or self.preferences[uid]) and self.whole_cores_in(online) != online:
                faults.add("split core")
            is_gone = unit.memory_nodes - here.numa_memory.keys()
            if is_gone or any(self.spare_bytes(unit.memory_nodes, kind, unmarked) < 0 for kind in unit.sizes):
                faults.add("lost memory")
            spans.append(self.nodes_of(unit))
        if policy.pod_scope:
            spans = [set().union(*spans)]
        if policy.topology >= RESTRICTED:
            widest = 1 if policy.topology == SINGLE else self.widths[uid]
            if any(len(span) > widest for span in spans):
                faults.add("several NUMA nodes")
        return faults

    def with_room_for(self, uid) -> Life | None:
        """Return the node after the other pods have ended; None if even an empty node could not run the pod properly."""
        empty, alone = self.fork(), self.fork()
        empty.pods = alone.pods = {uid: self.pods[uid] if self.source == "kubelet" else self.state.pods[uid].pod}
        empty.state, empty.in_shared_pool, empty.instances = State(EPOCH), {}, {}
        empty.restart()
        if uid not in empty.state.pods or empty.state.pods[uid].unplaced or empty.list_faults(uid, self.policy):
            return None
        alone.reconcile()
        return alone

    # --- rules ---

    def check_marks(self) -> None:
        for uid, record in self.state.pods.items():
            if record.unplaced:
                assert uid not in self.state.grants.holders, f"{uid} is unplaced, but has an allocation"
            elif not record.degraded:
                assert not self.list_faults(uid, self.policies.get(uid, self.policy)), f"{uid} has no mark"
                total = self.total(uid)
                assert len(total.cpus) == total.wanted_cpus, f"{uid} does not have its peak request of CPUs"
                assert total.sizes == total.wanted_bytes, f"{uid} does not have its peak request of memory"
            else:
                assert self.has_cause_for_mark(uid), f"{uid} is marked without a cause"

    def check_gpus_have_cpus(self) -> None:
        if not self.policy.topology:
            return  # the policy `none` ignores devices
        assert self.agent.misaligned == misaligned(self.managers, self.state, self.agent.devices), "a mark is outdated"
        grants = self.state.grants
        for uid, name in self.list_gpu_containers():
            if uid not in self.agent.misaligned and not self.state.pods[uid].degraded:
                nodes = self.numa_nodes(grants.cpu.entries[uid][name])
                assert self.count_gpus(uid, name).keys() <= nodes, f"a GPU of {uid} has no local CPU"
                with_memory = nodes & set(node_ids(self.managers.machine.nodes_with_memory))
                for block in grants.memory.entries.get(uid, {}).get(name, ()):
                    assert with_memory <= set(node_ids(block.nodes)), f"a CPU of {uid} has no local memory"

    def check_new_cpus_follow_gpus(self, before) -> None:
        if POLICIES[self.policy.topology] != "best-effort":
            return
        topology, cpu, isolated = self.managers.machine.topology, self.state.grants.cpu, self.config.isolated_cpus
        free = ((cpu.default & before.cpu.default) | isolated) - cpu.held - before.cpu.held - self.config.reserved_cpus
        cores = list(map(CPUSet, topology.core_masks.values()))
        for uid, name in self.list_gpu_containers():
            cpus = cpu.entries[uid][name] & topology.all
            users = [user for user in self.containers(uid) if cpu.entries[uid].get(user) == cpu.entries[uid][name]]
            gpus = sum((self.count_gpus(uid, user) for user in users if user in self.devices[uid]), Counter())
            counts = Counter(topology.by_id[own].numa for own in cpus)
            if "distribute-cpus-across-numa" in self.options and counts.keys() - gpus.keys():
                continue  # the option fills all its NUMA nodes evenly once it needs one without a GPU
            new = cpus - union(before.cpu.entries.get(uid, {}).get(user, CPUSet()) for user in users)
            of_its_kind = free & isolated if cpus & isolated else free - isolated  # a container never has both
            for core in (core for core in cores if core & new):
                room = [other for other in cores if other <= of_its_kind]
                if self.policy.whole_cores or self.preferences[uid]:
                    if not core <= new and (core & before.cpu.held_by(uid) or self.devices[uid].keys() - users):
                        continue  # the pod had its other thread already, or needs it beside another container's GPUs
                    room = [other for other in room if len(other) == len(core)]  # the total must not change
                (node,) = self.numa_nodes(core)
                for other in self.numa_nodes(union(room)) & gpus.keys():
                    without_last_core = counts[node] - max(map(len, cores))
                    assert gpus[node], f"{uid} got remote CPUs"
                    assert without_last_core * gpus[other] <= counts[other] * gpus[node], f"{uid} is divided unevenly"

    def list_without_first_cpus(self) -> set[tuple[str, str]]:
        intents = compute_cgroup_intents(self.agent.snapshot.enforcement_target)
        found = set()
        for (uid, name), first in self.first_cpus.items():
            if uid in self.state.pods:
                wanted = intents.of(ContainerCgroup(uid, name))
                # a container that lacks CPUs runs on the shared pool only for a while
                if first.isdisjoint(wanted.own or wanted.settings.cpus or self.managers.machine.topology.all):
                    found.add((uid, name))
        return found

    def check_first_cpus_are_kept(self, before) -> None:
        saved = {
            (uid, name): set(start.cpus)
            for uid, record in self.state.pods.items()
            for name, start in record.starts.items()
        }
        assert saved == {key: cpus for key, cpus in self.first_cpus.items() if key[0] in self.state.pods}
        displaced = self.list_without_first_cpus()
        assert displaced == set(list_displaced(self.managers, self.state)), "the wrong containers are warned"
        old, new = before.state.grants.cpu, self.state.grants.cpu
        changed = [uid for uid in self.state.pods if old.held_by(uid) != new.held_by(uid)]
        if len(changed) != 1 or before.managers is not self.managers or not self.has_one_kind_of_cpu:
            return  # pods that change together take each other's room
        (uid,) = changed
        entries = old.entries.get(uid, {}), new.entries.get(uid, {})
        names = [each.name for each in self.state.pods[uid].pod.containers]
        moved = [name for name in names if entries[0].get(name) != entries[1].get(name)]
        if len(moved) != 1 or self.is_pod_level(uid) or before.is_pod_level(uid):
            return  # so do the containers of a pod
        if self.policy.pod_scope and uid in self.devices and len(self.numa_nodes(new.held_by(uid))) > 1:
            return  # with other CPUs, the pod's topology hint may no longer be a preferred one
        had, has = (set(each.get(moved[0], ())) for each in entries)
        free = set(new.default - self.config.reserved_cpus)
        for (other, name), first in self.first_cpus.items():
            left = first & set(new.default)
            if name not in new.entries.get(other, {}) and self.count_cores(left) == 1:
                free -= left  # another container would lose its last one instead
        for key in displaced - before.list_without_first_cpus():
            first = self.first_cpus[key]
            if key != (uid, moved[0]):
                given_up, gained = (has - had, first), (free, free)
            elif len(has) < len(had):
                given_up, gained = (has, has), (had - has - set(self.config.reserved_cpus), first)
            else:
                given_up, gained = (has - had, has), (free, first)
            assert not self.list_caches(*given_up) & self.list_caches(*gained), f"{key} could have kept a first CPU"

    def list_caches(self, cpus, wanted) -> set[tuple[int, int]]:
        """Return the NUMA node and the uncore cache of each whole core in `cpus` that has one of the `wanted` CPUs."""
        by_id = self.managers.machine.topology.by_id
        return {(by_id[cpu].numa, by_id[cpu].uncore) for cpu in self.whole_cores_in(cpus) & wanted}

    def check_first_cpus_cost_nothing(self, before) -> None:
        """Repeat one pod's arrival or resize on a node on which no container has started."""
        asked = [uid for uid, pod in self.pods.items() if pod is not before.pods.get(uid)]
        if len(asked) != 1 or before.managers is not self.managers or any(map(before.is_waiting, before.state.pods)):
            return  # a pod that waits would be served first, from other CPUs
        twin = before.fork()
        twin.pods, twin.instances = self.pods, dict.fromkeys(before.instances, ())
        twin.reconcile()
        (uid,) = asked
        assert (uid in self.state.pods) == (uid in twin.state.pods)
        if uid in self.state.pods and before.pods.keys() <= before.state.pods.keys():
            assert self.is_waiting(uid) == twin.is_waiting(uid)
            for now, usual in zip(self.units(uid), twin.units(uid), strict=True):
                assert len(now.cpus) == len(usual.cpus)
                assert len(self.numa_nodes(now.cpus)) <= len(self.numa_nodes(usual.cpus))
                assert self.count_cores(now.cpus) <= self.count_cores(usual.cpus)

    def has_cause_for_mark(self, uid) -> bool:
        # A pod stays bound to the NUMA nodes of its admission, even if the policy would now accept more.
        strictest = self.policy._replace(topology=SINGLE) if self.policy.topology else self.policy
        if self.list_faults(uid, strictest):
            return True
        # A pod that has lost its whole pod-level allocation has no unit whose size could be compared.
        resources = self.state.pods[uid].pod.resources
        if self.policy.pod_scope and resources and whole_cpus(resources) and uid not in self.state.grants.holders:
            return True
        # The agent knows only where a device was at admission, and a reboot of the model renumbers the NUMA nodes.
        if uid in self.devices and "uses NUMA nodes" in self.state.pods[uid].degraded.message:
            return True
        # Memory is missing on one of the pod's NUMA nodes. Which of the pods there bears the loss is the agent's choice.
        tables = self.state.grants.memory.machine
        own = [table for node in self.total(uid).memory_nodes for table in tables[node].memory.values()]
        return any(table.reserved > table.allocatable for table in own)

    def check_any_size_fits_alone(self) -> None:
        """Try one new size. A pod with a mark for a loss may need a repair first, which is `check_marks_disappear`."""
        uids = [uid for uid in self.state.grants.holders if self.state.pods[uid].degraded_reason in ("", *RESIZE_MARKS)]
        if not uids:
            return
        uid = self.trial_random.choices(uids, [1 + 3 * len(init_containers(self.pods[uid])) for uid in uids])[0]
        if self.list_faults(uid, self.policy) - {"size"}:
            return  # it has a loss or predates the policy, and a resize replaces nothing that the pod has
        alone = self.fork()
        alone.random = self.trial_random
        pod = alone.build(uid, self.trial_random.choice([2, 4, 7]), 0.1)
        if not self.is_admitted_in_place(pod):
            return
        alone.pods = {uid: pod}
        alone.reconcile()
        record = alone.state.pods[uid]
        # A resize only adds or removes cores. If they differ in size, some sizes need an exchange.
        is_split = "SMT Alignment Error" in (record.degraded or record.resize).message
        needs_other_cores = is_split and self.managers.machine.topology.uneven_cores
        if record.resize.reason not in STANDALONE_LIMITS and not needs_other_cores:
            assert not alone.is_waiting(uid), f"{uid} cannot take a size that would be admitted on its NUMA nodes"
        alone.check_marks()

    def is_admitted_in_place(self, pod) -> bool:
        """Return whether a new pod of this size would get the running pod's NUMA nodes, if only those were free."""
        uid, here, isolated = pod.uid, self.managers.machine, set(self.config.isolated_cpus)
        nodes = self.nodes_of(self.total(uid))
        other_cpus = CPUSet.of(cpu.id for cpu in here.topology.cpus if cpu.numa not in nodes)
        other_memory = {node: sizes["memory"] for node, sizes in here.numa_memory.items() if node not in nodes}
        free = without_reserved(fresh(self.managers), [ResizeReservation("", other_cpus, other_memory)])
        result = admit(self.managers, free, pod, device_hints(here.numa_mask, PodDevices(self.devices.get(uid, {}))))
        if not result.admitted:
            return False
        new = self.fork()
        new.state = State(EPOCH, grants=result.grants, pods={uid: replace(self.state.pods[uid], pod=pod)})
        if new.list_faults(uid, self.policy):
            return False  # like the kubelet, an admission can split a core that is partly reserved
        if new.is_pod_level(uid) != self.is_pod_level(uid):
            return False  # a pod keeps its kind of allocation when the scope changes
        for name, cpus in result.grants.cpu.entries.get(uid, {}).items():
            held = self.state.grants.cpu.entries.get(uid, {}).get(name, ())
            if isolated.isdisjoint(cpus) != isolated.isdisjoint(held):
                return False  # a container keeps its kind of CPU, and only an admission chooses isolated ones
        if not new.total(uid).memory_nodes <= self.total(uid).memory_nodes:
            return False  # an init container's pages do not move to a NUMA node on which the pod has only CPUs
        for now, then in zip(self.units(uid), new.units(uid), strict=True):
            if now.memory_nodes != then.memory_nodes or not self.nodes_of(then) <= (self.nodes_of(now) or nodes):
                return False  # a running container does not move to the NUMA nodes of another
        return True

    def check_marks_disappear(self) -> None:
        for uid, record in self.state.pods.items():
            inputs = record, FirstGrant.of(self.state.grants, uid), self.managers
            if not record.degraded or self.tried.get(uid) == inputs:
                continue  # the same trial would have the same result
            self.tried[uid] = inputs
            if alone := self.with_room_for(uid):
                if alone.state.pods[uid].degraded:
                    alone.repair()
                assert not alone.state.pods[uid].degraded, f"{uid} keeps its mark on an empty node"
                alone.check_marks()

    def check_numa_nodes_are_kept(self, before) -> None:
        """If each container's NUMA node has a free core for every CPU that is now reserved, the containers stay there."""
        marked = [uid for uid, record in before.state.pods.items() if record.degraded]
        topology, reserved = self.managers.machine.topology, self.config.reserved_cpus
        for uid in marked:
            is_only_reserved = (
                ";" not in before.state.pods[uid].degraded.message and before.state.grants.cpu.held_by(uid) & reserved
            )
            if not is_only_reserved or not self.has_one_kind_of_room:
                return  # the repair of any other fault competes for the same free cores
        free = Counter(
            topology.by_id[cpu].numa for cpu in self.whole_cores_in(before.state.grants.cpu.default - reserved)
        )
        needed = len(before.state.grants.cpu.held & reserved) * topology.cpus_per_core
        if all(
            free[node] >= needed for uid in marked for node in self.numa_nodes(before.state.grants.cpu.held_by(uid))
        ):
            for uid in marked:
                assert not self.state.pods[uid].degraded
                gpu_nodes = {node for name in self.devices.get(uid, ()) for node in self.count_gpus(uid, name)}
                for old, new in zip(before.units(uid), self.units(uid), strict=True):
                    added = self.numa_nodes(new.cpus) - self.numa_nodes(old.cpus)
                    assert added <= gpu_nodes, f"{uid} has left its NUMA nodes, and those of its GPUs"

    def check_free_room_is_used(self) -> None:
        """A pod on one NUMA node gets the CPUs, and the memory, that are free there. That needs no repair."""
        for uid, record in self.state.pods.items():
            if not record.degraded or record.degraded.reason == "HardwareGone":
                continue  # after a reboot, a pod waits for a whole new allocation
            if self.list_faults(uid, self.policy) != {"size"} or "uses NUMA nodes" in record.degraded.message:
                continue  # any other fault waits for a repair
            total = self.total(uid)
            nodes = self.nodes_of(total)
            if len(nodes) == 1:  # on several, the policy decides which room counts; see `check_any_size_fits_alone`
                self.check_free_cpus_are_used(uid, total, nodes)
                self.check_free_memory_is_used(uid, total, nodes)

    def check_free_cpus_are_used(self, uid, total, nodes) -> None:
        units, pod = self.units(uid), self.state.pods[uid].pod
        pairs = [(len(unit.cpus), unit.wanted_cpus) for unit in units]
        cpusets = self.state.grants.cpu.entries.get(uid, {})
        pairs += [(len(cpusets.get(first.name, ())), whole_cpus(first.resources)) for first in init_containers(pod)]
        if all(held >= wanted for held, wanted in pairs) or not self.has_one_kind_of_room:
            return
        is_whole = self.policy.whole_cores or self.preferences[uid]
        if is_whole and any(wanted % self.managers.machine.topology.cpus_per_core for _, wanted in pairs):
            return  # whole cores cannot add up to this size
        for name in self.devices.get(uid, ()):
            if name not in cpusets and self.count_gpus(uid, name).keys() != nodes:
                return  # a container's first CPUs must be beside its device
        free = {
            cpu for cpu in self.state.grants.cpu.default - self.config.reserved_cpus if self.numa_nodes({cpu}) == nodes
        }
        usable = self.whole_cores_in(free | total.cpus) if is_whole else free | total.cpus
        assert len(usable) < total.wanted_cpus, f"{uid} does not get free CPUs"

    def check_free_memory_is_used(self, uid, total, nodes) -> None:
        if total.sizes == total.wanted_bytes and all(unit.sizes == unit.wanted_bytes for unit in self.units(uid)):
            return
        if any(self.state.grants.memory.machine[node].cells.bit_count() > 1 for node in nodes):
            return  # a NUMA node in a group takes no allocation for itself alone
        missing = {kind: size - total.sizes.get(kind, 0) for kind, size in total.wanted_bytes.items()}
        is_full = any(self.spare_bytes(nodes, kind, self.state.pods) < size for kind, size in missing.items())
        assert is_full, f"{uid} does not get free memory"

    def check_views(self) -> None:
        state, here = self.state, self.managers.machine
        grants, online = state.grants, set(here.topology.all)
        owned = [cpu for uid in grants.holders for cpu in grants.cpu.held_by(uid) if cpu in online]
        unshared = {*self.config.isolated_cpus, *(self.config.reserved_cpus if OPTIONS[0] in self.options else ())}
        assert sorted([*owned, *grants.cpu.default]) == sorted(online - unshared.difference(owned)), (
            "a CPU has two owners, or none"
        )
        if not grants.cpu.default:  # the shared containers keep their cpusets, and the agent is not ready
            assert self.agent.repair.waiting
            return
        intents = compute_cgroup_intents(self.agent.snapshot.enforcement_target)
        report = OccupancyMaker(NodeIdentity("node")).report(state, self.managers, self.capacity, 0.0)
        pods = [record.pod for record in state.pods.values()]
        cgroups = {
            (pod.uid, each.name): intents.of(ContainerCgroup(pod.uid, each.name)).settings
            for pod in pods
            for each in pod.containers
        }
        check_worst_placement(state, cgroups, self.managers.machine.nodes_with_memory)
        users = Counter(cpu for pod in pods for each in lasting(pod) for cpu in cgroups[pod.uid, each.name].cpus)
        of_pods = replace(self.state, grants=grants, pods={pod.uid: self.state.pods[pod.uid] for pod in pods})
        view = PodResourcesViewBuilder().build_view(of_pods, CPUSet(), PassedDevices())
        for pod, served in zip(pods, view.pods, strict=True):
            uid, reported, is_marked = pod.uid, report.pods[pod.uid], self.state.pods[pod.uid].degraded is not None
            assert bool(reported.degraded) == is_marked
            assert {cpu for held in reported.held.values() for cpu in held.cpus} == set(
                grants.cpu.held_by(uid)
            ) & online
            containers = self.containers(uid)
            for view in served.containers:
                own, cgroup = containers[view.name], cgroups[uid, view.name]
                held = next(each.held for each in reported.containers if each.name == view.name)
                assert (set(view.cpus), view.memory) == (own.cpus, own.blocks)
                assert {cpu for each in held.values() for cpu in each.cpus} == own.cpus & online
                assert all(users[cpu] == 1 and cpu in cgroup.cpus for cpu in own.cpus & online), (
                    "another container uses its CPUs"
                )
                # a container that lacks CPUs also runs on the shared pool
                assert is_marked or not own.cpus or set(cgroup.cpus) == own.cpus
                assert cgroup.cpus <= intents.of(PodCgroup(uid)).settings.cpus, (
                    "a container is outside its pod's cpuset"
                )
                self.check_memory_is_usable(self.units(uid)[0] if self.is_pod_level(uid) else own, cgroup.mems)
            for first in init_containers(pod):
                if (mems := cgroups[uid, first.name].mems) not in (None, here.nodes_with_memory):
                    assert self.reusable_bytes(uid, first.name, mems) >= memory_of(first.resources)["memory"], (
                        "an init container is confined to less memory than it was granted"
                    )
            if self.shapes[uid] == "sidecar":
                assert not containers["sidecar"].cpus & set(cgroups[uid, "init"].cpus), (
                    "an init container uses a sidecar's CPUs"
                )
            if self.is_pod_level(uid):
                assert sum(block.size for view in served.containers for block in view.memory) <= sum(
                    block.size for block in served.memory
                )
        for zone in report.zones if self.managers.memory else ():
            spare = self.spare_bytes({zone.node}, "memory", state.pods)
            assert (zone.resources["memory"].available or 0) <= max(spare, 0), "the report offers memory that is taken"

    def check_memory_is_usable(self, unit, mems) -> None:
        if mems not in (None, self.managers.machine.nodes_with_memory):
            assert set(node_ids(mems)) <= unit.memory_nodes
            for kind, size in unit.wanted_bytes.items():
                assert unit.sizes.get(kind, 0) >= size, "a container is confined to less memory than it was granted"
                assert self.spare_bytes(set(node_ids(mems)), kind, self.state.pods) >= 0, (
                    "it is confined to overcommitted nodes"
                )


class GPULife(Life):
    """A kubelet's node, which starts with `best-effort`. Most pods have GPUs, on any NUMA nodes and in any container."""

    def __init__(self, seed, captured=()) -> None:
        super().__init__(seed, captured)
        self.source, self.capacity = "kubelet", replace(self.capacity, has_kubelet=True)
        self.config = replace(self.config, topology_policy="best-effort")
        self.apply_rules()

    def build(self, name, most, fractions):
        is_new = name not in self.shapes
        pod = super().build(name, most, fractions)
        for container in lasting(pod) if is_new and name in self.devices else ():
            if container.name != "app" and self.random.random() < 0.5:
                self.devices[name][container.name] = {GPU: (1 << self.random.choice(self.nodes),)}
        return pod

    def draw_gpus(self) -> tuple[int, ...]:
        nodes = self.random.choices(self.nodes, k=self.random.choice([0, 1, 2, 4, 8]))
        return tuple(sorted(1 << node for node in nodes))


STEPS = {
    Life.arrive: 6,
    Life.resize: 5,
    Life.end: 2,
    Life.reserve: 3,
    Life.plug_cpus: 2,
    Life.plug_memory: 1,
    Life.change_policy: 1,
    Life.resize_while_paused: 1,
    Life.repair: 4,
    Life.restart_unchanged: 1,
    Life.reboot: 1,
}


# Pods often pass through a fraction of a CPU, while others come and go.
FRACTION_STEPS = {
    Life.arrive: 3,
    Life.resize: 2,
    Life.switch_kind_of_cpus: 6,
    Life.end: 3,
    Life.restart_unchanged: 1,
}


def live(seed, captured, kind=Life, steps=STEPS, **options) -> None:
    life = kind(seed, captured, **options)
    print(life.label)
    for step in [Life.arrive] * 4 + life.random.choices(list(steps), steps.values(), k=24):
        print(step.__name__)
        life.start_containers()
        state, managers, before = life.state, life.managers, life.fork()
        step(life)
        if life.state is state and life.managers is managers:
            continue  # already checked
        life.check_marks()
        life.check_gpus_have_cpus()
        life.check_new_cpus_follow_gpus(state.grants)
        life.check_first_cpus_are_kept(before)
        life.check_first_cpus_cost_nothing(before)
        life.check_views()
        life.check_free_room_is_used()
        life.check_marks_disappear()
        if life.varies_init and life.trial_random.random() < 0.3:
            life.check_any_size_fits_alone()
