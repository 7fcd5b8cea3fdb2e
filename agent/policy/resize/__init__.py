"""In-place resize of one pod.

decide.py decides whether a resize is allocated, Deferred or Infeasible. pinned.py resizes exclusive CPUs and pinned
memory, pod_level.py pod-level allocations, and init_containers.py init containers. shortfall.py computes what is
missing, and state.py tracks the resize in the pod's record.
"""
