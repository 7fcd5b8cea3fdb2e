"""Queues on hosts without Kubernetes, where the agent is the only allocator.

`gate` answers the agent's reconciliation from an accountant in the same process, and `victims` chooses the pods that it
evicts. `claims` is a separate accountant's answer to the pods that wait in a node's report.
"""
