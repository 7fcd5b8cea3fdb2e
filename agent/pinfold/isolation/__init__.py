"""Host isolation: keeps system services, IRQs and kernel workqueues off exclusive CPUs.

| file | job |
| --- | --- |
| isolator.py | one pass: read, save the original values, write, verify. Start here |
| settings.py | the files of cgroups, IRQs and workqueues |
| units.py, unit_files.py | `CPUAffinity=`, `AllowedCPUs=` and `taskset` in the host's units |
| processes.py | the affinities of running processes |
| affinity_keeper.py | restores the affinities of the host's threads, which old kernels reset with a cpuset |
| threads.py | the affinities of a container's threads, when its CPUs change |
| irqbalance.py | irqbalance's socket |
| watch.py | notifications of new cgroups and units |

The drop-ins of `pinfold host-services` are in `pinfold.isolation.service_drop_ins`, and the checks of `pinfold pin` in
`pinfold.pins.services`.
"""
