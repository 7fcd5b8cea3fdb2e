"""Moves a node between the kubelet's resource managers and pinfold, while its containers keep their CPUs.

| file | job | used by |
| --- | --- | --- |
| importing.py | the kubelet's checkpoints become pinfold's state | `pinfold checkpoint import` |
| exporting.py | pinfold's state becomes the kubelet's checkpoints | `pinfold checkpoint export` |
| settings.py | which settings each side needs from the other | both |
| running_node.py | reads the pods and devices that a starting kubelet admits again | an export |
| readmission.py | which of those pods the kubelet rejects with certain settings | rollback.py |
| entries.py | checkpoint entries that leave the kubelet nothing to allocate | rollback.py |
| rollback.py | the settings with which the kubelet keeps every pod | an export |
| controller.py | imports or exports when the kubelet restarts with other policies | `pinfold checkpoint migrate` |
| unpin.py | removes pinfold's cgroup settings while no agent runs | an export, `release`, `cleanup`, `uninstall` |

The conversion of the files is in `pinfold.checkpoints.formats.kubelet.handover`, and the controller's decision in
`pinfold.tools.migration.timing`; both are pure. The commands are in `pinfold.commands`: handover.py, handover_export.py
and migrate.py.

Every step can be repeated after an interruption. An import saves pinfold's state and a backup before it replaces the kubelet's
files. The controller's export writes the kubelet's files last, because the kubelet may start as soon as they exist.
"""
