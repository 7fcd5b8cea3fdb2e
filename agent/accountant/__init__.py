"""The queue server: it takes the nodes' reports and the cluster's objects, and answers reviews of resizes.

`server` starts everything, `service` is the accountant that the threads share, `webhook`, `api`, `grpc` and `metrics` answer.
docs/architecture.md lists the threads and the order of the locks.
"""
