"""Finds out which CPUs, cores, caches, sockets and NUMA nodes the machine has.

Start in discovery.py. It turns what the kernel reports (`Topology` in hardware.py) into the model on which the policies
allocate (`Machine` in machine.py). sysfs/ reads the kernel's files, and display/ renders `pinfold topology`.

| to change | edit |
| --- | --- |
| which CPUs form a core or a package, and which cores are efficiency cores | sysfs/cpus.py |
| core types that only the maximum frequency tells apart | `group_by_frequency` in discovery.py |
| which cache is the last level | sysfs/caches.py |
| the ids of sockets and caches, which decide the order of allocation | `socket_ids` and `uncore_ids` in discovery.py |
| the memory, huge pages and distances of a NUMA node | sysfs/numa.py |
| which kernel events make the agent read the machine again | sysfs/hotplug.py |
| the NUMA node of a network interface, a disk or a PCI device | pods/device_locality.py |

fixtures/sysfs/ has captured machines. Every reader takes a root directory, so it reads those like a real one.
"""
