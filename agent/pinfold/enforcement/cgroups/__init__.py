"""Finds, writes and reads back the node's cgroups.

Start in enforcer.py, which applies a plan of writes. hierarchy.py hides the differences between v1.py and v2.py.
units.py makes the settings survive a daemon-reload, with the client in systemd/.

To support a new runtime's layout, see kubepods.py, which finds the cgroups to write, and tasks.py, which finds those
that contain a container's tasks. pin_slices.py has the cgroups of `pinfold pin`, and pins/exec_cgroups.py those of
`pinfold exec`.
"""
