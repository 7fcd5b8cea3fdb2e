"""The agent's local servers, and their clients.

Where to find what:

* PodResources: `podresources`, its client `podresources_client`, and the kubelet's devices in `podresources_upstream`
* the node service (gRPC): `node_service`; limits of all gRPC servers: `grpc`
* HTTP: `http`, `stream` (sockets) and `routes` (handlers); the status page and probes: `status_page`, `health`
* metrics: `series` (counters), `metrics` (gauges, exposition format)
* commands that change the agent's state: `control`, and `control_client` for the CLI
* certificates: `tls`; unix sockets: `sockets`; TCP ports: `ports`; connection limits: `connections`
* restarting a server that has lost its socket, or waits for its port: `supervisor`
"""
