"""A cgroup v1 tree of plain files."""

from pathlib import Path


def cgroup_v1(directory: Path) -> Path:
    """Create a cgroup v1 tree that a backend can use, with a kubepods container that no source lists."""
    for controller in ("cpuset", "cpu", "memory"):
        (directory / controller / "kubepods" / "podu-1" / ("c" * 64)).mkdir(parents=True)
    (directory / "cpuset" / "cpuset.cpus").write_text("0-31\n")
    return directory
