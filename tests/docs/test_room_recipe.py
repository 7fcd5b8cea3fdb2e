"""The room that the occupancy guide's program finds is what the node admits."""

import random
import time
from dataclasses import replace
from itertools import product

import pytest

from pinfold.occupancy.formats.heartbeat import Heartbeat
from pinfold.occupancy.rules.values import Pinning
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.node_fit import OutOfResource
from tests.docs.room_recipe import find_room
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed
from tests.harness.snapshots import snapshot_of
from tests.occupancy.cluster.agents import Worker
from tests.policies.cpu_machines import regular
from tests.policies.node_fit import check_fit_beside
from tests.reconcile.resizing import capacity

KUBELET = capacity("cpu=16 memory=24Gi pods=6")  # it reserves no CPU, although pinfold does
POLICIES = ("none", "best-effort", "restricted", "single-numa-node")


def list_objects(worker, heartbeat=None, *, status=True):
    allocatable = {name: str(amount) for name, amount in KUBELET.allocatable.items()}
    topology = worker.topology(heartbeat or Heartbeat(time.time(), 60), status=status)
    return [{"kind": "Node", **worker.node(allocatable=allocatable)}, topology]


def kubelet_admits(worker, pod):
    try:
        check_fit_beside(KUBELET, worker.pods.values(), pod)
    except OutOfResource:
        return False
    return True


def is_pinned(worker, cpus, memory):
    pod = named("new", guaranteed(str(cpus), memory))
    return kubelet_admits(worker, pod) and admit_pod(snapshot_of(worker.managers, None, worker.state), pod).admitted


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize(
    ("policy", "memory_policy", "whole_cores"), list(product(POLICIES, ("None", "Static"), (False, True)))
)
def test_node_admits_the_room_that_the_program_finds_and_no_more(policy, memory_policy, whole_cores):
    options = {"full-pcpus-only": "true"} if whole_cores else {}
    settings = {"topology_policy": policy, "memory_policy": memory_policy, "cpu_options": options}
    managers = node(regular(16, numa=2, smt=2), memory_gib=14, **settings)
    is_exact = policy == "single-numa-node" or (policy != "restricted" and memory_policy == "None")
    for seed in range(4):
        draw, worker = random.Random(seed), Worker(managers)
        worker.capacity = replace(worker.capacity, has_kubelet=True)
        for number in range(7):
            worker.show()
            memory = draw.choice(("1Gi", "6Gi", "15Gi"))
            millis, pinned = find_room(list_objects(worker), memory)["n1"]
            for size in {max(millis, 1), millis + 1}:
                assert kubelet_admits(worker, named("new", app(f"cpu={size}m memory={memory}"))) == (size <= millis)
            sizes = range(1 + whole_cores, 17, 1 + whole_cores)
            admitted = {cpus for cpus in sizes if is_pinned(worker, cpus, memory)}
            promised = {cpus for cpus in sizes if cpus <= pinned}
            assert admitted == promised if is_exact else admitted >= promised, (seed, number)

            sized = draw.choice(("1", "2", "2", "4", "6", "1500m")), draw.choice(("1Gi", "5Gi", "9Gi"))
            if kubelet_admits(worker, pod := named(f"p{number}", guaranteed(*sized))):
                worker.run(pod)


def test_room_is_unknown_without_a_working_agent_and_a_paused_one_pins_nothing():
    worker = Worker(None, named("db", guaranteed("2")))
    assert find_room(list_objects(worker), "1Gi") == {"n1": (14_000, 4)}
    unknown = [
        list_objects(worker)[:1],
        list_objects(worker, status=False),
        list_objects(worker, Heartbeat(time.time() - 151, 60)),
        list_objects(worker, Heartbeat(time.time(), 60, ("reconcile loop stalled",))),
    ]
    assert [find_room(objects, "1Gi") for objects in unknown] == [{"n1": None}] * len(unknown)
    for pinning in (Pinning.PAUSED, Pinning.OFF):
        worker.show(pinning=pinning)
        assert find_room(list_objects(worker), "1Gi") == {"n1": (14_000, 0)}
