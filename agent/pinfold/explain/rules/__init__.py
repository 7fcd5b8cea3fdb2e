"""What the node would decide, and why. Nothing here changes the state.

admission.py tries one pod for `pinfold explain`, with its queue's verdict (queue_finding.py) and the number of its replicas
that fit (replicas.py). pod_state.py names the state of a pod on the node, and waiting.py says why each pod waits now.
memory_groups.py says which memory group has split a pod's CPUs. replacement.py decides whether a pod is evicted.
"""
