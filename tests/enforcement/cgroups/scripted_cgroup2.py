"""A simulated cgroup v2 file system in a temporary directory, which behaves as Linux 5.10, 6.1 or 7.3 was observed to.

It reproduces each errno, and the silent fallback of cpuset.cpus.effective. Real cgroup v2 is tested in a virtual machine.
"""

import errno
import os
from functools import lru_cache
from pathlib import Path, PurePosixPath

from pinfold.model.cpuset import CPUListError, CPUSet, union
from tests.harness.files import read_file, write_file

CONTROLLERS = ("cpu", "cpuset", "io", "memory", "pids")
_FILES = {
    "cpuset": {"cpuset.cpus": "", "cpuset.mems": "", "cpuset.cpus.effective": "", "cpuset.mems.effective": ""},
    "cpu": {"cpu.max": "max 100000", "cpu.weight": "100"},
    "memory": {"memory.max": "max", "memory.high": "max", "memory.oom.group": "0", "io.weight": "default 100"},
}
_parse_set, _format_set = lru_cache(CPUSet.parse), lru_cache(CPUSet.__str__)


def _os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


class ScriptedV2:
    """A simulated cgroup v2 hierarchy.

    online, possible: the CPUs.
    nodes: the memory nodes.
    linux: the version whose cpuset rules apply. Before 5.17, children block their parent. Since 7.0, a set in use can be cleared.
    has_v1_quota_rule: as on cgroup v1, a quota cannot be above its parent's or below a child's.
    fail: a (file name, errno) pair that makes the next write to such a file fail.
    """

    def __init__(self, root: Path, *, online: str = "0-7", possible: str = "0-7", nodes: str = "0-1") -> None:
        self.root = root
        self.online = CPUSet.parse(online)
        self._possible = CPUSet.parse(possible)
        self._nodes = CPUSet.parse(nodes)
        self.linux = (6, 1)
        self.has_v1_quota_rule = False
        self.fail: dict[str, int] = {}
        self.read_only: Path | None = None  # the root of the writer's cgroup namespace, with nsdelegate
        self.alive: set[int] = set()
        self.writes: list[tuple[str, str]] = []
        root.mkdir(exist_ok=True)
        self._put(root / "cgroup.controllers", " ".join(CONTROLLERS))
        self._put(root / "cgroup.subtree_control", "cpu memory")
        for name in ("cgroup.procs", "cpuset.cpus.effective", "cpuset.mems.effective"):
            self._put(root / name, "")
        self._partitions: dict[str, CPUSet] = {}
        self._starting: int | None = None

    # The system calls of pinfold.enforcement.cgroups.files.CgroupFiles.

    def read(self, path: str | Path) -> str:
        text = read_file(path)
        directory, _, name = str(path).rpartition("/")
        if name.endswith(".effective"):
            return _format_set(self._effective(directory, name.removesuffix(".effective")))
        return text.strip()

    def write(self, path: str | Path, text: str) -> None:
        path = Path(path)
        if not path.exists():
            raise _os_error(errno.ENOENT)
        if path.name in self.fail:
            raise _os_error(self.fail.pop(path.name))
        if path.parent == self.read_only:
            raise _os_error(errno.EPERM)
        value = text.strip()
        match path.name:
            case "cgroup.procs":
                self._move(path, int(value))
            case "cgroup.subtree_control":
                self._enable(path, value)
            case "cpuset.cpus" | "cpuset.mems":
                self._check_set(path.name, value)
                self._validate_change(path, CPUSet.parse(value))
                self._put(path, value)
            case "cpu.max":
                self._check_quota(value)
                if not value.startswith("max") and not self.accepts_quota(path.parent, int(value.split()[0])):
                    raise _os_error(errno.EINVAL)
                self._put(path, value)
            case "cpu.weight":
                if not 1 <= int(value) <= 10_000:
                    raise _os_error(errno.ERANGE)
                self._put(path, value)
            case "memory.max" | "memory.high" | "memory.oom.group" | "io.weight":
                self._put(path, value)
            case "memory.reclaim":
                pass
            case _:
                raise _os_error(errno.EACCES)
        self.writes.append((str(path.relative_to(self.root)), value))

    def mkdir(self, path: str | Path) -> None:
        path = Path(path)
        path.mkdir()
        self._put(f"{path}/cgroup.procs", "")
        self._put(f"{path}/cgroup.subtree_control", "")
        self._populate(path)

    def rmdir(self, path: str | Path) -> None:
        path = Path(path)
        if not path.exists():
            raise _os_error(errno.ENOENT)
        if self.children(path) or self.read(path / "cgroup.procs"):
            raise _os_error(errno.EBUSY)
        for file in path.iterdir():
            file.unlink()
        path.rmdir()

    def children(self, path: str | Path) -> list[str]:
        with os.scandir(path) as entries:
            return sorted(entry.name for entry in entries if entry.is_dir())

    # The simulated kernel logic.

    def _put(self, path: str | Path, text: str) -> None:
        write_file(path, text + "\n")

    def _populate(self, path: Path) -> None:
        enabled = self.read(path.parent / "cgroup.subtree_control").split()
        self._put(f"{path}/cgroup.controllers", " ".join(enabled))
        present = os.listdir(path)  # noqa: PTH208
        for controller in enabled:
            for name, text in _FILES.get(controller, {}).items():
                if name not in present:
                    self._put(f"{path}/{name}", text)

    def _effective(self, path: str, name: str) -> CPUSet:
        if path == str(self.root):
            return self.online - union(self._partitions.values()) if name == "cpuset.cpus" else self._nodes
        if name == "cpuset.cpus" and path in self._partitions:
            return self._partitions[path]
        above = self._effective(path.rpartition("/")[0], name)
        try:
            return _parse_set(read_file(f"{path}/{name}")) & above or above
        except FileNotFoundError:
            return above

    def _check_set(self, name: str, value: str) -> None:
        try:
            wanted = CPUSet.parse(value)
        except CPUListError:
            raise _os_error(errno.EINVAL) from None
        if name == "cpuset.cpus" and not wanted <= self._possible:
            raise _os_error(errno.ERANGE)
        if name == "cpuset.mems" and not wanted <= self._nodes:
            raise _os_error(errno.EINVAL)

    def _validate_change(self, path: Path, wanted: CPUSet) -> None:
        group = path.parent
        if self.read(path) == str(wanted):
            return
        if self.linux < (5, 17):
            for name in ("cpuset.cpus", "cpuset.mems"):
                limit = wanted if name == path.name else CPUSet.parse(self.read(group / name))
                if any(CPUSet.parse(self.read(file)) - limit for file in group.glob(f"*/{name}")):
                    raise _os_error(errno.EBUSY)
        if self.linux < (7, 0) and not wanted and any(self.read(file) for file in group.rglob("cgroup.procs")):
            raise _os_error(errno.ENOSPC)

    def _check_quota(self, value: str) -> None:
        quota, period = value.split()
        if (quota != "max" and int(quota) < 1000) or not 1000 <= int(period) <= 1_000_000:
            raise _os_error(errno.EINVAL)

    def accepts_quota(self, group: Path, quota_us: int) -> bool:
        """Return whether the quotas above and below a cgroup allow this one. 0 is no quota."""

        def read_quotas(files):
            return [int(quota) for file in files if (quota := self.read(file).split()[0]) != "max"]

        if not (self.has_v1_quota_rule and quota_us):
            return True
        above, below = read_quotas(group.parent.glob("cpu.max")), read_quotas(group.glob("*/cpu.max"))
        return max(below, default=0) <= quota_us <= min(above, default=quota_us)

    def _enable(self, path: Path, value: str) -> None:
        wanted = {word.removeprefix("+") for word in value.split()}
        if not wanted <= set(self.read(path.parent / "cgroup.controllers").split()):
            raise _os_error(errno.ENOENT)
        if path.parent != self.root and self.read(path.parent / "cgroup.procs"):
            raise _os_error(errno.EBUSY)
        self._put(path, " ".join(sorted(wanted | set(self.read(path).split()))))
        for name in self.children(path.parent):
            self._populate(path.parent / name)

    def _move(self, path: Path, pid: int) -> None:
        if pid not in self.alive:
            raise _os_error(errno.ESRCH)
        if path.parent != self.root and self.read(path.parent / "cgroup.subtree_control"):
            raise _os_error(errno.EBUSY)
        if pid != self._starting:  # a new process is in no cgroup yet
            self._remove_process(pid)
        self._put(path, "\n".join([*self.read(path).split(), str(pid)]))

    def _remove_process(self, pid: int) -> None:
        for directory, _, names in os.walk(self.root):
            pids = self.read(f"{directory}/cgroup.procs").split() if "cgroup.procs" in names else []
            if str(pid) in pids:
                self._put(Path(directory, "cgroup.procs"), "\n".join(other for other in pids if other != str(pid)))

    def partition(self, group: PurePosixPath, cpus: str) -> None:
        """Make the group a remote partition, as CRI-O does on Linux 6.7 and later."""
        for level in (group, *group.parents[:-1]):
            self._put(self.root / level / "cpuset.cpus.exclusive", cpus)
        self._put(self.root / group / "cpuset.cpus.partition", "isolated")
        self._partitions[str(self.root / group)] = CPUSet.parse(cpus)

    def run(self, group: PurePosixPath, pid: int) -> None:
        """Add a process to the cgroup."""
        self._starting = None if pid in self.alive else pid
        self.alive.add(pid)
        try:
            self.write(self.root / group / "cgroup.procs", str(pid))
        finally:
            self._starting = None

    def end(self, pid: int) -> None:
        """Remove a process, as if it had exited."""
        self.alive.discard(pid)
        self._remove_process(pid)
