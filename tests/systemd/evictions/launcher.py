"""Runs `pinfold` in a container whose cgroup v2 tree has no controllers. Their files are plain files, so nothing is pinned."""

import importlib
import math
import os
import runpy
import sys
from pathlib import Path

VALUES = Path("/run/controllers")
CONTROLLERS = "cpuset cpu memory"
DEFAULTS = {
    "cgroup.controllers": CONTROLLERS,
    "cgroup.subtree_control": CONTROLLERS,
    "cpuset.cpus": "",
    "cpuset.mems": "",
    "cpu.max": "max 100000",
    "cpu.weight": "100",
    "memory.max": "max",
}
EFFECTIVE = {"cpuset.cpus": "0-31", "cpuset.mems": "0-1"}
real_open = os.open


def open_simulated(path, flags, *arguments, **options):
    directory, name = os.path.split(os.fsdecode(path))
    setting = name.removesuffix(".effective")
    if not directory.startswith("/sys/fs/cgroup") or setting not in DEFAULTS:
        return real_open(path, flags, *arguments, **options)
    value = VALUES / f"{Path(directory).stat().st_ino}.{setting}"
    if not value.exists():
        value.write_text(DEFAULTS[setting])
    if name != setting and not value.read_text().strip():
        if directory != "/sys/fs/cgroup":
            return open_simulated(Path(directory).parent / name, flags)
        value = VALUES / name
        value.write_text(EFFECTIVE[setting])
    if flags & os.O_WRONLY:
        return real_open(os.devnull if setting == "cgroup.subtree_control" else value, flags | os.O_TRUNC)
    return real_open(value, flags)


if __name__ == "__main__":
    os.open = open_simulated
    if sys.argv[1] == "run":
        # On a busy machine, every reading of the units is slow, and the agent would answer from an earlier one.
        # tests/parts/teams/test_reclaim_units.py checks that with a fake clock.
        importlib.import_module("pinfold.parts.teams.reclaim")._SLOW_SECONDS = math.inf
    runpy.run_module("pinfold", run_name="__main__")
