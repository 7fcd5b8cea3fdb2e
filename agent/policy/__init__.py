"""Pure decision logic over the values of `agent.model`, with no I/O, clock or global state.

| package | decides |
| --- | --- |
| cpumanager, memorymanager, topologymanager | which CPUs and memory are allocated, on which NUMA nodes |
| pods | a pod's requests, its QoS class, and whether the API server would reject it |
| admission | whether one pod is admitted or rejected, and why |
| resize | the in-place resize of a running pod |
| reconcile | the next state of all pods |
| repair | how to repair a state that does not match the machine |
| cgroups | the desired settings of every cgroup |

managers.py starts the three managers from the configuration, and discovery.py builds their model of the machine.
grants.py releases a pod's allocation, room.py reserves what waiting resizes need, and available.py computes what one
more pod could be allocated.
preferences.py restricts a decision to the CPUs that a pod accepts.
confinement.py finds the host units that are confined to certain CPUs, and own_affinity.py the processes that confine
themselves. avoidance.py keeps new allocations off those CPUs, and host_isolation.py keeps the host off exclusive CPUs.
occupancy.py and podresources.py report the current allocations. startup_taint.py decides when a new node may get pods.
"""
