"""Hierarchical queues with KAI-Scheduler's rules, as pure functions and in-memory state. I/O is in
`pinfold.parts.queues.accountant`.

Each subpackage imports only those listed before it:

| package      | subject                                                                        |
| ------------ | ------------------------------------------------------------------------------ |
| `rules`      | the queue tree, pod charges, fair share, reclaim, resize admission             |
| `scheduler`  | a simulation of the scheduler: which job starts next, and which pods it evicts |
| `accounting` | queue allocations in a running cluster, and the ledger of resize reservations  |
| `host`       | admission and reclaim on hosts without Kubernetes                              |
| `output`     | results as JSON, text and HTML                                                 |

Example: a team has a limit of 10 cores, and its only pod uses 4. The pod may be resized to 8 cores, but not to 12.

>>> from pinfold.pods.formats.pods import decode_pod
>>> from pinfold.parts.queues.formats.queue_objects import QueueObjects
>>> from pinfold.parts.queues.values import ClusterNode, PodGroup, Queue, ResourceQuantities
>>> from pinfold.parts.queues.accounting.accountant import Accountant, AccountantOptions
>>> from pinfold.parts.queues.accounting.resize_check import decide
>>> def pod(cpu):
...     return decode_pod({
...         "metadata": {"namespace": "ml", "name": "train-0", "annotations": {"pod-group-name": "train"}},
...         "spec": {"schedulerName": "kai-scheduler", "nodeName": "node1",
...                  "containers": [{"name": "main", "resources": {"requests": {"cpu": cpu}}}]},
...         "status": {"phase": "Running"},
...     })
>>> objects = QueueObjects(
...     queues=(Queue("team", limit=ResourceQuantities(cpu=10_000, memory=-1, gpu=-1)),),
...     pod_groups=(PodGroup("ml", "train", queue="team"),),
...     nodes=(ClusterNode("node1"),),
...     pods=(pod("4"),),
... )
>>> accountant = Accountant(AccountantOptions(), started=0)
>>> _ = accountant.take_objects(objects, now=0)
>>> decide(accountant, pod("4"), pod("8"), now=1)[0].allowed
True
>>> decide(accountant, pod("4"), pod("12"), now=1)[0].message.partition("cpu: ")[2]
'allocated 4 cores + growth 8 cores exceeds limit 10 cores; 6 cores more would fit'
"""
