"""A simulation of KAI-Scheduler: which job starts next, on which nodes, and which pods it would evict.

`completion` adds what manifests and exports omit, with the pod groups of `pod_grouper`. `shards` selects one scheduler's
objects, and `snapshot` turns them into queue shares and `jobs`.

One scheduling cycle begins in `cycle`: `turns` orders the jobs, `gang` picks their
pods, and `room`, `node_fit` and `domains` pick their nodes. `victims` lists what each action may evict, `solver`
searches that list, and `scenario` tries one choice. `simulation` repeats cycles; `reasons` explains why a job waits,
and `ignored` lists the constraints that the simulation does not check.
"""
