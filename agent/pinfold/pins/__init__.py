"""Pins the workloads that no kubelet runs: the services and containers of `pinfold pin`, and the commands of `pinfold exec`.

A pin is a pod manifest and a systemd slice. The agent allocates for that pod as for any other, and a drop-in makes the service
start in the slice. This package checks whether a service can move there, and writes the files and cgroups that it needs.

Start in services.py, or in exec_process.py for `pinfold exec`. formats/ decodes systemd's unit files, and rules/ finds what
a unit's settings and scripts would do in the slice.

| to change | edit |
| --- | --- |
| which services can be pinned, or the text of their drop-in | `check_pinnable`, `format_drop_in` in services.py |
| when a service's own choice of CPUs prevents a pin | service_affinity.py |
| which settings a service loses in its new slice | rules/slice_settings.py |
| what keeps an evicted service from starting | inhibitor_links.py |
| what keeps `systemctl stop` from stopping a slice | stop_guards.py |
| the cgroups of `pinfold exec`, or how its command ends | exec_cgroups.py, exec_process.py |
| the steps of `pinfold pin`, and their rollback | commands/pin/pinning.py |
| the name and UID of a pin's pod | policies/pods/host_workloads.py |
| how a pin is admitted and edited | reconcile/pin_changes.py |
| how the agent confirms a pin, or finds that its unit is gone | daemon/pins/host_workloads.py |

The drop-ins of `pinfold host-services` are in isolation/service_drop_ins.py.
"""
