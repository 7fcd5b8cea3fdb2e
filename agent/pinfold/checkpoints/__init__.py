"""Keeps the allocations across restarts of the agent, crashes and reboots.

Start in store.py, which locks, loads and atomically saves the state file. formats/ encodes that file and the kubelet's
checkpoints, and repair/ adapts a loaded state to a machine that has changed. checkpoints/FORMATS.md at the root of the
repository specifies the files.

| to change | edit |
| --- | --- |
| a field of the state file | formats/state.py: raise `SCHEMA`, and add to `_MIGRATIONS` |
| the order of the writes, or the fallback from a damaged file | store.py |
| the size limit of the other JSON files, or when one is damaged or too new | small_file.py |
| the list of the files in the state directory | file_names.py |
| a version of the kubelet's checkpoints | formats/kubelet/cpu_manager.py, formats/kubelet/memory_manager.py |
| what is taken over from a kubelet, or handed back | formats/kubelet/handover.py; the commands are in tools/migration/ |
| which repairs are automatic | repair/cpus.py, repair/memory.py |
| the tolerated change of a NUMA node's memory | repair/memory.py; its default is in repair/tolerance.py |
| which CPUs a pod gets in place of lost ones | repair/replacement.py |
| what is recovered from the cgroups if no state is left | reconcile/adoption.py |

The files of every release must open whole. tests/compatibility/ reads them.
"""
