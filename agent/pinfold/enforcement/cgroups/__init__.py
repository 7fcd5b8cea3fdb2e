"""Finds, writes and reads back the node's cgroups.

To add an enforcement backend, write a class like `runtime.RuntimeWriter` that implements
`enforcer.CgroupOperations`, add a branch in agent/pinfold/startup/backends.py, and add its name in
agent/pinfold/config/schema.py.

To support a new runtime's layout, see `kubepods`, which finds the cgroups to write, and `tasks`, which finds those
that contain a container's tasks. `slices` manages the cgroups of `pinfold pin`, and `exec` those of `pinfold exec`.
`stored_cpusets` replaces what the runtime and systemd remember, when pinfold leaves the node.
"""
