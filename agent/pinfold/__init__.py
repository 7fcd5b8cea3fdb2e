"""pinfold, a node agent that pins containers to exclusive CPUs and NUMA-local memory.

Other programs use client/ and proto/. Everything else is internal.

Start in daemon/loop.py, which connects the subjects. The `__init__.py` of each subject says where its rules are.

| the core | |
| --- | --- |
| topology/ | the machine: its CPUs, caches and NUMA nodes, as sysfs reports them |
| policies/ | the CPU, Memory and Topology Managers: which CPUs and memory a pod gets at admission and in a resize |
| checkpoints/ | the state file, the kubelet's checkpoints, and the repair of a state that no longer fits |
| podresources/ | the kubelet's PodResources API |
| occupancy/ | the reports and annotations for schedulers and quota owners |

| what runs it | |
| --- | --- |
| pods/ | the pod sources, and the decoders of pods |
| reconcile/ | the decision of one iteration: the next state |
| enforcement/ | cgroups, systemd and the container runtime |
| daemon/ | the reconcile loop, its threads, and the start gate |
| startup/ | builds the agent from its configuration |
| config/ | the settings, and those that pinfold takes from the kubelet |
| status/ | the status, the metrics and the node service |

| around it | |
| --- | --- |
| pins/ | systemd services and `pinfold exec` on a host without Kubernetes |
| isolation/ | keeps the host's services, interrupts and workqueues off exclusive CPUs |
| explain/ | why a pod does not fit, and what would |
| parts/ | the optional parts: queues, teams, the scheduler and the device plugin |
| tools/ | the doctor, the migration, the installation, the kubectl plugin and replay |
| commands/ | the command line |
| model/, support/ | the values and the plumbing that all subjects share |
"""

__version__ = "0.11.0"  # the only definition; run `make generate` after changing it
