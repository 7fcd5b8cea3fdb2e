"""Evicts Kubernetes pods that have run without their exclusive resources for too long. It is disabled by default.

Start in unplaced_pods.py. evictor.py calls the Eviction API, and history.py remembers the evictions across a restart.
The rules are in reconcile/eviction_timers.py and explain/rules/eviction_decision.py.
"""
