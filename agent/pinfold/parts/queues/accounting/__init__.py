"""The accountant's state: each queue's allocation in a running cluster, and the reservations for pending resizes.

`accountant` is the entry point. `cluster` stores the API server's pods and the agents' reports (`node_report`), and
`sources` merges the two so that each pod is counted once. `ledger` reserves quota for admitted upsizes,
`ledger_watch` releases the reservations, and `ledger_file` is their on-disk format. `resize_check` admits or rejects
a resize, `unchecked` decides whether that result can be relied on, and `view` is a snapshot for queries. `election`
chooses the leader among replicas, and `permissions` defines who may call the accountant's API.
`activity` finds the pending jobs and resizes for its page.
"""
