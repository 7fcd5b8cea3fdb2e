"""The three resource managers' allocation for one pod, without regard to other pods' records or resizes.

Start in scopes.py: `admit` aligns each container or the whole pod, and allocates on a draft (draft.py) that is committed only
as a whole. pod_level.py divides a pod-level allocation among the containers, misalignment.py explains a
`TopologyAffinityError`, and result.py defines the result. `pinfold.policies.admission` adds the node's other checks.
locality.py finds what draws a pod with devices to some NUMA nodes, for `pinfold.policies.cpumanager.node_choice`.
demands.py shares their CPUs among its containers, and gpu_memory.py lets its memory follow them.
init_containers.py serves init containers last, so that the other containers choose the NUMA nodes.
shared_cpus.py gives the CPUs of the containers that have no allocation, and container_resources.py what each container runs on.
device_causes.py explains why a device is remote, and unpinned_gpus.py covers the containers with GPUs in the shared pool.
"""
