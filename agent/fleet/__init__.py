"""The cluster as `kubectl pinfold` shows it, derived from what agents publish. Pure; the I/O is in `agent.kubectl`.

| file | job |
| --- | --- |
| status.py | the status of an agent and of a pod, and their annotations |
| admission_inputs.py | the annotation with everything that an admission reads |
| publish.py | the agent's side: its state -> these annotations |
| nodes.py | Node, NodeResourceTopology object and agent pod -> health and free resources |
| pods.py | Pod and the health of its node -> whether it is pinned |
| workloads.py | pod templates -> what the scheduler needs of them |
| estimate.py | zones -> approximate admission inputs, if an agent publishes none |
| fit.py | a workload and the nodes -> the agent's own admission on each |
| output.py | results -> objects and table rows |
"""
