"""The kube-scheduler extender, `pinfold scheduler-extender`, which sends a pod only to a node that can pin it.

The extender rebuilds each agent's state from its report, adds the pods that the report does not have yet, and runs the agent's
own admission on the result. It stores nothing.

Start in api.py, which has the routes that kube-scheduler calls. rules/ has the decisions. cluster.py feeds them from the
API server, binds pods, and wakes pending ones.

| to change | edit |
| --- | --- |
| which nodes pass | `filter` in rules/placement.py |
| which of them is preferred, and when pods are packed or spread | rules/ranking.py |
| what is assumed about pods that a report does not have yet | rules/forecast.py |
| which victims a preemption may have | `select_victims` in rules/placement.py |
| how long a pod waits before it preempts again | rules/preemptions.py |
| which fields of a pod count | rules/shapes.py |
"""
