"""A simulation of KAI-Scheduler: which job starts next, on which nodes, and which pods it would evict.

`completion` adds the objects that manifests and exports omit, with the pod groups of `pod_grouper`. `shards` selects
one scheduler's objects, and `snapshot` turns them into queue shares and `jobs`.

`cycle` runs one scheduling cycle: `turns` orders the jobs, `gang` picks their pods, and `room`, `node_fit` and
`domains` pick their nodes. `victims` lists the pods that each action may evict, `solver` searches that list, and
`scenario` tries one choice. `simulation` repeats cycles, `reasons` explains why a job stays pending, and `ignored`
lists the constraints that the simulation does not check.
"""
