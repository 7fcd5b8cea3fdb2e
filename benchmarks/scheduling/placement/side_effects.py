"""What a scheduler's placement costs others: resizes, and pods behind a backlog."""

import random
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import copy
from functools import partial
from typing import Any

from benchmarks.scheduling.placement.control_plane import MERGE, PINFOLD, PODS, ControlPlane
from benchmarks.scheduling.placement.nodes import NodeSettings, SimulatedNodes, pod_manifest, simulated_nodes
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.node_pods import decode_node_pod
from tests.harness.waiting import wait_until

LOADS = (0.3, 0.5, 0.75)  # shares of the exclusive CPUs
SIZES = (1, 2, 2, 4, 4, 4, 6, 8)
_POOL_NODES, _GROWTH_CPUS = 8, 2
_PRIORITY = "/apis/scheduling.k8s.io/v1/priorityclasses"


def start_pod(plane: ControlPlane, nodes: SimulatedNodes, manifest: Any) -> str:
    """Create a pod, wait for its binding, and return its node."""
    name = plane.call("POST", PODS, manifest)["metadata"]["name"]
    return str(wait_until(lambda: nodes.pods.get(name, {}).get("spec", {}).get("nodeName"), name, timeout=180))


def _can_grow(nodes: SimulatedNodes, name: str, cpus: int) -> bool:
    """Return whether the pod's agent would give it this many CPUs now."""
    with nodes.lock:
        uid, agent = nodes.pods[name]["metadata"]["uid"], copy(nodes.agents[nodes.pods[name]["spec"]["nodeName"]])
        grown: Any = {**nodes.pods[name], "spec": {**nodes.pods[name]["spec"]}}
        (container,) = grown["spec"]["containers"]
        amounts = {**container["resources"]["limits"], "cpu": str(cpus)}
        grown["spec"]["containers"] = [{**container, "resources": {"limits": amounts, "requests": amounts}}]
        agent.wanted = {**agent.wanted, uid: DesiredPod(decode_node_pod(grown).pod, "apiserver")}
        agent.reconcile()
        return len(agent.state.grants.cpu.held_by(uid)) == cpus


def count_resizes(
    plane: ControlPlane, scheduler: str, seed: int, sizes: Sequence[int] = SIZES
) -> Iterator[tuple[int, int]]:
    """Fill an empty pool to each of LOADS. Yield how many pods could grow by two CPUs, one at a time, and the number of pods."""
    draw, pods = random.Random(seed), dict[str, int]()
    with simulated_nodes(plane, _POOL_NODES, NodeSettings()) as nodes:
        for load in LOADS:
            while sum(pods.values()) + (cpus := draw.choice(sizes)) <= load * 30 * _POOL_NODES:
                pods[name := f"pod-{len(pods)}"] = cpus
                start_pod(plane, nodes, pod_manifest(name, scheduler, cpus))
            yield sum(_can_grow(nodes, name, cpus + _GROWTH_CPUS) for name, cpus in pods.items()), len(pods)


def time_pods_behind_backlog(plane: ControlPlane, scheduler: str, node_count: int, backlog: int) -> list[float]:
    """Return the seconds until each of ten small pods is bound. Before each, a label of another pod changes.

    backlog: the number of pending pods of higher priority, which fit on no node.
    """
    too_many, waits = 17 if scheduler == PINFOLD else 31, []
    plane.call("POST", _PRIORITY, {"metadata": {"name": "backlog"}, "value": 1000})
    with simulated_nodes(plane, node_count, NodeSettings()) as nodes, ThreadPoolExecutor(8) as clients:
        start_pod(plane, nodes, pod_manifest("other", scheduler, 1))
        jobs = [pod_manifest(f"job-{n}", scheduler, too_many, priorityClassName="backlog") for n in range(backlog)]
        list(clients.map(partial(plane.call, "POST", PODS), jobs))

        def count_tried() -> int:
            with nodes.lock:
                return sum(name != "other" and "conditions" in each["status"] for name, each in nodes.pods.items())

        wait_until(lambda: count_tried() == backlog, "the backlog", timeout=300, interval=0.5)
        for number in range(10):
            time.sleep(1)
            plane.call("PATCH", f"{PODS}/other", {"metadata": {"labels": {"round": str(number)}}}, MERGE)
            began = time.monotonic()
            start_pod(plane, nodes, pod_manifest(f"small-{number}", scheduler, 1))
            waits.append(time.monotonic() - began)
    plane.call("DELETE", f"{_PRIORITY}/backlog")
    return waits
