"""The queue rules of KAI-Scheduler's proportion plugin and of its `pods/resize` check.

`tree` builds the hierarchy, `workloads` finds a pod's queue, and `charge` computes the pod's usage in that queue.
`fair_share`, `order`, `capacity`, `reclaim` and `resize_admission` each make one decision from the queues' usage totals;
`reclaim_decision` combines the reclaim checks for one job. Decisions return their reasons as `derivation` steps.
`options` holds the settings, and `quantities` the float64 arithmetic that keeps results equal to KAI's.
"""
