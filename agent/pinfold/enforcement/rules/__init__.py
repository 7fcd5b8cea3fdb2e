"""Pod cgroups: their names, their settings, and the writes that apply the allocations.

intents.py computes the desired settings of each cgroup, pins.py orders the writes, and drift.py detects changes by
other programs. resize_writes.py tells those from the kubelet's resizes.
kubelet_quotas.py computes the kubelet's own quotas, and says which of them are right during a resize.
tasks.py adjusts the settings to where a container's tasks are, and verification.py checks the result.
threads.py decides how the threads of a running program follow a new cpuset.
inheritance.py selects the cgroups that follow their parents instead of being written.
sandboxes.py computes the spec of a container that has no cgroup on the host.
leaving.py decides what is left to do when pinfold leaves the node.
memory_holds.py keeps page cache from blocking the kubelet's decrease of a memory limit.
limits.py finds the limits of other cgroups that keep a pinned service below its allocation.
slice_settings.py finds what a pinned service no longer inherits, and slice_copies.py the command that restores it.
interference.py measures interference on exclusive CPUs. read_back.py allows for the rounding of values in cgroups.
names.py defines the paths, settings.py the values, and systemd_units.py the systemd units.
"""
