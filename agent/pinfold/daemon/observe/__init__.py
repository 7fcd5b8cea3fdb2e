"""Observe: collects what a decision needs to know. Start in observer.py, which returns one `Observation` for each iteration.

| module | reads |
| --- | --- |
| observer.py | the pods of all sources, their running containers, and free hugepages |
| devices.py, claim_watch.py | the devices that the kubelet has assigned, and those that pods claim through DRA |
| node_version.py | the kubelet's version and the workload partitions in the agent's Node |
| interference.py | the counters of exclusive CPUs |
| memory.py | the free memory of the NUMA nodes, and what the pinned pods use |

claim_readers.py and version_poller.py are separate so that an agent without an API server loads no HTTP client.
"""
