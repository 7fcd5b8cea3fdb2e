"""The sections of the guides that the systemd container runs."""

from __future__ import annotations

# The sections that `inside.py` runs, by guide. The other sections of the standalone guide need cgroup v2.
HEADINGS = {
    "devices.md": ("Under systemd",),
    "install.md": ("2. Install the package", "3. Check the agent", "Change the configuration"),
    "monitoring.md": ("Grant access to a host user", "Give a socket its own group"),
    "standalone.md": ("Write a pod manifest", "Run a command in a pod"),
    "upgrade.md": ("Upgrade the Debian package", "Remove the Debian package"),
}
