"""Reads what the kernel shows of pods' cgroups and their tasks, on cgroup v1 or v2. Uses only the standard library.

As a program, it reads a JSON object of pods by name, and prints their snapshot.
"""

import json
import re
import stat
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

CGROUP = Path("/sys/fs/cgroup")

# writable files that hold a measurement or a list of tasks, not a setting
_NOT_SETTINGS = re.compile(
    r"tasks|cgroup\.(procs|threads)|(cpu|io|memory|irq)\.pressure|.*(peak|failcnt|max_usage_in_bytes)|cpuacct\.usage"
)
_READ_ONLY_SETTINGS = re.compile(r".*effective.*|devices\.list|cgroup\.controllers")


def read_cgroup(*directories: Path) -> dict[str, str]:
    """Return every readable setting of a cgroup, and the affinity and OOM score of its own processes.

    directories: one on cgroup v2, and one for each controller on v1.
    """
    found = {}
    for path in (each for directory in directories for each in directory.iterdir() if each.is_file()):
        is_setting = path.stat().st_mode & stat.S_IWUSR or _READ_ONLY_SETTINGS.fullmatch(path.name)
        if is_setting and not _NOT_SETTINGS.fullmatch(path.name):
            with suppress(OSError):  # write-only, such as cgroup.kill
                found[path.name] = path.read_text().strip()
    tasks: dict[str, set[str]] = {}
    for pid in (directories[0] / "cgroup.procs").read_text().split():
        with suppress(FileNotFoundError, ProcessLookupError):
            allowed = dict(re.findall(r"(\w+)_allowed_list:\t(.*)", Path(f"/proc/{pid}/status").read_text()))
            score = Path(f"/proc/{pid}/oom_score_adj").read_text().strip()
            for name, value in (
                ("task CPUs", allowed["Cpus"]),
                ("task NUMA nodes", allowed["Mems"]),
                ("task OOM score", score),
            ):
                tasks.setdefault(name, set()).add(value)
    return found | {name: " ".join(sorted(values)) for name, values in tasks.items()}


def find_cgroups(pods: Mapping[str, Any]) -> Iterator[tuple[str, list[Path]]]:
    """Yield the directories of each pod's cgroup ("pod"), and of those of its containers ("pod/name", "pod/sandbox")."""
    mounts = [CGROUP] if (CGROUP / "cgroup.controllers").exists() else [CGROUP / "cpuset", *sorted(CGROUP.iterdir())]
    for name, pod in pods.items():
        uid = pod["metadata"]["uid"].replace("-", "?")  # the systemd driver writes "_"
        (group,) = (*mounts[0].glob(f"kubepods*/*pod{uid}*"), *mounts[0].glob(f"kubepods*/*/*pod{uid}*"))
        statuses = [*pod["status"].get("initContainerStatuses", ()), *pod["status"]["containerStatuses"]]
        names = {each["containerID"][-64:]: each["name"] for each in statuses}
        groups = {f"{name}/{names.get(each.stem[-64:], 'sandbox')}": each for each in group.iterdir() if each.is_dir()}
        for subject, found in {name: group, **groups}.items():
            yield subject, [each for mount in mounts if (each := mount / found.relative_to(mounts[0])).is_dir()]


def read_pods(pods: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Return the snapshot of these pods, with their phases and restart counts."""
    found = {subject: read_cgroup(*directories) for subject, directories in find_cgroups(pods)}
    for name, pod in pods.items():
        found[name]["phase"] = pod["status"]["phase"]
        for each in pod["status"]["containerStatuses"]:
            found[f"{name}/{each['name']}"]["restarts"] = str(each["restartCount"])
    return found


if __name__ == "__main__":
    print(json.dumps(read_pods(json.load(sys.stdin))))
