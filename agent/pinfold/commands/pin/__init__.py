"""`pinfold pin` and `pinfold unpin`, which manage the pod manifest and systemd drop-in of a service or container.

command.py starts them, and pinning.py and unpinning.py have the steps. Before anything is written, checks.py rejects a pin
that the workload could not use. result.py and evictions.py describe the outcome. The page of pins/ says where the rules are.
"""
