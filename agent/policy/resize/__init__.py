"""In-place resize of one pod.

decide.py answers a resize: allocated, Deferred or Infeasible. pinned.py does it for pods with CPUs of their own,
pod_level.py for those with a pod-level allocation, init_containers.py for init containers. shortfall.py says what is
missing. state.py keeps the resize in the pod's record.
"""
