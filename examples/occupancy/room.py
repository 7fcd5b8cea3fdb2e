"""Prints the most CPUs that each node admits now, for a Burstable and for a pinned pod with one container and the given memory.

    kubectl get nodes,noderesourcetopologies -o json | python3 room.py 1Gi

It needs pinfold's virtual environment, and agents with `reports.kubernetes.status: true`, which is the chart's default.

Selectors, taints, hugepages and devices are further conditions. In the following cases, the result is not exact, so ask
`kubectl pinfold fit` instead:

* With `full-pcpus-only`, a node admits only multiples of a core's threads, up to the printed number.
* With `restricted`, or with `Static` memory without `single-numa-node`, a node can admit more, by using further zones.
* With `Static` memory, a Guaranteed pod with a fraction of a CPU needs the shared room, and also a zone for its memory.
* With `strict-cpu-reservation`, `node.minSharedCPUs` or isolated CPUs, under `none` or `best-effort`, a node can admit less than
  the sum of its zones. Some CPUs must stay shared, and a container gets either isolated or ordinary CPUs.
* Pods with several containers, pod-level resources or CPU preferences follow further rules. See `pinfold docs cpus`.
"""

import json
import sys
from datetime import UTC, datetime

from pinfold.client import parse_quantity


def read(topology, name):
    return json.loads(topology["metadata"].get("annotations", {}).get(f"pinfold.dev/{name}", "{}"))


def is_current(topology):  # the object of a stopped agent stays
    heartbeat = read(topology, "heartbeat")
    if not heartbeat or heartbeat["problems"] or "requested" not in read(topology, "admission"):
        return False
    age = datetime.now(UTC) - datetime.fromisoformat(heartbeat["time"])
    return age.total_seconds() <= 2 * heartbeat["periodSeconds"] + 30 and read(topology, "status")["ready"]


def shared_room(node, topology, memory):
    admission, allocatable = read(topology, "admission"), node["status"]["allocatable"]
    left = {
        name: parse_quantity(allocatable[name]) - parse_quantity(admission["requested"].get(name, "0"))
        for name in ("cpu", "memory")
    }
    fits = memory <= left["memory"] and admission["pods"] < parse_quantity(allocatable["pods"])
    return max(left["cpu"], 0) if fits else 0


def pinned_room(topology, memory):
    policies = {each["name"]: each["value"] for each in topology["attributes"]}
    if policies["cpuManagerPolicy"] != "static" or read(topology, "status")["mode"] != "Enforcing":
        return 0
    zones = [
        {each["name"]: parse_quantity(each["available"]) for each in zone["resources"]} for zone in topology["zones"]
    ]
    cpus = [zone.get("cpu", 0) for zone in zones if memory <= zone.get("memory", 0)]
    may_span = policies["topologyManagerPolicy"] in ("none", "best-effort")
    return sum(cpus) if may_span else max(cpus, default=0)


memory = parse_quantity(sys.argv[1])
objects = {(each["kind"], each["metadata"]["name"]): each for each in json.load(sys.stdin)["items"]}
for (kind, name), node in objects.items():
    topology = objects.get(("NodeResourceTopology", name))
    if kind == "Node" and topology and is_current(topology):
        shared = shared_room(node, topology, memory)
        print(f"{name}: {float(shared):g} shared, {int(min(shared, pinned_room(topology, memory)))} pinned")
    elif kind == "Node":
        print(f"{name}: unknown")
