"""The queue accountant's server, which receives node reports and cluster objects and reviews pod resizes.

`server` starts all components, and `service` holds the state that the threads share. `webhook`, `api`, `grpc` and
`metrics` handle requests, and `object_loading` reads the cluster. `store` saves a resize's reservation before the webhook
responds. A standby uses `forwarding` to reach the Lease holder. INTERNALS.md lists the threads and the lock order.
"""
