"""The cgroups of pods: names, settings, and the writes that make them agree with the grants.

intents.py says which settings each cgroup shall have, pins.py in which order they are written, drift.py what another
program changed. tasks.py adjusts the settings to where a container's tasks are, and verification.py checks the result.
interference.py measures how other tasks disturb exclusive CPUs, and causes.py names them.
names.py has the paths, settings.py the values, systemd_units.py the units.
"""
