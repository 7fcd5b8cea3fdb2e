"""Queues on a host without Kubernetes: limits each team's pods, and evicts borrowers when a team needs its quota.

The part is two features of the agent's loop. accountant_connection.py gives each decision the accountant's limits.
reclaim.py saves evictions, stops the victims, and keeps their services from starting until they return.

Start in rules/handler.py. rules/ decides what the node does, and the other modules do the I/O. The queues' own answers are in
parts/queues/host/, because a separate accountant gives them too.

| to change | edit |
| --- | --- |
| a pod's queue and priority | rules/membership.py |
| whether its queue lets it start | parts/queues/host/gate.py |
| whether a pod may overtake one that waits | rules/overtaking.py |
| when a reclaim starts and ends | rules/reclaim.py |
| which pods can be evicted at all | rules/candidates.py |
| which of them are chosen | parts/queues/host/victims.py |
| which systemd units stop and return with a victim | rules/unit_graph.py |
| how a victim is stopped | stopping.py |
| what keeps its service from starting | start_inhibitors.py, with the links of pins/inhibitor_links.py |
| how an eviction ends while no agent runs | offline_return.py |
"""
