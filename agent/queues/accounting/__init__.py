"""The accountant's state: what every queue holds in a running cluster, and the growth reserved on top of that.

`accountant` is the entry point. `cluster` keeps the API server's pods and the agents' `node_report`s, and `sources`
charges each pod once from the two. `ledger` reserves admitted growth, `ledger_watch` ends reservations, and
`ledger_file` is their stored form. `resize_check` decides a resize, and `view` is a snapshot for queries. `election`
decides which replica answers, and `permissions` who may call it.
"""
