"""The three resource managers' allocation for one pod, without regard to other pods' records or resizes.

Start in scopes.py: `admit` aligns each container or the whole pod, and allocates on a draft (draft.py) that is committed only
as a whole. pod_level.py divides a pod-level allocation among the containers, misalignment.py explains a
`TopologyAffinityError`, and result.py defines the result. `agent.policy.admission` adds the node's other checks.
"""
