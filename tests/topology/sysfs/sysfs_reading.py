"""Helpers for tests that edit and read generated machines."""

import shutil
from pathlib import Path

from pinfold.model.cpuset import CPUSet
from pinfold.topology.hardware import Topology
from pinfold.topology.sysfs.reader import read_topology
from tests.topology.sysfs.sysfs_tree import Style, TreeMachine, write_tree


def groups(sets: object) -> list[str]:
    """Return the CPUs of each package, cache or group in list format. Fails if there are no groups."""
    assert isinstance(sets, tuple)
    return [str(item if isinstance(item, CPUSet) else item.cpus) for item in sets]


def read_edited(root: Path, machine: TreeMachine, edits: dict[str, str | None], style: Style = Style()) -> Topology:  # noqa: B008
    """Write the machine, apply the edits, and read its topology. An edit of None removes the file or directory."""
    write_tree(root, machine, style)
    for name, text in edits.items():
        path = root / name
        if text is None:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        else:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="latin-1")
    return read_topology(root)
