"""Says why a pod fits or does not, what would make it fit, and what disturbs its CPUs.

The answers come from trial admissions on a copy of the node, with the same code that admits pods. Nothing here changes an
allocation. `pinfold explain` shows the answers, and so do the status and the kubectl plugin.

Start in rules/dry_run.py. rules/ computes the answers, and display/ renders them as text and JSON. Every interface passes
the node as one value (rules/snapshot.py). snapshot_encoding.py encodes it, so that a command can try manifests in its
own process.

| to change | edit |
| --- | --- |
| the notes and warnings about a manifest | rules/dry_run.py; the checks of `--lint` are in pods/lint/ |
| a finding about an admitted pod, here and in the status, the annotation and the Events | rules/findings.py |
| the advice for a rejected pod | rules/advice.py |
| the smaller request that would fit, or the amounts by NUMA node | rules/derivation.py |
| the advice for a resize that waits | rules/resize_remedies.py |
| the reason why a container has no exclusive CPUs | rules/sharing_reasons.py |
| the causes of interference, and their remedies | rules/interference_causes.py |
| whether a Kubernetes pod is evicted, and how often | rules/eviction_decision.py, rules/eviction_backoff.py |
| the layout of the text | display/text.py |

The eviction's decision is here because it first looks for a remedy.
Its timers are in reconcile/eviction_timers.py, and its requests
in daemon/evictions/. The command is in commands/explain/.
"""
