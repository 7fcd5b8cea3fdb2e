"""Decide: calls `pinfold.reconcile`, and saves the result before anything acts on it. Start in `state`.

| module | holds |
| --- | --- |
| state | the allocations, rules and mode in effect |
| desired, rules | the configuration, topology and mode that are still to be committed |
| target | what the saved state requires of the cgroups |
"""
