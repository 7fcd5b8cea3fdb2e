"""Queues on hosts without Kubernetes, where the agent is the only allocator.

`gate` answers the agent's reconciliation from an accountant in the same process. `claims` is a separate accountant's answer
to the pods that wait in a node's report. `memory` keeps the gate's results for each pod.

A reclaim starts in `reclaim_rules`. `victims` searches for the pods to evict, `judge` applies the rules to each choice, and
`branches` says how much a part of the queue tree may lose. `job_answer` shows the result to `pinfold queues reclaim`.
"""
