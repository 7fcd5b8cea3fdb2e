"""Resizes that wait and pods that are rejected under `single-numa-node`, with and without spreading.

Pods of 2 to 8 CPUs come, grow and go on two NUMA nodes. Every request fits the node's totals, so each failure is caused by the
NUMA nodes. The results depend only on the seed.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator

from agent.formats.workloads.pods import decode_pod
from agent.model.cpuset import CPUSet
from agent.model.machine import Machine
from agent.model.quantity import Quantity
from agent.model.state import EMPTY_STATE, State
from agent.policy.grants import fresh
from agent.policy.managers import ManagerConfig, start
from agent.policy.node_fit import NodeCapacity
from agent.policy.reconcile.decide import decide, settle
from agent.policy.reconcile.observation import DesiredPod, Observation
from agent.policy.resize.state import Actuation
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.row import Reference, Row, Target
from tests.policy.cpu_machines import regular

ALLOCATABLE_CPUS = 30
LARGEST_POD_CPUS = 12
MACHINE = Machine(regular(32, sockets=2, numa=2, smt=2), {0: {"memory": 1 << 36}, 1: {"memory": 1 << 36}}, {})
AMOUNTS = {"cpu": Quantity.of(ALLOCATABLE_CPUS), "memory": Quantity.of(1 << 37), "pods": Quantity.of(110)}
CAPACITY = NodeCapacity(AMOUNTS, AMOUNTS)


def desired(name: str, cpus: int) -> DesiredPod:
    size = {"cpu": str(cpus), "memory": "1Gi"}
    spec = {"containers": [{"name": "main", "resources": {"requests": size, "limits": size}}]}
    return DesiredPod(decode_pod({"metadata": {"name": name, "uid": name}, "spec": spec}))


def churn(strategy: str, percent: int, seed: int, steps: int) -> Counter[str]:
    """Count the requests and their failures while the pods request about this percentage of the CPUs."""
    config = ManagerConfig(
        cpu_policy="static",
        reserved_cpus=CPUSet(next(iter(MACHINE.topology.core_masks.values()))),
        topology_policy="single-numa-node",
        topology_options={"numa-allocation-strategy": strategy},
        feature_gates={"InPlacePodVerticalScalingExclusiveCPUs": True},
    )
    managers = start(MACHINE, config)
    state = State(EMPTY_STATE.epoch, grants=fresh(managers))
    chance = random.Random(seed)
    sizes: dict[str, int] = {}
    counts = Counter[str]()

    def reconcile() -> State:
        seen = Observation([desired(name, cpus) for name, cpus in sizes.items()], now_seconds=step + 1)
        return settle(decide(managers, CAPACITY, state, seen, {}).state, Actuation()).state

    for step in range(steps):
        requested = sum(sizes.values())
        settled = sorted(name for name in sizes if state.pods[name].resize.desired is None)
        if settled and chance.random() < 0.25:
            name = chance.choice(settled)
            more = chance.choice([2, 2, 4])
            if requested + more <= ALLOCATABLE_CPUS and sizes[name] + more <= LARGEST_POD_CPUS:
                sizes[name] += more
                state = reconcile()
                counts.update(resizes=1, waiting=int(state.pods[name].resize.desired is not None))
        elif 100 * requested > percent * ALLOCATABLE_CPUS:
            del sizes[chance.choice(sorted(sizes))]
            state = reconcile()
        elif requested + (cpus := chance.choice([2, 2, 4, 4, 6, 8])) <= ALLOCATABLE_CPUS:
            sizes[name := f"p{step}"] = cpus
            state = reconcile()
            counts.update(pods=1, rejected=int(name not in state.pods))
            if name not in state.pods:
                del sizes[name]
    return counts


def rows(scale: Scale) -> Iterator[Row]:
    seeds = range(1, scale.pick(22, 2))
    for percent in (50, 80):
        runs = [
            [churn(way, percent, seed, scale.pick(400, 40)) for seed in seeds] for way in ("least-allocated", "none")
        ]
        for failed, total in ("waiting", "resizes"), ("rejected", "pods"):
            spread, packed = (Figure.of(100 * counts[failed] / counts[total] for counts in run) for run in runs)
            target = (
                Target("half the default's", "p50", packed.p50 / 2) if (percent, failed) == (50, "waiting") else None
            )
            what = f"{failed} {total} with least-allocated, {percent} % of the CPUs requested"
            yield Row(what, spread, "%", Reference("default", packed), target, "p50")
