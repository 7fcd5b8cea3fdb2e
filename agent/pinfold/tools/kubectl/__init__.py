"""The kubectl plugin `kubectl pinfold`, which shows what the agents of a cluster publish, and where a workload would be pinned.

The plugin talks only to the API server. Its requests run `kubectl get --raw`, and so use kubectl's flags and credentials.

Start in commands/kubectl.py. client.py makes the requests, rules/ computes the results, and printer.py prints them.

| to change | edit |
| --- | --- |
| on which nodes a workload fits | rules/fit.py |
| whether a pod counts as pinned | rules/pods.py |
| what `wait` waits for, and when it gives up | rules/pinned_size.py, waiting.py |
| the columns and fields of the output | rules/output.py |
| a node's health and free resources | occupancy/cluster/nodes.py |
| which nodes' data is downloaded | fleet.py |
| what the agents publish | occupancy/annotations/ |
"""
