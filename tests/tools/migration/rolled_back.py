"""Nodes to roll back: known cases on the machine `two-socket-smt`, and the states of the lifetime model."""

from dataclasses import dataclass, field, replace
from typing import NamedTuple

from pinfold.checkpoints.formats.kubelet.handover import add_isolated_cpus_to_shared_pool, export, forms_for
from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import build_rules
from pinfold.model.state import State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.resize.state import Actuation
from pinfold.reconcile.decide import decide, settle
from pinfold.reconcile.observation import Observation
from pinfold.tools.migration.readmission import RunningNode
from pinfold.tools.migration.rollback import find_wanted_settings, plan_rollback
from pinfold.tools.migration.running_node import list_running_pods
from pinfold.topology.machine import Machine
from tests.harness.machines import read_machine
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed, init, sidecar, sized
from tests.harness.states import EPOCH
from tests.reconcile.lifetime_model import STEPS, Life
from tests.tools.migration.starting_kubelet import Kubelet
from tests.topology.sysfs.sysfs_machines import FIXTURES

TWO_SOCKETS = FIXTURES / "two-socket-smt"  # two NUMA nodes, each with 16 CPUs and 57 GiB
STATIC = {"cpuManagerPolicy": "static", "reservedSystemCPUs": "0,16"}
MEMORY = {"memoryManagerPolicy": "Static", "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}]}
SINGLE, RESTRICTED, BEST_EFFORT = (
    {"topologyManagerPolicy": name} for name in ("single-numa-node", "restricted", "best-effort")
)
POD_SCOPE = {"topologyManagerScope": "pod"}
GATE, NO_GATE = ({"featureGates": {"PodLevelResourceManagers": on}} for on in (True, False))
WHOLE_CORES = {"cpuManagerPolicyOptions": {"full-pcpus-only": "true"}}


@dataclass(frozen=True)
class Node:
    machine: Machine
    config: Config
    state: State
    current: dict = field(default_factory=dict)  # the kubelet's settings before the rollback
    devices: dict | None = field(default_factory=dict)

    @property
    def pods(self):
        return [record.pod for record in self.state.pods.values()]

    def running(self, minor):
        return RunningNode(self.state, self.machine, minor, list_running_pods(self.state, {}, ()), self.devices)

    def wanted(self, minor):
        return find_wanted_settings(self.config, self.running(minor), self.current)

    def plan(self, minor=36):
        return plan_rollback(self.running(minor), self.current, self.wanted(minor))

    def safe(self, minor=36):
        """Return the kubelet's settings and files after the rollback."""
        plan = self.plan(minor)
        return self.current | plan.settings.values, plan.checkpoints.files

    def unchecked(self, minor=36):
        """Return pinfold's own settings, and its allocations as they are."""
        settings = self.current | self.wanted(minor).values
        forms = forms_for(f"1.{minor}", pod_level_managers=settings.get("featureGates") == GATE["featureGates"])
        return settings, export(add_isolated_cpus_to_shared_pool(self.state), forms).files

    def find_harm(self, settings, files, minor=36):
        return Kubelet(self.machine, minor, settings, files, self.devices).find_harm(self.pods)

    def find_harm_now_or_later(self, settings, files, minor=36):
        """Include the topology policy's verdict at another start of the kubelet, after all containers have restarted."""
        later = Kubelet(self.machine, minor, settings, files, self.devices)
        later.has_restarted_containers = True
        return later.find_harm(self.pods) | self.find_harm(settings, files, minor)


def run(settings, *pods, machine=None) -> Node:
    """Return a node whose kubelet has admitted these pods. A repeated name is a resize."""
    machine, config = machine or read_machine(TWO_SOCKETS), Config.model_validate(STATIC | settings)
    rules = build_rules(machine, config)
    state, running = State(EPOCH, policy=rules.policy, grants=fresh(rules.managers)), {}
    for pod in pods:
        running[pod.name] = DesiredPod(pod, "kubelet", running="app")
        plan = decide(
            rules.managers, replace(rules.node, has_kubelet=True), state, Observation(list(running.values())), {}
        )
        state = settle(plan.state, Actuation()).state
    return Node(machine, config, state, {key: settings[key] for key in GATE if key in settings})


def size(cpus, memory="64Mi"):
    return 2 * [f"cpu={cpus} memory={memory}"]


def pinned(name, cpus, memory="64Mi"):
    return named(name, guaranteed(str(cpus), memory))


def pod_level(name, total, cpus=0, memory="256Mi"):
    main = app(*size(cpus)) if cpus else app()
    return named(name, main, app(name="log"), resources=sized(*size(total, memory)))


class Case(NamedTuple):
    settings: dict
    pods: list
    harmed: set[str]  # by `Node.unchecked`
    weakened: dict

    def run(self) -> Node:
        return run(self.settings, *self.pods)


CASES = {
    "finished resize": Case(
        SINGLE | MEMORY | WHOLE_CORES,
        [pinned("a", 2), named("b", sidecar(*size(2)), init(*size(4, "1Gi")), app(*size(2))), pinned("a", 4, "1Gi")],
        set(),
        {},
    ),
    "init containers served last": Case(
        SINGLE | MEMORY,
        [pinned("a", 10), named("b", sidecar(*size(2)), init(*size(1, "1Gi")), app(*size(12)))],
        set(),
        {},
    ),
    "init container on two NUMA nodes": Case(RESTRICTED, [named("a", init(*size(20)), app(*size(4)))], set(), {}),
    "further NUMA node for reserved CPUs": Case(
        RESTRICTED | {"reservedSystemCPUs": "0,8,16,24"}, [pinned("a", 16)], {"a"}, BEST_EFFORT
    ),
    "waiting resize": Case(SINGLE | POD_SCOPE, [pinned("a", 8), pinned("b", 6), pinned("a", 10)], {"a"}, BEST_EFFORT),
    "pod-level allocations": Case(
        SINGLE | POD_SCOPE | GATE, [pod_level("a", 10, 6), pod_level("b", 4)], {"a", "b"}, NO_GATE
    ),
    "container without resources": Case(BEST_EFFORT | MEMORY | GATE, [pod_level("a", 4, 2)], {"a"}, NO_GATE),
    "waiting resize beside pod-level allocations": Case(
        SINGLE | POD_SCOPE | MEMORY,
        [pinned("a", 6), pod_level("b", 8, 2), pod_level("c", 4), pinned("a", 10)],
        {"a"},
        BEST_EFFORT,
    ),
    "shrunk": Case(RESTRICTED | MEMORY, [pinned("a", 18, "70Gi"), pinned("a", 6, "70Gi")], {"a"}, BEST_EFFORT),
    "unplaced CPUs": Case(SINGLE | MEMORY, [pinned("a", 10), pinned("b", 12), pinned("c", 6)], {"c"}, BEST_EFFORT),
    "unplaced memory": Case(SINGLE | MEMORY, [pinned(name, 2, "35Gi") for name in "abc"], {"c"}, {}),
    "waiting memory": Case(
        SINGLE | MEMORY, [pinned("a", 2), pinned("b", 2, "40Gi"), pinned("a", 2, "40Gi")], set(), {}
    ),
    "large pod shared pool": Case(SINGLE | POD_SCOPE | MEMORY, [pod_level("a", 4, memory="40Gi")], set(), {}),
    "no spare cores": Case(WHOLE_CORES, [pinned("a", 16)], {"a"}, {"cpuManagerPolicyOptions": {}}),
    "full node": Case(
        {},
        [pinned("a", 20), pinned("b", 11), named("web", app("cpu=500m"))],
        {"b"},
        {"reservedSystemCPUs": "", "kubeReserved": {"cpu": "500m"}, "systemReserved": {}},
    ),
    "no free CPUs": Case(
        {"reservedSystemCPUs": "0"} | WHOLE_CORES,
        [pinned("a", 20), pinned("a", 19), pinned("b", 12)],
        {"a", "b"},
        {"cpuManagerPolicyOptions": {}},
    ),
    "full memory": Case(
        MEMORY
        | {"reservedMemory": [{"numaNode": 0, "limits": {"memory": "20580Mi"}}], "kubeReserved": {"memory": "20Gi"}},
        [pinned("a", 2), named("web", app("memory=110Gi"))],
        {"web"},
        {"reservedMemory": [{"numaNode": 0, "limits": {"memory": str(100 << 20)}}], "kubeReserved": {}},
    ),
}


def generate_nodes(seed, captured=(), *, keeps_hardware=False):
    """Yield each state of one history of the lifetime model."""
    life = Life(seed, captured)
    omitted = (Life.plug_cpus, Life.plug_memory) if keeps_hardware else ()
    for step in [Life.arrive] * 4 + life.random.choices(list(STEPS), STEPS.values(), k=24):
        before = life.state
        if step not in omitted:
            step(life)
        if life.state is not before:
            yield _describe(life, GATE if seed % 3 == 0 else {})


def _describe(life, gate) -> Node:
    own = life.config
    ((node, sizes),) = own.reserved_memory.items()
    current = {
        "topologyManagerPolicy": own.topology_policy,
        "topologyManagerScope": own.topology_scope,
        "evictionHard": {"memory.available": "1Mi"},
        "kubeReserved": {"memory": str(sizes["memory"] - (1 << 20))},
    }
    settings = {
        "cpuManagerPolicy": own.cpu_policy,
        "cpuManagerPolicyOptions": own.cpu_options,
        "reservedSystemCPUs": str(own.reserved_cpus),
        "memoryManagerPolicy": own.memory_policy,
        "reservedMemory": [{"numaNode": node, "limits": {"memory": str(sizes["memory"])}}],
    }
    devices = {(uid, "app"): containers["app"] for uid, containers in life.devices.items()}
    return Node(life.managers.machine, Config.model_validate(current | settings), life.state, current | gate, devices)
