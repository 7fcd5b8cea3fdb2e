"""A model of a node on which pods arrive, leave and are resized, with every topology policy and scope, with or without a kubelet.

The model knows only what the test did: the size that it has requested for each pod, and where it has put the pod's devices.
"""

import re
from collections.abc import Sequence
from copy import copy
from dataclasses import replace
from math import ceil
from pathlib import Path
from random import Random

from pinfold.checkpoints.formats.state import decode, encode
from pinfold.enforcement.rules.intents import CgroupOptions, intent
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import quota_of
from pinfold.model.cpuset import CPUSet, node_ids, node_mask, union
from pinfold.model.devices import NodeDevices
from pinfold.model.pod import ContainerKind
from pinfold.model.state import ResizeState, State, nodes_of
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.occupancy.rules.shortage import find_shortages
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.available import available
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.grants import fresh
from pinfold.policies.managers import ManagerConfig, start
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.policies.resize.state import Actuation
from pinfold.policies.resize_reservations import describe_blocking_pods, effective_reservations, free_for_new_pods
from pinfold.reconcile.decide import decide, settle
from pinfold.reconcile.observation import Observation
from tests.harness.machines import read_machine
from tests.harness.nodes import GIB, machine, named
from tests.harness.pods import amounts, app, guaranteed, init, sized
from tests.harness.snapshots import snapshot_of
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE, capacity

GPU = "example.com/gpu"


def free_bytes(grants) -> int:
    return sum(each.memory["memory"].free for each in grants.memory.machine.values())


class Model:
    """captured: the machines that the seeds rotate through; by default, regular ones with 8 CPUs and 16 GiB per NUMA node.

    The pods' sizes grow with the machine's NUMA nodes.
    """

    def __init__(self, seed: int, captured: Sequence[Path] = ()) -> None:
        self.random = random = Random(seed)
        self.source = random.choice(["kubelet", "kubelet", "manifests"])
        numa, smt = random.choice([(2, 1), (2, 2), (4, 1)])
        path = captured[seed % len(captured)] if captured else None
        self.label = f"seed {seed} on {path.name if path else 'a regular machine'}"
        here = read_machine(path) if path else machine(regular(8 * numa, numa=numa, smt=smt), 16)
        topology, sizes = (
            here.topology,
            {n: here.numa_memory[n]["memory"] - here.hugepage_bytes(n) for n in here.numa_memory},
        )
        self.nodes, largest = list(topology.numa_masks), max(sizes, key=sizes.get)
        self.unit = (sizes[largest] or 16 * GIB) >> 24 << 20  # a sixteenth of a NUMA node, in whole MiB
        self.scale = max(mask.bit_count() for mask in topology.numa_masks.values()) / 8
        whole_cores = random.random() < 0.5 and len(topology.core_masks) < topology.num_cpus
        config = ManagerConfig(
            cpu_policy="static",
            reserved_cpus=CPUSet.of([min(topology.all)]),
            memory_policy=random.choice(["None", "Static"]) if sizes[largest] else "None",
            reserved_memory={largest: {"memory": self.unit}},
            topology_policy=random.choice(["none", "best-effort", "restricted", "single-numa-node"]),
            topology_scope=random.choice(["container", "pod"]),
            cpu_options={"full-pcpus-only": "true"} if whole_cores else {},
            feature_gates=EXCLUSIVE,
        )
        self.managers = start(here, config)
        self.step = self.managers.cpu.allocation_granularity
        self.widest_core = max(mask.bit_count() for mask in topology.core_masks.values()) if whole_cores else 1
        allocatable = capacity(f"cpu={topology.num_cpus - 1} memory={(sum(sizes.values()) or 16 * GIB) - self.unit}")
        self.capacity = replace(allocatable, has_kubelet=self.source == "kubelet")
        self.state, self.refused, self.now = State(EPOCH, grants=fresh(self.managers)), {}, 0.0
        self.pods, self.shapes, self.devices = {}, {}, {}

    def fork(self) -> Model:
        other = copy(self)
        other.pods = dict(self.pods)
        return other

    def cpus(self, most: int, fractions: float) -> str:
        count = self.random.randint(1, ceil(most * self.scale))
        return f"{count}500m" if self.random.random() < fractions else str(count + -count % self.step)

    def build(self, name: str, most: int, fractions: float):
        """Return the pod with random sizes. Its shape is chosen only once."""
        shape = self.shapes.setdefault(name, self.random.choice(["one", "one", "two", "init", "pod"]))
        cpus, units = self.cpus(most, fractions), self.random.randint(1, 2 * most)
        main, other = guaranteed(cpus, str(units * self.unit)), f"cpu={self.cpus(2, fractions)} memory={self.unit}"
        if name in self.devices:
            sizes = {**main.resources.limits, **amounts(f"{GPU}={len(self.devices[name]['app'][GPU])}")}
            main = replace(main, resources=replace(main.resources, requests=sizes, limits=sizes))
        if shape == "pod":
            count = main.resources.limits["cpu"].value() + 2
            fraction = "500m" * (self.random.random() < fractions)
            total = f"cpu={count + -count % self.step}{fraction} memory={(units + 1) * self.unit}"
            return named(name, main, app(name="other"), resources=sized(total, total))
        first = f"cpu={max(self.step, 2)} memory={self.unit}"
        extra = {"one": (), "two": (app(other, other, "other"),), "init": (init(first, first),)}[shape]
        return named(name, *extra, main)

    def request(self, pod) -> None:
        """Create or resize a pod. A kubelet passes on only what fits the node's allocatable resources."""
        pods = {**self.pods, pod.name: pod}
        requests = [pod_requests(each, SizingOptions()) for each in pods.values()]
        limits = self.capacity.allocatable
        if self.source != "kubelet" or all(
            sum(each[name].number for each in requests) <= limits[name].number for name in ("cpu", "memory")
        ):
            self.pods = pods
            self.reconcile()

    def draw_gpus(self) -> tuple[int, ...]:
        return (1 << self.random.choice(self.nodes),) if self.random.random() < 0.2 else ()

    def arrive(self, most: int = 3, fractions: float = 0.1) -> None:
        name = f"p{len(self.shapes)}"
        if self.source == "kubelet" and (gpus := self.draw_gpus()):
            self.devices[name] = {"app": {GPU: gpus}}
        self.request(self.build(name, most, fractions))

    def leave(self, name: str) -> None:
        del self.pods[name]
        self.reconcile()

    def reconcile(self, *, retry: bool = False) -> None:
        self.now += 1
        devices = NodeDevices(self.devices, {GPU: tuple(1 << each for each in self.nodes)})
        wanted = [DesiredPod(pod, self.source) for pod in self.pods.values()]
        seen = Observation(wanted, now_seconds=self.now, devices=devices)
        plan = decide(self.managers, self.capacity, self.state, seen, self.refused, retry=retry)
        self.state, self.refused = settle(plan.state, Actuation()).state, plan.refused
        if self.state != plan.state:  # as in the agent: a finished decrease releases memory
            self.reconcile(retry=True)

    def is_waiting(self, name: str) -> bool:
        record = self.state.pods[name]
        return bool(record.degraded or record.unplaced) or record.resize.state is not ResizeState.NONE

    def blocking_pod(self, name: str) -> str:
        """Return the first pod that the status names as blocking this pod's resize; "" if there is none."""
        text = describe_blocking_pods(self.managers, self.state, self.state.pods[name])
        return next(iter(re.findall(r"default/(\w+)", text)), "")

    def on_nodes(self, mask: int) -> CPUSet:
        return union(CPUSet(self.managers.machine.topology.numa_masks.get(each, 0)) for each in node_ids(mask))

    # --- invariants ---

    def check_accounts(self) -> None:
        grants = self.state.grants
        owned = [cpu for uid in grants.holders for cpu in grants.cpu.held_by(uid)] + list(grants.cpu.default)
        assert sorted(owned) == list(self.managers.machine.topology.all), "a CPU has two owners, or none"
        assert set(grants.holders) <= self.state.pods.keys()
        blocks = [block for uid in grants.holders for block in charged_blocks(grants.memory, uid)]
        tables = [each.memory["memory"] for each in grants.memory.machine.values()]
        assert sum(block.size for block in blocks) == sum(table.reserved for table in tables)
        assert all(table.reserved <= table.allocatable for table in tables), "a NUMA node has too little memory"

    def check_nothing_is_left_to_do(self) -> None:
        restarted = self.fork()
        restarted.state = decode(encode(self.state))
        restarted.reconcile(retry=True)
        assert restarted.state.grants == self.state.grants

    def check_containers_can_use_what_is_granted(self) -> None:
        grants, pods = self.state.grants, {uid: record.pod for uid, record in self.state.pods.items()}
        options = CgroupOptions(
            unpinned=frozenset(uid for uid, each in self.state.pods.items() if each.first.is_unpinned)
        )
        for uid, pod in pods.items():
            pool = grants.cpu.pod_entries.get(uid)
            if blocks := grants.memory.pod_entries.get(uid):
                assert blocks[0].size <= pod.resources.requests["memory"].number, "a memory decrease is not applied"
            if pool is not None:
                request = pod.resources.requests["cpu"]
                assert request.number % 1 == 0, "a pod with a fractional request has exclusive CPUs"
                assert len(pool) < request.number + self.widest_core, "a pod holds more than its request"
            for container in (each for each in pod.containers if each.kind is not ContainerKind.INIT):
                wanted = intent(ContainerCgroup(uid, container.name), grants, pods, options)
                assert wanted.settings.cpus <= intent(PodCgroup(uid), grants, pods, options).settings.cpus
                if (request := container.resources.requests.get("cpu")) is None:
                    continue
                is_shared = grants.cpu.default <= wanted.settings.cpus
                assert is_shared or len(wanted.own) >= request.number, "a container cannot use its CPUs"
                size = sum(each.size for each in grants.memory.entries.get(uid, {}).get(container.name, ()))
                if uid not in grants.memory.pod_entries:
                    assert size <= container.resources.requests["memory"].number, "a memory decrease is not applied"
                if pool is None:
                    assert len(wanted.own) < request.number + self.widest_core, (
                        "a container holds more than its request"
                    )
                    assert not wanted.own or request.number % 1 == 0, "a fractional request has exclusive CPUs"
                if is_shared and self.state.pods[uid].first.cpus.keys() >= {container.name} and pod.resources is None:
                    assert wanted.settings.quota_us == quota_of(request.milli_value()), "a quota is not restored"

    def check_available_is_admitted(self) -> None:
        report = OccupancyMaker(NodeIdentity("node")).report(self.state, self.managers, self.capacity, 0.0)
        fit = None if self.source == "kubelet" else self.capacity
        for zone in [each for each in report.zones if "cpu" in each.resources][:8]:
            cpus, size = zone.resources["cpu"].available, zone.resources["memory"].available
            requested = report.totals["memory"].number if "memory" in report.totals else 0
            if cpus and size != 0 and requested < self.capacity.allocatable["memory"].number:
                verdict = admit_pod(
                    snapshot_of(self.managers, fit, self.state), named("probe", guaranteed(str(cpus), str(size or 1)))
                )
                assert verdict.admitted, f"{zone}: {verdict.message}"

    def check_shortages(self) -> None:
        """The report has a shortage exactly for the pods that lack something, and a restart does not change it."""
        shortages = find_shortages(self.managers, self.state)
        assert shortages == find_shortages(self.managers, decode(encode(self.state)))
        grants = self.state.grants
        for name, record in self.state.pods.items():
            missing = {"cpu": 0, "memory": 0}
            for each in shortages[name].missing if name in shortages else ():
                missing[each.resource] += each.amount // 1000 if each.resource == "cpu" else each.amount
            assert bool(record.degraded or record.unplaced) or name not in shortages
            if record.unplaced is not None:
                assert name in shortages
            elif self.source != "kubelet":  # a manifest's waiting size is not granted
                assert name not in shortages, name
            elif self.shapes[name] in ("one", "two"):
                lacking = {"cpu": 0, "memory": 0}
                for container in self.pods[name].containers:
                    cpus, size = (container.resources.requests[resource].number for resource in lacking)
                    if cpus % 1 == 0:
                        lacking["cpu"] += max(cpus - len(grants.cpu.entries.get(name, {}).get(container.name, ())), 0)
                    if self.managers.memory is not None:
                        lacking["memory"] += size - sum(
                            each.size for each in grants.memory.entries[name][container.name]
                        )
                assert missing == lacking, name
            elif name in grants.cpu.pod_entries:
                assert missing["cpu"] >= self.lacks(name)[0], name

    def check_reservations_are_bounded(self) -> None:
        """What new pods cannot use is reserved, by resizes that lack at least as much and complete on an empty node."""
        grants, records = self.state.grants, self.state.pods.values()
        found = effective_reservations(self.managers, grants, records)
        for each in found:
            name = each.pod.removeprefix("default/")
            lacking_cpus, lacking_bytes = self.lacks(name)
            assert len(each.cpus) <= lacking_cpus, f"{name} reserves more CPUs than it lacks"
            assert sum(each.memory.values()) <= lacking_bytes, f"{name} reserves more memory than it lacks"
            assert each.cpus <= grants.cpu.default - self.managers.cpu.reserved
            alone = self.fork()
            alone.pods = {name: self.pods[name]}
            alone.reconcile(retry=True)
            assert not alone.is_waiting(name), f"{name} reserves room that it can never use"
        free = free_for_new_pods(self.managers, grants, records)
        assert len(grants.cpu.default - free.cpu.default) == sum(len(each.cpus) for each in found)
        assert free_bytes(grants) - free_bytes(free) == sum(sum(each.memory.values()) for each in found)

    def lacks(self, name: str) -> tuple[int, int]:
        """Return the CPUs and bytes that a pod requests and does not have.

        Its containers pass on what they do not need, unless they or their device are on different NUMA nodes.
        """
        grants, pod, topology = self.state.grants, self.pods[name], self.managers.machine.topology
        parts = [(pod_requests(pod, SizingOptions()), grants.cpu.held_by(name), charged_blocks(grants.memory, name))]
        nodes = self.memory_nodes(name) | (numa_nodes_of(topology, grants.cpu.held_by(name)) or 0)
        if name in self.devices:
            nodes |= self.devices[name]["app"][GPU][0]
        if nodes.bit_count() > 1 and self.shapes[name] != "pod":
            cpus, memory = grants.cpu.entries.get(name, {}), grants.memory.entries.get(name, {})
            parts = [
                (each.resources.requests, cpus.get(each.name, ()), memory.get(each.name, ())) for each in pod.containers
            ]
        return (
            sum(max(int(asked["cpu"].number) - len(cpus), 0) for asked, cpus, _ in parts),
            sum(max(asked["memory"].number - sum(each.size for each in blocks), 0) for asked, _, blocks in parts),
        )

    def memory_nodes(self, name: str) -> int:
        return nodes_of(charged_blocks(self.state.grants.memory, name))

    def check_memory_without_cpus_is_used_last(self, before: State) -> None:
        """Without devices, pinfold follows the kubelet, which prefers the lowest ID."""
        name, here = f"p{len(self.shapes) - 1}", self.managers.machine
        nodes = self.memory_nodes(name)
        if self.source != "kubelet" or not self.managers.aligned or self.shapes[name] != "one" or name in self.devices:
            return
        if nodes and not nodes & node_mask(self.nodes):
            size = self.pods[name].containers[0].resources.requests["memory"].number
            room = available(self.managers, before.grants, before.pods.values())
            cpus = len(self.state.grants.cpu.held_by(name))
            fitting = [n for n in here.topology.numa_masks if room[n]["memory"] >= size and room[n]["cpu"] >= cpus]
            assert not fitting, "memory without CPUs was preferred"

    def check_shrink_keeps_the_closest_cpus(self, before: State, name: str) -> None:
        if self.source != "kubelet" or self.shapes[name] == "pod":
            return
        old, new = (each.grants.cpu.entries.get(name, {}).get("app", CPUSet()) for each in (before, self.state))
        anchors = [nodes_of(self.state.grants.memory.entries.get(name, {}).get("app", ()))]
        anchors += self.devices[name]["app"][GPU] if name in self.devices and self.managers.aligned else ()
        closest = old
        for mask in filter(None, anchors):
            closest &= self.on_nodes(mask)
        if self.widest_core > 1:  # with full-pcpus-only, a whole core elsewhere is better than half a core nearby
            cores = map(CPUSet, self.managers.machine.topology.core_masks.values())
            closest = union(core for core in cores if core <= closest)
        is_memory_kept = before.grants.memory.entries.get(name) == self.state.grants.memory.entries.get(name)
        if new and len(new) < len(old):
            assert new <= old
            if is_memory_kept or (len(anchors) > 1 and not anchors[0]):
                assert new <= closest or closest <= new, "a shrinking container has left its memory or its device"
