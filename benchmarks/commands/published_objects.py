"""Prints the Kubernetes objects of simulated nodes as JSON, as the source tree on the import path publishes them.

usage: published_objects.py NODE_NAME CPUS_OF_EACH_POD_OF_EACH_NODE_AS_JSON

A plugin reads only the annotations of its own release, so each side runs this script. Both trees have the
simulated node in their benchmark `plugin`.
"""

import json
import sys
import time
from importlib import import_module
from typing import Any


def publish(name: str, sizes: list[int]) -> dict[str, Any]:
    tree = import_module("benchmarks.scheduling.bench_plugin")
    machine = tree.regular(128, numa=2, smt=2)
    managers = tree.node(machine, "0,64", memory_policy="Static", topology_policy="single-numa-node")
    pods = [tree.named(f"db-{number}-{name}", tree.guaranteed(str(cpus))) for number, cpus in enumerate(sizes)]
    worker = tree.Worker(managers, *pods, name=name)
    encode_pod = getattr(worker, "running_pod", worker.pod)  # the baseline's tree may lack `running_pod`
    return {
        "nodes": [{"apiVersion": "v1", "kind": "Node", **worker.node()}],
        "noderesourcetopologies": [worker.topology(tree.Heartbeat(time.time(), 3600))],
        "pods": [tree.agent_pod(name), *(encode_pod(pod.name) for pod in pods)],
    }


if __name__ == "__main__":
    json.dump([publish(sys.argv[1], sizes) for sizes in json.loads(sys.argv[2])], sys.stdout)
