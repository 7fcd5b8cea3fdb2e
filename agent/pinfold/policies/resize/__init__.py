"""In-place resize of one pod.

Start in decide.py, which decides whether a resize is accepted, Deferred or Infeasible. state.py tracks it in the pod's record.

| to change | edit |
| --- | --- |
| how exclusive CPUs and pinned memory grow or shrink | pinned.py |
| which CPUs a shrinking container gives up | `ResizeDraft.shrunk` in draft.py |
| that a running container keeps one of its first CPUs | ../start_cpus.py, ../host_units/avoidance.py |
| the resize of a pod-level allocation, or of an init container | pod_level.py, init_containers.py |
| what draws the new CPUs to some NUMA nodes | anchors.py |
| what happens to a size that a kubelet has already granted | granted.py |
| the amount that a waiting resize lacks | shortfall.py |
| what a waiting resize keeps from new pods | ../resize_reservations.py, if feasibility.py finds that it can ever complete |
| when a resize counts as having split a pod across NUMA nodes | splits.py |
| the order in which waiting resizes are tried | decide.py; reconcile/steps/resizes.py tries them |
"""
