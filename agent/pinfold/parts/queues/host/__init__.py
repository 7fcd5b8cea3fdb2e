"""The queues' answers to a host without Kubernetes: whether a pod may start, and which pods it may evict.

gate.py answers an agent in the same process, and claims.py answers through a node's report. For reclaim_rules.py, victims.py
searches for the pods to evict, and deficits.py guides it with what the reclaimer lacks. judge.py applies the rules to each
choice, and branches.py says how much a part of the queue tree may lose. job_answer.py shows the result to
`pinfold queues reclaim`.

The accountant uses this package too. What the node does with the answers is in parts/teams/rules/.
"""
