"""Queues on hosts without Kubernetes, where the agent is the only allocator.

Start in `handler`, which takes part in the reconciliation. It asks a gate (`membership`) about each pod: `gate` answers from an
accountant in the same process, and `claims` from a separate one. `overtaking` keeps room for the first pod of a
queue, `review` checks the running pods again, and `advice` says why a pod waits.

`reclaim` decides on evictions, and `eviction_phases` follows them. `candidates` says which pods the node can evict, `deficits`
what the reclaimer lacks, and `trial` whether it would fit.
For `reclaim_rules`, `victims` searches for the pods to evict, `judge` applies the rules to each choice, and
`branches` says how much a part of the queue tree may lose. `job_answer` shows the result to `pinfold queues reclaim`.
"""
