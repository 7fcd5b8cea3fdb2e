"""What the node would decide, and why. Nothing here changes the state.

dry_run.py tries one pod, with its queue's verdict (queue_finding.py) and the number of its replicas that fit (replicas.py).
derivation.py adds the amounts behind the verdict, and advice.py what would change it. pod_state.py names the state of a pod
on the node, and waiting.py says why each pod waits now.

findings.py lists what is wrong with an admitted pod, for all outputs. suspension.py says what is in force if nothing is pinned.
"""
