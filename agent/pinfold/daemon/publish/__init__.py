"""Publish: tells others what has been saved and enforced. Start in publisher.py.

| module | informs |
| --- | --- |
| publisher.py | the local servers, with one view of the node per change |
| preview.py | nobody: it hides the allocations of an observe-only agent from the others |
| reporter.py | schedulers and accountants, through occupancy/delivery/ |
| events.py | the log, the counters, the decision log and Kubernetes Events |
| taint_readiness.py | the scheduler, by removing the node's startup taint; reconcile/startup_taint.py decides when |
"""
