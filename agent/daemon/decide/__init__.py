"""Decide: calls `agent.policy.reconcile`, and saves the result before anything acts on it. Start in `state`.

| module | holds |
| --- | --- |
| state | the allocations, rules and mode in effect |
| desired, rules | the configuration, topology and mode that are still to be committed |
| queue_review | the queues' rejections, which must survive a restart |
| target | what the saved state requires of the cgroups |
"""
