"""Sets up pinfold on a host, and removes it again. The Debian package, release/install.sh and `pinfold uninstall` use it.

No step stops a unit other than pinfold's own.

Start in removal.py, which has the steps of `pinfold uninstall` in order. host.py has the host's files, systemd and running
agents, and the type of a step.

| to change | edit |
| --- | --- |
| what the Debian package does after it is unpacked | package.py |
| how the offline bundle replaces an earlier installation | bundle.py |
| the reserved CPUs of a new installation | `choose_reserved_cpus` in first_config.py |
| the removal of what `pinfold pin`, `exec` and `host-services` have added | pins.py |
| how containers are unpinned without an agent, also for an export, `release` and `cleanup` | unpin.py |
| which CPU affinities other programs keep meanwhile | `decide_affinity` in affinities.py |
| which cgroup controllers are disabled again | controllers.py |
| which files of the offline bundle or a manual installation are deleted | environment.py |
| how an upgrade keeps `systemctl stop 'pinfold*'` from stopping workloads | guards.py |
"""
