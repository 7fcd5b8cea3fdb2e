"""Resolves the `enforcement` section's parent cgroup, and whether cgroups are written through systemd."""

from pathlib import Path, PurePosixPath

from pinfold.config.load import ConfigError
from pinfold.config.schema import EnforcementSection
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.systemd.client import SystemdBus
from pinfold.enforcement.cgroups.units import SystemdDetection, detect_systemd


def probe_systemd(section: EnforcementSection, hierarchy: Hierarchy, bus: SystemdBus | None = None) -> SystemdDetection:
    """Check whether systemd manages the cgroups, without changing anything."""
    if section.systemd == "none":
        return SystemdDetection(None, "enforcement.systemd is none")
    return detect_systemd(hierarchy, Path(section.cgroupRoot), bus or SystemdBus())


def parse_parent_cgroup_path(text: str) -> PurePosixPath:
    """Parse `enforcement.parent`. Raises ConfigError if the path is outside the cgroup hierarchy."""
    path = PurePosixPath(text)
    if path.is_absolute() or ".." in path.parts or not path.parts:
        raise ConfigError(f"enforcement.parent: {text!r} is not a relative path below the cgroup root")
    return path
