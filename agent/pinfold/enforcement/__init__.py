"""Makes the kernel give each container its allocation.

From the saved allocations, pinfold computes the settings that each cgroup should have. It writes the differences in a
safe order, directly or through systemd or the container runtime, and then reads the result back.

Start in rules/intents.py, which computes the settings. target.py collects its inputs, and daemon/enforce/passes.py
runs one pass over the cgroups.

| package | job |
| --- | --- |
| rules/ | the decisions, without I/O |
| passes/ | the steps of a pass, and what it remembers for the next one |
| cgroups/ | cgroup v1, cgroup v2 and systemd |
| runtime/ | the container runtime's CRI and NRI |
| formats/ | the messages of NRI |
| records/ | the files that let a restarted agent continue |

| to change | edit |
| --- | --- |
| the cpuset, quota or memory limit of a cgroup | rules/intents.py |
| the order of the writes | rules/write_plan.py |
| what counts as another program's change | rules/drift.py, rules/resize_writes.py |
| when a container counts as enforced | rules/verification.py |
| how running threads follow new CPUs | rules/thread_affinity.py |
| how a memory decrease gets past the page cache | rules/memory_reclaim.py; daemon/enforce/memory_reclaimer.py applies it |
| what a starting container waits for | daemon/gate/waits.py; start_writer.py writes its cgroup |
| what is undone when pinfold leaves the node | rules/leftovers.py; daemon/release_cleanup.py applies it |
| which backend a configuration selects | startup/backends.py |
"""
