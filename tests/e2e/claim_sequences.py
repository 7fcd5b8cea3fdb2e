"""The seeded GPU pods of `device_sequences`, with claims (DRA) instead of a device plugin's resource.

The stock scheduler chooses the devices, and they are read from the claims, so the result does not depend on pinfold's own check.
"""

from collections.abc import Sequence
from typing import NamedTuple

from pinfold.model.cpuset import CPUSet, union
from tests.e2e import claims
from tests.e2e.api import API, PODS
from tests.e2e.cluster import Cluster
from tests.e2e.device_sequences import FAST, KUBELET, POLICY, STATIC_KUBELET, Arrival, Driver, sequence
from tests.e2e.numa_node import GPU, NUMA_CPUS, RESERVED, NUMANode, bare_numa_worker
from tests.harness.waiting import wait_until


class Outcome(NamedTuple):
    """What has become of one pod."""

    has_claim: bool
    had_room: bool  # some NUMA node had its CPUs free
    had_room_beside: bool  # its devices are on one NUMA node, which had its CPUs free
    is_placed: bool
    is_aligned: bool
    is_marked: bool


def run_sequence(numa: NUMANode, arrivals: Sequence[Arrival], *, is_static: bool = False) -> list[Outcome]:
    """Create the pods one at a time. One that gets no CPUs is deleted at once."""
    driver, api = Driver(numa, is_static=is_static), API(numa.cluster)
    held: dict[str, CPUSet] = {}
    claiming, outcomes = set[str](), []

    def delete(*names: str) -> None:
        driver.delete(*names)
        for name in names:
            held.pop(name, None)
            claiming.discard(name)
        claims.wait_for_claims(api, len(claiming))

    def find_allocation(name: str) -> tuple[CPUSet, bool] | None:
        if is_static:
            if api.request("GET", f"{PODS}/{name}")["status"]["phase"] == "Failed":
                return CPUSet(), False
            listed = numa.kubelet_pods().get(name)
            return (CPUSet.of(listed.containers[0].cpu_ids), False) if listed and listed.containers[0].cpu_ids else None
        if (entry := numa.agent_pods().get(name)) is None or entry["unplaced"].startswith("waiting for"):
            return None
        return CPUSet() if entry["unplaced"] else CPUSet.parse(entry["containers"][0]["cpus"]), bool(
            entry["misaligned"]
        )

    for arrival in arrivals:
        delete(*arrival.after)
        taken = union([CPUSet.parse(RESERVED), *held.values()])
        roomy = [node for node, own in enumerate(NUMA_CPUS) if len(own - taken) >= arrival.cpus]
        manifest = numa.pod(arrival.name, arrival.cpus, {})
        if count := arrival.devices.get(GPU):
            manifest = claims.with_claim(manifest, resourceClaimTemplateName=f"accelerators-{count}")
            claiming.add(arrival.name)
        driver.schedule(manifest)
        cpus, is_marked = wait_until(lambda name=arrival.name: find_allocation(name), arrival.name, **FAST)
        nodes = set(claims.list_claimed_nodes(api).get(arrival.name, ()))
        is_aligned = bool(cpus and nodes) and all(cpus <= NUMA_CPUS[node] for node in nodes)
        had_room_beside = len(nodes) == 1 and nodes <= set(roomy)
        outcomes.append(Outcome(bool(count), bool(roomy), had_room_beside, bool(cpus), is_aligned, is_marked))
        held[arrival.name] = cpus
        if not cpus:
            delete(arrival.name)
    delete(*held)
    return outcomes


def run_claim_seeds(cluster: Cluster, seeds: Sequence[int], *, is_static: bool = False) -> list[list[Outcome]]:
    """Return the outcomes of each seed on a new worker, which also has a device plugin."""
    with bare_numa_worker(cluster, STATIC_KUBELET if is_static else KUBELET, "node3") as numa:
        claims.start_driver(cluster, numa.node)
        if not is_static:
            numa.install(topologyManagerPolicy=POLICY)
        return [run_sequence(numa, sequence(GPU, seed), is_static=is_static) for seed in seeds]
