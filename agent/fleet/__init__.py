"""The cluster view of `kubectl pinfold`, derived from what the agents publish. All I/O is in `agent.kubectl`.

| file | contents |
| --- | --- |
| status.py | agent and pod status, and their annotations |
| admission_inputs.py | the annotation that contains the inputs of pod admission |
| publish.py | builds these annotations from the agent's state |
| nodes.py | a node's health and free resources, from its Node, NodeResourceTopology object and agent pod |
| pods.py | whether a pod is pinned, from the Pod and the health of its node |
| workloads.py | pod templates and their scheduling constraints |
| estimate.py | approximate admission inputs for agents that publish only zones |
| fit.py | runs the agent's admission logic for a workload on each node |
| output.py | formats results as objects and table rows |
"""
