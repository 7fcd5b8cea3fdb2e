"""The local servers that other programs call, and their clients.

Where a change begins:

* PodResources: `podresources`, its client `podresources_client`, devices of the kubelet `podresources_upstream`
* the node service (gRPC): `node_service`; bounds of all gRPC servers: `grpc`
* HTTP: `http`, `stream` (sockets) and `routes` (handlers); the pages and probes on it: `status_page`, `health`
* metrics: `series` (counters), `metrics` (gauges, text)
* commands that change something: `control`, and `control_client` for `pinfold`
* certificates: `tls`; unix sockets: `sockets`; connection limits: `connections`
"""
