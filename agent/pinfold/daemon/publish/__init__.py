"""Publish: tells others what has been saved and enforced. Start in `publisher`.

| module | informs |
| --- | --- |
| publisher | the local servers, with one view of the node per change |
| preview | nobody: it hides the allocations of an observe-only agent from the others |
| report | schedulers and accountants, with occupancy reports |
| events | the log, the counters, the decision log and Kubernetes Events |
| tokens | the device plugin |
| startup_taint | the scheduler, by removing the node's startup taint |
"""
