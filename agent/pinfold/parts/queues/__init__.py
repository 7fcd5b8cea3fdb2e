"""Hierarchical queues with KAI-Scheduler's rules: what each queue holds, whether a pod may grow, and who may reclaim from whom.

The accountant is a server that adds up the pods of a cluster from the agents' reports, and reviews their resizes.
`pinfold queues` asks it, or evaluates files with the same code.

Start in values.py, and then in rules/. Each package imports only those before it, and only the last one does I/O:

| package | subject |
| --- | --- |
| formats/ | decodes queues, pod groups, pods and the API server's reviews |
| rules/ | the queue tree, pod charges, fair share, reclaim, resize admission |
| simulator/ | a simulation of the scheduler: which job starts next, and which pods it evicts |
| accounting/ | queue allocations in a running cluster, and the ledger of resize reservations |
| host/ | the queues' answers to a host without Kubernetes; parts/teams/ acts on them |
| display/ | results as JSON, text and HTML |
| accountant/ | the server |

| to change | edit |
| --- | --- |
| what a pod counts against its queue | `pod_charge` in rules/charge.py |
| the fair shares | rules/fair_share.py |
| whether a resize is within the limit and quota | `decide_resize` in rules/resize_admission.py |
| who may reclaim from whom | rules/reclaim.py |
| when a resize cannot be checked | accounting/unchecked.py |
| when a reservation ends | accounting/ledger_watch.py |
| which pods the simulated scheduler may evict | simulator/victims.py |
| the commands | commands/queues/ |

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
