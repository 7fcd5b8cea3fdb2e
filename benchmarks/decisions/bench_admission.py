"""Time of one pod admission including the state write, compared with a reference model.

The machines have two sockets, two threads per core, uncore caches of 8 cores,
two reserved CPUs, static CPU and memory policies, and `restricted`. Ten Guaranteed pods are running when a pod with
one or four containers of 2 CPUs and 1 GiB each arrives.

The time covers the pod list, hints, merge, allocation, node fit, and the fsynced write to tmpfs or disk. The model
(`tests.policies.admission.reference_admission`) only decides and writes nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.harness.disks import disks
from benchmarks.harness.figure import Figure, Scale, milliseconds, repeated
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row
from pinfold.checkpoints.store import StateStore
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
from tests.policies.admission.reference_admission import ReferenceNode

INITIAL_PODS = 10
ROOM = NodeCapacity({}, {name: Quantity.of(2**50) for name in ("cpu", "memory", "pods")})
NUMA_NODES = (2, 4, 8)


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


def measure_with_write(here: Scene, seconds: float, directory: Path) -> Figure:
    """Measure the admission including the state write."""
    with StateStore(directory) as store:
        store.load(datetime.now(UTC))
        store.save(here.state)
        return repeated(lambda: store.save(admit_pod(here)), seconds)


def measure_model(here: Scene) -> Figure:
    """Measure one admission by the reference model, and check that it allocates the same CPUs."""
    model = ReferenceNode(here.managers)
    for each in here.there:
        if model.admit(each.pod):
            raise WrongResultError("the reference model rejected an initial pod")
    took = milliseconds(lambda: model.admit(here.pod))
    given = {name: str(cpus) for name, cpus in admit_pod(here).grants.cpu.entries[here.pod.uid].items()}
    theirs = {name: str(CPUSet.of(cpus)) for (uid, name), cpus in model.tables.cpus.items() if uid == here.pod.uid}
    if given != theirs:
        raise WrongResultError(f"the reference model allocates {theirs}, but pinfold allocates {given}")
    return Figure.of([took])


def rows(scale: Scale) -> Iterator[Row]:
    with disks() as places:
        for cpus in scale.pick((128, 256), (128,)):
            for containers in (1, 4):
                for numa in scale.pick(NUMA_NODES, (2,)):
                    here = scene(cpus, numa, containers)
                    reference = Reference("reference model", measure_model(here))
                    for disk, directory in places.items():
                        yield Row(
                            f"admit {containers} container{'s'[: containers - 1]}, {cpus} CPUs, {numa} NUMA nodes, {disk}",
                            measure_with_write(here, 3 * scale.seconds, directory),
                            reference=reference,
                        )
