"""The agent's configuration: its keys, how they are loaded, and what they mean on this machine.

A value comes from the defaults, the kubelet's configuration, pinfold's file, its drop-ins or a flag. The later one wins.
kubelet/ finds the node's kubelet and reads its settings. resolve/ turns the loaded values into the settings of the
agent's components.

Start in schema.py, which defines and documents every key.

| to change | edit |
| --- | --- |
| a key, its default or its valid values | schema.py; then run `make generate` |
| which files are read | files.py |
| the precedence of the values, or the message for an invalid one | load.py |
| the reserved and allocatable resources | resolve/managers.py |
| which settings are inherited from the kubelet | resolve/kubelet/settings.py |
| a warning about a setting without an effect | resolve/ignored.py, resolve/ineffective.py |
| the kubelet's paths in a Kubernetes distribution | kubelet/distributions.py |
| which keys a reload applies | `RELOADABLE_KEYS` in daemon/decide/rules.py |
"""
