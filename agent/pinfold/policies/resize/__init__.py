"""In-place resize of one pod.

decide.py decides whether a resize is allocated, Deferred or Infeasible. pinned.py resizes exclusive CPUs and pinned
memory, and granted.py applies the resizes that a kubelet has accepted. pod_level.py resizes pod-level allocations, and
init_containers.py resizes init containers. anchors.py finds what draws the CPUs to some NUMA nodes. shortfall.py computes the
missing resources, and state.py tracks the resize in the pod's record.
`pinfold.policies.resize_reservations` keeps new pods from taking what a
waiting resize needs, if feasibility.py finds that the resize can ever complete. splits.py finds what a resize has split
across NUMA nodes.
"""
