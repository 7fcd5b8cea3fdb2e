"""Histories of a node with two sockets. The lifetime model generates the pods and their sizes, and this adds devices."""

import json
from collections import Counter
from dataclasses import replace
from itertools import product

from pinfold.checkpoints.formats.state import decode, encode
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import State
from pinfold.pods.formats.pods import encode_pod
from pinfold.reconcile.decision_log.records import encode_config, topology_record
from tests.harness.nodes import GIB, machine
from tests.harness.pods import amounts
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.reconcile.lifetime_model import HUGE, OPTIONS, Life, init_containers, lasting
from tests.reconcile.resizing import capacity

CHART = {"topology_policy": "best-effort", "topology_scope": "container", "memory_policy": "None"}
STATIC = CHART | {"memory_policy": "Static"}
SETTINGS = {
    "the chart": CHART,
    "two sockets": STATIC | {"topology_policy": "single-numa-node", "topology_scope": "pod"},
    "both sockets": CHART | {"topology_scope": "pod"},
    "Static memory": STATIC,
    "Static memory, scope pod": STATIC | {"topology_scope": "pod"},
    "restricted": CHART | {"topology_policy": "restricted"},
    "no topology policy": CHART | {"topology_policy": "none"},
}
CPU_OPTIONS = [*OPTIONS, "full-pcpus-only", "distribute-cpus-across-cores", "align-by-socket"]
EVENTS = {"arrival": 6, "resize": 5, "departure": 3, "repair": 0.5}


def read_state(answer) -> State:
    return decode(answer["state"].encode())


class History(Life):
    def __init__(self, seed) -> None:
        super().__init__(seed)
        random, setting = self.random, list(SETTINGS)[seed % len(SETTINGS)]
        numa = random.choice([2, 4, 8])
        size = random.choice({2: [24, 32, 48], 4: [16, 24, 32], 8: [16, 32]}[numa])  # of a NUMA node, in CPUs
        self.nodes, self.scale, self.unit, self.hugepage_node = range(numa), size / 8, 4 * GIB, random.randrange(numa)
        distances = {node: [] for node in self.nodes}
        for node, other in product(self.nodes, self.nodes):
            distances[node].append(10 if node == other else 12 if node * 2 // numa == other * 2 // numa else 32)
        topology = regular(numa * size, sockets=2, numa=numa, smt=2, cache_cores=4)
        self.hardware = machine(topology, 64, {node: tuple(row) for node, row in distances.items()})
        options = random.sample(CPU_OPTIONS[: -1 if setting == "two sockets" else None], random.choice([0, 1]))
        reserved = CPUSet.of([0])
        if reserves_everywhere := seed // len(SETTINGS) % 3 == 2:  # no NUMA node then has room for its own size
            reserved = CPUSet.of(cpu for mask in topology.numa_masks.values() for cpu in list(CPUSet(mask))[:2])
        reserved = topology.whole_cores_of(reserved)
        self.config = replace(
            self.config,
            **SETTINGS[setting],
            cpu_options=dict.fromkeys(options, "true"),
            topology_options={},
            feature_gates={**self.config.feature_gates, "CPUManagerPolicyAlphaOptions": True},
            reserved_cpus=reserved,
            isolated_cpus=CPUSet(),
        )
        self.step = 2 if "full-pcpus-only" in options or random.random() < 0.7 else 1
        self.source = "manifests" if random.random() < 0.1 else "kubelet"
        self.capacity = capacity(f"cpu={numa * size - len(reserved)} memory={numa * 64 - 3}Gi {HUGE}=2Gi")
        gpu, nic = ("gpu.example.com", "vf.example.com") if random.random() < 0.2 else ("a.io/gpu", "a.io/vf")
        gpu_nodes = list(random.choice([self.nodes, self.nodes[numa > 2 :: 1 + (numa > 2)]]))
        nic_nodes = random.choice([[0], [numa - 1], [0, numa // 2]])
        self.inventory = {gpu: sorted(gpu_nodes * (8 // len(gpu_nodes))), nic: sorted(nic_nodes * 8)}
        if self.source != "kubelet" or random.random() < 0.15:
            self.inventory = {}
        self.assigned, self.state = {}, State(EPOCH)
        traits = [setting, *options, self.source, *["two reserved cores on each NUMA node"] * reserves_everywhere]
        self.label = f"seed {seed}: {numa} x {size} CPUs, {', '.join(traits)}"

    def reconcile(self) -> None:
        """The caller of `list_questions` decides."""

    def draw_gpus(self) -> tuple[int, ...]:
        return ()  # `build` assigns those that are free

    def build(self, name, most, fractions):
        pod = super().build(name, most, fractions)
        if name not in self.assigned:
            self.assigned[name] = {}
            for container in lasting(pod):
                if container.name == "app" or self.random.random() < 0.2:
                    self.assign_devices(name, container.name)
        containers = []
        for container in pod.containers:
            own = self.assigned[name].get(container.name, {})
            extra = amounts(" ".join(f"{kind}={len(nodes)}" for kind, nodes in own.items() if "/" in kind))
            sizes = {**container.resources.limits, **extra}
            containers.append(replace(container, resources=replace(container.resources, requests=sizes, limits=sizes)))
        return replace(pod, containers=tuple(containers))

    def assign_devices(self, name, container) -> None:
        """Take the first NUMA node that has enough, as a kubelet with a topology policy does, or else the last devices."""
        for kind, nodes in self.inventory.items():
            free, count = Counter(nodes), self.random.choice([1, 1, 2, 4, 8] if "gpu" in kind else [1, 1, 2])
            for uid in {*self.pods, name}:
                for devices in self.assigned[uid].values():
                    free -= Counter(devices.get(kind, ()))
            if free.total() >= count and self.random.random() < 0.6:
                enough = [node for node in sorted(free) if free[node] >= count and self.random.random() < 0.7]
                chosen = enough[:1] * count or sorted(free.elements())[-count:]
                self.assigned[name].setdefault(container, {})[kind] = chosen

    def list_questions(self, decide):
        """Yield each question, the pods that it is about, and the answer of `decide`, with which the history continues."""
        for event in ["arrival", *self.random.choices(list(EVENTS), EVENTS.values(), k=29)]:
            pods, state, config = dict(self.pods), self.state, self.config
            if event == "arrival":
                self.arrive(self.random.choice([3, 7, 7, 12]))
            elif event == "resize":
                self.resize()
            elif event == "departure":
                self.end()
            else:
                self.config = replace(config, reserved_cpus=config.reserved_cpus | CPUSet.of(self.pick_cpus()))
            uids = [uid for uid, pod in self.pods.items() if pod != pods.get(uid)]
            uids += [uid for uid in self.pods if state.grants.cpu.held_by(uid) & self.config.reserved_cpus]
            question = self.ask(event, starting=uids[0] if uids and event == "arrival" else "")
            self.state = read_state(decide(question))
            if uids:
                yield question, uids, self.state
            if any(uid not in self.state.pods or self.is_waiting(uid) for uid in uids):  # the change is taken back
                self.pods, self.state, self.config = pods, state, config
            elif question["starting"] and init_containers(self.pods[uids[0]]):
                self.state = read_state(decide(self.ask("start")))

    def ask(self, event, starting=""):
        if self.managers.config is not self.config:
            self.build_rules()
        # Releases up to 0.10.0 apply their newest rules only if the configuration names them.
        rules = dict.fromkeys(("divides_cpus", "reorders_init_containers", "discounts_reserved_cpus"), True)
        return {
            "event": event,
            "node": json.dumps([topology_record(self.managers.machine)["input"], encode_config(self.config) | rules]),
            "allocatable": {name: amount.value() for name, amount in self.capacity.allocatable.items()},
            "source": self.source,
            "state": encode(self.state).decode(),
            "pods": list(map(encode_pod, self.pods.values())),
            "starting": starting,
            "inventory": self.inventory,
            "devices": {uid: self.assigned[uid] for uid in self.pods},
        }
