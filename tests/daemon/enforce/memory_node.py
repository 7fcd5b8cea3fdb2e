"""Pods with pinned memory on a scripted kernel with two NUMA nodes of 8 GiB."""

from tests.harness.pinned_memory import GIB
from tests.policies.nodes import machine, managers

MACHINE = machine({0: "0-3", 1: "4-7"}, {node: {"memory": 8 * GIB} for node in (0, 1)})
STATIC = managers(MACHINE, memory_policy="Static", topology_policy="single-numa-node")
POD_SCOPE = managers(MACHINE, memory_policy="Static", topology_policy="single-numa-node", scope="pod")


def size(mib: int, cpu: str = "1"):
    return {kind: {"cpu": cpu, "memory": f"{mib}Mi"} for kind in ("requests", "limits")}


def run(node, name: str, **mib: int):
    """Run a pod with containers of these sizes, and return their cgroups."""
    groups = node.run_pod(name, **dict.fromkeys(mib, "1"))
    for container in node.pods[name]["spec"]["containers"]:
        container["resources"] = size(mib[container["name"]])
    return [node.kernel.root / group for group in groups]


def mems(node, *groups) -> list[str]:
    return [node.kernel.read(group / "cpuset.mems") for group in groups]
