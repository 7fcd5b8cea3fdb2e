"""Cgroups of this machine: found, written, read back.

A new enforcement backend: a writer like `runtime.RuntimeWriter` (its methods: `enforcer.Groups`), a branch in
agent/daemon/backends.py, and its name in agent/config/schema.py. A new runtime layout: `kubepods` finds the cgroups to write,
`tasks` those that hold a container's tasks. `slices` has the cgroups of `pinfold pin`, and `exec` those of `pinfold exec`.
"""
