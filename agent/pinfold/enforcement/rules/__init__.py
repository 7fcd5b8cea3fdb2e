"""Decides which settings each cgroup gets, and judges the result. Everything here is pure.

Start in intents.py, which computes the desired settings. task_location.py adjusts them to where a container's tasks are,
write_plan.py orders the writes, verification.py checks the result, and drift.py detects changes by other programs.

| case | rules |
| --- | --- |
| the kubelet resizes a pod | kubelet_quotas.py, resize_writes.py, memory_reclaim.py, spec_quotas.py |
| the shared pool changes | inheritance.py, pool_followers.py |
| a running program gets other CPUs | thread_affinity.py |
| a container has no cgroup on the host | sandboxes.py |
| a host process chooses its own CPUs | own_affinity.py, requested_affinity.py |
| a service of `pinfold pin` is limited or has failed | pin_limits.py, pin_health.py |
| other tasks run on exclusive CPUs | interference.py |
| pinfold leaves the node | leftovers.py |

model/cgroup_names.py defines the paths, model/cgroup_settings.py the values, and systemd_units.py the units.
"""
