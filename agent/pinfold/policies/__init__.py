"""Decides which CPUs and memory one pod gets, as the kubelet's CPU, Memory and Topology Managers do.

Every function is pure: it takes the allocations and a pod, and returns new ones. reconcile/ applies these decisions to all
pods of the node.

Start in admission/pod.py, which runs the checks for a new pod in their order. managers.py builds the three managers from
the configuration.

| package | decides |
| --- | --- |
| pods/ | what a pod's spec means: its requests, its QoS class and its CPU preferences |
| topologymanager/ | on which NUMA nodes a container is aligned |
| cpumanager/ | which CPUs it gets there |
| memorymanager/ | which NUMA nodes provide its memory |
| allocation/ | what the three managers together allocate to one pod |
| admission/ | whether a new pod is admitted or rejected, and why |
| resize/ | whether and how a running pod is resized in place |
| host_units/ | how allocations avoid the CPUs to which host services are confined |

| to change | edit |
| --- | --- |
| which containers get exclusive CPUs and pinned memory | eligibility.py, pods/qos.py |
| the order in which free CPUs are taken | cpumanager/assignment.py |
| the NUMA nodes of a resized pod, or of a pod with devices | cpumanager/node_choice.py |
| which alignment a topology policy admits | topologymanager/merge.py |
| which CPUs a CPU preference accepts | accepted_cpus.py; the syntax is in pods/cpu_preferences.py |
| how many CPUs the shared pool must keep | `check_minimum_shared_pool` in allocation/scopes.py |
| whether a pod fits the node's allocatable resources | node_fit.py |
| the reason and the message of a rejection | rejection.py |
| whether a resize is accepted, Deferred or Infeasible | resize/decide.py |
| what a waiting resize keeps from new pods | resize_reservations.py |
| what a pod with init containers must hold | peak.py |
| when a pod is degraded | differences.py finds the cause, and marks.py derives the mark |
| what is free for one more pod | available.py |
| what a release returns, and what a restart keeps | grants.py |

checkpoints/repair/ has the rules for a state that no longer matches the machine, enforcement/rules/ turns an allocation into
cgroup settings, and explain/ advises a rejected pod. `python -m tests.comparison` compares placements with the last release.
"""
