"""The accountant's state: each queue's allocation in a running cluster, and the reservations for pending resizes.

`accountant` is the entry point. `cluster` stores the API server's pods and the agents' reports (`node_report`), and
`sources` charges each pod once from these two sources. `ledger` reserves admitted growth, `ledger_watch` releases
reservations, and `ledger_file` is their on-disk format. `resize_check` decides a resize, and `view` is a snapshot
for queries. `election` chooses the leader among replicas, and `permissions` defines who may call it.
"""
