"""Access to the local node: sysfs, the state directory, cgroups, the container runtime and systemd.

| where | job |
| --- | --- |
| machine/ | reads the topology and the CPUs' activity from sysfs and procfs |
| state/ | the files in the state directory |
| cgroups/, nri.py | pin containers: through cgroup files, systemd, CRI or NRI |
| memory_cgroups.py | holds a memory cgroup below its new limit, and takes that back |
| doctor.py, other_managers.py, kubelet_dependents.py | the checks of `pinfold doctor` |
| exec_process.py | starts the command of `pinfold exec` |

Four places deal with systemd services:

| where | which services | what happens to them |
| --- | --- | --- |
| services.py, service_affinity.py, slice_settings.py | one service that the user names | `pinfold pin` gives it exclusive CPUs |
| host_services.py | all of the host's services | `pinfold host-services` confines them once, with drop-ins |
| host/ | the same, and IRQs and workqueues | the running agent keeps them off the CPUs that are exclusive now |
| service_manager.py | the agent's own service | reports readiness and feeds the watchdog |
"""
