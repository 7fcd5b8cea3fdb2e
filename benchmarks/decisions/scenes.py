"""The nodes on which a pod's admission is timed.

The machines have two sockets, two threads per core, uncore caches of 8 cores, two reserved CPUs, static CPU and memory
policies, and `restricted`. Ten Guaranteed pods are running when a pod arrives, whose containers have 2 CPUs and 1 GiB each.
"""

from dataclasses import dataclass

from benchmarks.harness.problems import WrongResultError
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.managers import ManagerConfig, Managers, start
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.topology.machine import Machine, RawCPU, discover
from tests.harness.nodes import GIB, named
from tests.harness.pods import guaranteed

INITIAL_PODS = 10
ROOM = NodeCapacity({}, {name: Quantity.of(2**50) for name in ("cpu", "memory", "pods")})


@dataclass(frozen=True)
class Scene:
    """A node with its running pods, and the pod to admit."""

    managers: Managers
    state: State
    there: tuple[DesiredPod, ...]
    pod: Pod

    @property
    def seen(self) -> Observation:
        return Observation([*self.there, DesiredPod(self.pod)])


def managers(cpus: int, numa: int, policy: str = "restricted", scope: str = "container") -> Managers:
    """Return the resource managers of a machine of this size.

    policy, scope: the Topology Manager's settings.
    """
    cores = cpus // 2
    topology = discover(
        RawCPU(core + thread * cores, core, core * 2 // cores, core * numa // cores, core // 8)
        for core in range(cores)
        for thread in (0, 1)
    )
    rows = {one: tuple(10 if one == other else 20 for other in range(numa)) for one in range(numa)}
    config = ManagerConfig(
        cpu_policy="static",
        reserved_cpus=CPUSet.of([0, cores]),
        memory_policy="Static",
        reserved_memory={node: {"memory": GIB} for node in range(numa)},
        topology_policy=policy,
        topology_scope=scope,
        topology_options={"max-allowable-numa-nodes": "64"},
    )
    return start(Machine(topology, {node: {"memory": 64 * GIB} for node in range(numa)}, rows), config)


def pod(name: str, containers: int) -> Pod:
    return named(name, *(guaranteed("2", name=f"c{number}") for number in range(containers)))


def scene(cpus: int, numa: int, containers: int, policy: str = "restricted", scope: str = "container") -> Scene:
    rules = managers(cpus, numa, policy, scope)
    there = tuple(DesiredPod(pod(f"pod-{number}", 1)) for number in range(INITIAL_PODS))
    empty = State(Epoch(1, "0" * 16), grants=fresh(rules))
    state = decide(rules, ROOM, empty, Observation(there), {}).state
    if len(state.pods) != INITIAL_PODS:
        raise WrongResultError("the initial pods were not admitted")
    return Scene(rules, state, there, pod("new", containers))


def admit_pod(here: Scene) -> State:
    state = decide(here.managers, ROOM, here.state, here.seen, {}).state
    if here.pod.uid not in state.pods:
        raise WrongResultError("the pod was not admitted")
    return state
