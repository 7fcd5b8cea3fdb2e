"""The CPU manager: which CPUs a container has to itself.

Every CPU is in one of these pools:

| pool | who runs there |
| --- | --- |
| reserved | the system, and shared containers unless `strict-cpu-reservation` is on; never given exclusively |
| exclusive | one container, or one pod with pod-level resources, until the pod ends |
| isolated | nobody until they are granted; only with `node.isolatedCPUs: exclusive` |
| shared | every other container; an exclusive grant takes its CPUs from here |

A grant takes these steps:

| step | file |
| --- | --- |
| how many: the whole number of CPUs that a container of a Guaranteed pod requests | static.py, `exclusive_cpus` |
| `full-pcpus-only`: can so many be whole cores | static.py, `check_physical_cpus` |
| ordinary or isolated CPUs | isolated.py |
| which NUMA nodes come first | ../topologymanager |
| the free CPUs of these nodes, then others | static.py, `allocate` |
| which of them | assignment.py, `take_cpus`; balance.py for `distribute-cpus-across-numa` |
| a resize | growth.py |

Rules and their source (kubelet cm/cpumanager, KEP-3570):

* Packed is the default: whole sockets and NUMA nodes first, then whole cores, then single threads. Of several that would
  do, the one with the fewest free CPUs is taken, so that large free ones stay whole.
* `full-pcpus-only` (KEP-2625) is decided by two methods of `CPUManager`: `usable` says which free CPUs can be given, `allows`
  says which counts (multiples of `step`).
* Cores, sockets and caches go by their real CPUs. The kubelet uses averages (kubernetes/kubernetes#140495).
* In a resize the CPUs of the first admission stay (KEP-5554).

To add an option:

| what | file |
| --- | --- |
| its name and field | options.py |
| what it allows, and `pick_options` if it changes the pick | static.py |
| its field of `PickOptions`, and the order of picking | assignment.py |
| where a resized container grows | growth.py, `_regions` |
| its field in recorded picks | agent/replay/take_cpus.py |

Example: two sockets with two cores each. CPUs 0 and 4 are one core, and so are 1 and 5, 2 and 6, 3 and 7. CPU 0 is reserved.

>>> from agent.model.cpuset import CPUSet
>>> from agent.model.machine import RawCPU, discover
>>> from agent.policy.cpumanager.options import StaticOptions
>>> from agent.policy.cpumanager.static import allocate, reserve
>>> machine = discover(RawCPU(id=cpu, core=cpu % 4, socket=cpu % 4 // 2, numa=cpu % 4 // 2) for cpu in range(8))
>>> def give(count, **options):
...     manager = reserve(machine, StaticOptions(**options), CPUSet.parse("0"), 1)
...     return str(allocate(manager, machine.all, count, None, CPUSet()))
>>> give(2), give(3), give(4)
('1,5', '1,4-5', '2-3,6-7')
>>> give(6, distribute_across_numa=True), give(2, distribute_across_cores=True)  # three of each socket; two cores
('1-6', '1,4')

CPU 4 is free, but its core is not. With `full-pcpus-only` six CPUs can be given, in pairs:

>>> manager = reserve(machine, StaticOptions(full_pcpus_only=True), CPUSet.parse("0"), 1)
>>> str(manager.usable(machine.all - manager.reserved)), manager.allows(3), manager.allows(4)
('1-3,5-7', False, True)
"""
