"""How the manifest pods in queues wait for each other, and make room for each other.

victims.py says which pods can be evicted, and overtaking.py which pods wait for an earlier one of their queue. Both ask
trial.py whether a pod would fit. eviction_phases.py follows the victims until they have returned, and queue_review.py
checks the running pods again. ../reclaim.py decides on the evictions.
"""
