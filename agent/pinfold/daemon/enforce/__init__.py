"""Enforce: makes the node match the saved state. Start in `enforcement`.

| modules | act on |
| --- | --- |
| enforcement, backends, reader, last_pass, scope, inheritance, narrowing | the cgroups of running containers |
| loaded_cpusets | the cpusets that systemd has loaded for the pods' slices |
| own_cgroups | the cgroups of `pinfold exec` and `pinfold pin` |
| threads | the affinities of their threads |
| verdicts, verification | nothing: they track whether each allocation is in effect |
| gate, start_waits, start_writer, specs | containers that are starting, from the NRI client's thread |
| nri_connection, runtime_containers, progress, starts | nothing: they hold what the gate knows of the runtime and of the loop |
| late_starts, sandboxes | containers that started unpinned, and sandboxed containers |
| host_isolation | host services, IRQs and workqueues |
| unplaced_pods | Kubernetes pods that have run without their allocation for too long, through the Eviction API |
"""
