"""The results of the kubectl plugin, computed from Pod and Node objects and the agents' annotations.

fit.py runs the agent's admission on each node, for the templates of workloads.py. pods.py and pinned_size.py say whether a pod
is pinned. output.py turns the results into objects and table rows.
"""
