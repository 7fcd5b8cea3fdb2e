"""The sections of the guides that the systemd container and the virtual machine with services run, by guide."""

# `inside.py` runs these.
HEADINGS = {
    "device-plugin.md": ("Under systemd",),
    "monitoring.md": ("Grant access to a host user", "Give a socket its own group"),
    "systemd.md": (
        "2. Install the package",
        "3. Check the agent",
        "Change the configuration",
        "Write a pod manifest",
        "Run a command in a pod",
    ),
    "upgrade.md": ("Upgrade the Debian package", "Remove the Debian package"),
}
# tests/node_vm/inside_services.py runs these, with cgroup v2.
VM_HEADINGS = {
    "systemd.md": (
        "1. Pin a service",
        "2. Resize the service",
        "3. Pin a Podman container",
        "4. Pin a Docker container",
        "5. Unpin the workloads",
        "Pin a database and its memory",
        "Write a pod manifest",
        "Run a command in a pod",
    ),
}
