"""Prints each change of the pod default/db, and asks `Explain` which pods are in its way while it has a shortage.

Run it in the agent of the pod's node, whose image has the client:

    kubectl -n kube-system exec -i AGENT_POD -- python3 - < follow.py

Suppose that the topology policy is `single-numa-node`, and that `db` has 4 CPUs and `cache` has 8, both on NUMA node 0, where 3
are free. After an increase of `db` to 10 CPUs, the output ends with these lines:

    requested 10, allocated 10, actual 10, effective 10, none, {'node-0': '1-2,17-18'}
      {'reason': 'ResizeDoesNotFit', 'missing': [{'resource': 'cpu', 'milliCpus': 6000, 'zones': ['node-0']}]} ['default/cache']

`db` lacks 6 exclusive CPUs until `cache` ends. The 3 free ones are set aside, so that zone's `available` is 0. The kubelet's
earlier steps can follow each other so quickly that a program does not see them.
"""

from pinfold.client import connect, watch_occupancy
from pinfold.proto import ExplainRequest

with connect() as node:
    shown = None
    for report in watch_occupancy(node):
        for pod in report["pods"].values():
            if (pod["namespace"], pod["name"]) != ("default", "db") or pod == shown:
                continue
            shown = pod
            sizes = [f"{key} {pod[key]['cpu']}" for key in ("requested", "allocated", "actual", "effective")]
            held = {zone: each["cpus"] for zone, each in pod["held"].items()}
            print(*sizes, pod["resize"]["state"], held, sep=", ", flush=True)
            if "shortage" in pod:
                (answer,) = node.stub.Explain(ExplainRequest(pod="default/db"), timeout=10).explanations
                print(" ", pod["shortage"], list(answer.pods_in_the_way), flush=True)
