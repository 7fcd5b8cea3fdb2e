"""What a host without Kubernetes does with the queues' answers, which parts/queues/host/ computes.

Start in handler.py, which takes part in the reconciliation. It asks a gate (membership.py) about each pod. overtaking.py keeps
room for the first pod of a queue, review.py checks the running pods again, and advice.py says why a pod waits.

reclaim.py decides on evictions, and eviction_phases.py follows them. candidates.py says which pods the node can evict, and
trial.py whether the reclaimer would then fit. unit_graph.py decides which units stop and return with a victim.
"""
