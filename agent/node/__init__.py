"""Access to the local node: sysfs, the state directory, cgroups, the container runtime and systemd."""
