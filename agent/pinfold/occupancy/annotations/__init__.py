"""Views of the cluster, derived from what the agents publish. Their I/O is in `pinfold.tools.kubectl` and
`pinfold.parts.scheduler`.

This package is the pure half of the kubectl plugin and of the scheduler extender. It has nothing to do with queues:
`benchmarks/queues/fleet` simulates many nodes for the queue accountant.

| file | contents |
| --- | --- |
| status.py | agent and pod status, and their annotations |
| admission_inputs.py | the annotation that contains the inputs of pod admission |
| allocations.py | the annotation that lists the allocations by pod |
| allocation_details.py | the annotation with each pod's devices, the reservations and the waiting pods |
| publish.py | builds these annotations from the agent's state |
| nodes.py | a node's health and free resources, from its Node, NodeResourceTopology object and agent pod |
| pods.py | whether a pod is pinned, from the Pod and the health of its node |
| pinned_size.py | whether a pod's running containers are pinned at the size in its spec, from the Pod alone |
| workloads.py | pod templates and their scheduling constraints |
| estimate.py | approximate admission inputs for agents that publish only zones |
| fit.py | runs the agent's admission logic for a workload on each node |
| output.py | formats results as objects and table rows |
| shapes.py | the fields of a pod that determine its allocation |
| room.py | rejects a node by counts alone |
| rebuilt_state.py | an agent's state as its report shows it, on which the agent's own decisions run |
| forecast.py | a node's report plus the pod events that it does not reflect yet, and admission on the result |
| preemptions.py | the preemptions that the extender has allowed |
| pending.py | pods that need a node: their requirements and volumes, and the extender's records about them |
| ranking.py | whether the extender spreads or packs pods |
| placement.py | the scheduler extender's nodes and pods, and its answers |
"""
