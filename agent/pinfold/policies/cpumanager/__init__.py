"""The CPU manager: allocates exclusive CPUs to containers.

Every CPU is in one of these pools:

| pool | who runs there |
| --- | --- |
| reserved | the system, and shared containers unless `strict-cpu-reservation` is on; never allocated exclusively |
| exclusive | one container, or one pod with pod-level resources, until the pod terminates |
| isolated | nothing until they are allocated; only with `node.isolatedCPUs: exclusive` |
| shared | every other container; exclusive CPUs are taken from this pool |

An allocation takes these steps:

| step | file |
| --- | --- |
| how many: the whole number of CPUs that a container of a Guaranteed pod requests | static.py, `exclusive_cpus` |
| `full-pcpus-only`: can that number be whole cores | static.py, `check_physical_cpus` |
| ordinary or isolated CPUs | isolated.py |
| which NUMA nodes come first | ../topologymanager |
| the free CPUs of these nodes, then others | static.py, `allocate` |
| which of those CPUs | assignment.py, `take_cpus`; balance.py for `distribute-cpus-across-numa` |
| if that splits one of several uneven cores, a second attempt | whole_cores.py |
| a resize | division.py, or else growth.py; ../resize/draft.py chooses |
| in a resize or with devices, which NUMA nodes | node_choice.py |
| how many CPUs on each of those | division.py |
| which CPUs of the other containers an init container reuses | reuse.py |

Rules and their sources (kubelet cm/cpumanager, KEP-3570):

* Packing is the default: whole sockets and NUMA nodes first, then whole cores, then single threads. Among several that
  fit, the one with the fewest free CPUs is chosen, so that large free ones are not fragmented.
* `full-pcpus-only` (KEP-2625) is implemented by two methods of `CPUManager`: `usable` returns the free CPUs that can be
  allocated, and `allows` checks the count (a multiple of `allocation_granularity`).
* If the cores differ in size, the kubelet's order can split a core although whole cores would do. Admission and resize
  then repeat the whole pod with `CPUManager.searches_cores`. A pod that fits in the kubelet's order is not affected.
* Cores, sockets and caches are sized by their actual CPUs. The kubelet uses averages (kubernetes/kubernetes#140495).
* A decrease prefers the CPUs of the initial allocation.

To add an option:

| what | file |
| --- | --- |
| its name and Kubernetes versions | ../../model/versions.py |
| its field and conflicts | options.py |
| what it allows, and `pick_options` if it changes the selection | static.py |
| its field of `PickOptions`, and the selection order | assignment.py |
| where a resized container grows | growth.py, `_candidate_cpusets_nearest_first` |
| its field in recorded selections | agent/pinfold/tools/replay/take_cpus.py |

Example: two sockets with two cores each. CPUs 0 and 4 are one core, and so are 1 and 5, 2 and 6, 3 and 7. CPU 0 is reserved.

>>> from pinfold.model.cpuset import CPUSet
>>> from pinfold.topology.machine import RawCPU, discover
>>> from pinfold.policies.cpumanager.options import StaticOptions
>>> from pinfold.policies.cpumanager.static import allocate, reserve
>>> machine = discover(RawCPU(id=cpu, core=cpu % 4, socket=cpu % 4 // 2, numa=cpu % 4 // 2) for cpu in range(8))
>>> def pick(count, **options):
...     manager = reserve(machine, StaticOptions(**options), CPUSet.parse("0"), 1)
...     return str(allocate(manager, machine.all, count, None, CPUSet()))
>>> pick(2), pick(3), pick(4)
('1,5', '1,4-5', '2-3,6-7')
>>> pick(6, distribute_across_numa=True), pick(2, distribute_across_cores=True)  # three of each socket; two cores
('1-6', '1,4')

CPU 4 is free, but its core is not. With `full-pcpus-only` six CPUs can be allocated, in pairs:

>>> manager = reserve(machine, StaticOptions(full_pcpus_only=True), CPUSet.parse("0"), 1)
>>> str(manager.usable(machine.all - manager.reserved)), manager.allows(3), manager.allows(4)
('1-3,5-7', False, True)
"""
