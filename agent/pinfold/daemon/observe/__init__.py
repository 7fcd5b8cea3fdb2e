"""Observe: collects what a decision needs to know. `observer` returns one `Observation` for each iteration.

| module | reads |
| --- | --- |
| observer | the pods of all sources, their running containers, and free hugepages |
| devices, resource_claims | the devices that the kubelet has assigned, and those that pods claim through DRA |
| node_version, version_poller | the kubelet's version and the workload partitions in the agent's Node |
| host_workloads | the units and manifests of `pinfold pin` |
| confined_units | the host units that are confined to certain CPUs |
| interference, shared_limits | the counters of exclusive CPUs, and of containers that share their pod's limit |
| memory | the free memory of the NUMA nodes, and what the pinned pods use |
| exec_kills | the OOM kills of the commands of `pinfold exec` |
"""
