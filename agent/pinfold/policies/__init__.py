"""Pure decision logic over the values of `pinfold.model`, with no I/O, clock or global state.

Each package imports only those above it. `tests/test_arrows.py` states the layers, including those of the modules.

| package | decides |
| --- | --- |
| pods | a pod's requests, its QoS class, and whether the API server would reject it |
| host_units | which host services confine themselves to CPUs, and which stop with an evicted one |
| topologymanager, cpumanager, memorymanager | which CPUs and memory are allocated, on which NUMA nodes |
| allocation | what the three managers together allocate to one pod |
| resize | the in-place resize of a running pod |
| admission | whether one pod is admitted or rejected, and why |
| repair | how to repair a state that does not match the machine |
| cgroups | the desired settings of every cgroup |
| reconcile | the next state of all pods |
| dry_run | what the node would decide for a pod, and why a pod waits |

managers.py starts the three managers from the configuration, and discovery.py builds their model of the machine.
eligibility.py finds the containers that get exclusive resources, and node_fit.py checks a pod against the node's allocatable
resources. preferences.py restricts a decision to the CPUs that a pod accepts. pod_sources.py says what each source knows.
refusal.py has the exception for a rejection, which callers receive as a result.
peak.py says what a pod must hold.
differences.py compares an allocation with the pod's size and the policy, and marks.py derives the pod's mark from that.
shortage.py says what a marked pod lacks.
grants.py releases a pod's allocation, room.py reserves what waiting resizes need, and available.py computes what one
more pod could be allocated.
avoidance.py keeps new allocations off the CPUs of confined host units, and host_isolation.py keeps the host off exclusive
CPUs. interference_causes.py identifies what still disturbs them.
occupancy.py and podresources.py report the current allocations. startup_taint.py decides when a new node may get pods.
"""
