"""Moves a node between the kubelet's resource managers and pinfold, while its containers keep their CPUs.

Every step can be repeated after an interruption. An import saves pinfold's state and a backup before it replaces the kubelet's
files. The controller's export writes the kubelet's files last, because the kubelet may start as soon as they exist.

Start in importing.py for the way to pinfold, and in exporting.py for the way back. controller.py runs either one when the
kubelet restarts with other policies. The commands are in commands/checkpoint/.

| to change | edit |
| --- | --- |
| which settings each side needs from the other | settings.py |
| when the controller imports or exports | `decide_migration` in timing.py |
| which running pods a starting kubelet would reject | readmission.py, for the pods that running_node.py reads |
| the settings with which the kubelet keeps every pod | rollback.py |
| the checkpoint entries that leave the kubelet nothing to allocate | entries.py |
| the conversion of the files | checkpoints/formats/kubelet/handover.py |
| how an export removes pinfold's cgroup settings | tools/installation/unpin.py |
"""
