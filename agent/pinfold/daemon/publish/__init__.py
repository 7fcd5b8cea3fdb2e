"""Publish: tells others what has been saved and enforced. Start in publisher.py.

| module | informs |
| --- | --- |
| publisher.py | the local servers, with one view of the node per change |
| published_state.py | nobody: it applies the mode, so that the others see only the allocations that are in force |
| reporter.py | schedulers and accountants, through occupancy/delivery/ |
| events.py | the log, the counters, the decision log and Kubernetes Events; pod_events.py selects those for findings |
| taint_readiness.py | the scheduler, by removing the node's startup taint; reconcile/startup_taint.py decides when |
"""
