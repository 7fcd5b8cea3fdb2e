"""A simulated host with CPUs 0-7 on two NUMA nodes, and a fake irqbalance. tests/node_vm uses real ones."""

import errno
import itertools
import os
import shutil
import socket
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath

from pinfold.checkpoints.file_names import CPU_CONFLICTS
from pinfold.enforcement.affinities import AffinityReader
from pinfold.isolation.affinity_keeper import AffinityKeeper
from pinfold.isolation.host_record import HostRecordFile
from pinfold.isolation.isolator import Isolator
from pinfold.isolation.rules.cpus import DesiredIsolation, workload_cgroups
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.isolation.settings import HostFiles, HostSettings
from pinfold.isolation.unit_settings import UnitReader
from pinfold.model.cpuset import CPUSet
from pinfold.topology.sysfs.files import parse_mask
from tests.harness.delays import delay
from tests.harness.faults import Strike, StruckOps, nothing
from tests.harness.files import write_file

NODES = {0: CPUSet.parse("0-3"), 1: CPUSet.parse("4-7")}


def goal(exclusive: str, *parts: IsolationTarget, kubelet_root: str = "/") -> DesiredIsolation:
    workloads = workload_cgroups(PurePosixPath("pinfold"), [kubelet_root])
    return DesiredIsolation(frozenset(parts or IsolationTarget), CPUSet.parse(exclusive), NODES, workloads)


class _Disk(StruckOps):
    def fsync(self, fd: int) -> None:
        self._next("fsync")


class ScriptedHost(HostFiles):
    """A file tree that handles writes as the kernel does.

    fail: the errno for every write to a path with the given suffix.
    strike: called before each change, including changes of the record.
    """

    def __init__(self, root: Path) -> None:
        self.root, self.cgroups, self.state = root, root / "sys/fs/cgroup", root / "state"
        self.record = HostRecordFile(root, self.state, "").path
        self.fail: dict[str, int] = {"irq/30/smp_affinity_list": errno.EPERM}
        self.strike: Strike = nothing
        self.writes: list[str] = []
        self.now = 0.0  # the isolator's clock
        self.requested: dict[int, tuple[str, CPUSet]] = {}  # by thread: its cgroup, and the affinity that it has set
        self.resets_affinity = False  # see `use_old_kernel`
        self._kernel = threading.RLock()
        self.state.mkdir(parents=True, exist_ok=True)
        for name in ("sys/fs/cgroup/cpuset.cpus.effective", "sys/devices/system/cpu/possible"):
            self.put(name, "0-7")
        self.put("sys/devices/system/cpu/online", "0-7")
        for node, cpus in NODES.items():
            self.put(f"sys/devices/system/node/node{node}/cpulist", str(cpus))
        self.put("proc/sys/kernel/random/boot_id", "first")
        self.put("proc/irq/default_smp_affinity", "ff")
        self.put("sys/devices/virtual/workqueue/cpumask", "ff")
        for name, cpus in {"system.slice": "", "user.slice": "1-4", "kubepods.slice": "", "pinfold.slice": ""}.items():
            self.cgroup(name, cpus)
        self.put("sys/fs/cgroup/system.slice/cgroup.procs", "1")
        self.irq(24, "eth0", "0-7")
        self.irq(25, "eth1", "2")
        self.irq(26, "ahci", "0")
        self.irq(30, "nvme0q1", "2")

    def put(self, name: str, text: str) -> None:
        path = self.root / name
        if not path.parent.is_dir():
            path.parent.mkdir(parents=True, exist_ok=True)
        new = self.root / f"new-{threading.get_ident()}"  # so that the agent's thread never reads half a value
        write_file(new, f"{text}\n")
        new.rename(path)

    def cgroup(self, name: str, cpus: str = "") -> None:
        """Create a cgroup or set its cpuset. A cpuset that shares no CPU with its parent's gets all of the parent's."""
        group = self.cgroups / name
        with self._kernel:
            if not group.parent.exists():
                self.cgroup(str(PurePosixPath(name).parent))
            if not group.exists():  # the kernel creates a cgroup together with its files
                (new := self.root / "new-cgroup").mkdir()
                (new / "cpuset.cpus").write_text("\n")
                (new / "cpuset.cpus.effective").write_text((group.parent / "cpuset.cpus.effective").read_text())
                (new / "cgroup.events").write_text("populated 0\n")
                new.rename(group)
            # The kernel updates both files at once. The agent polls cpuset.cpus, so that file changes last.
            self._update_effective_cpus(group, cpus)
            self.put(f"sys/fs/cgroup/{name}/cpuset.cpus", cpus)

    def _update_effective_cpus(self, group: Path, cpus: str) -> None:
        inherited = CPUSet.parse((group.parent / "cpuset.cpus.effective").read_text())
        effective = CPUSet.parse(cpus) & inherited or inherited
        if self.resets_affinity and effective != CPUSet.parse((group / "cpuset.cpus.effective").read_text()):
            name = str(group.relative_to(self.cgroups))
            self.requested |= {thread: (name, effective) for thread, (own, _) in self.requested.items() if own == name}
        self.put(f"{group}/cpuset.cpus.effective", str(effective))
        for child in group.glob("*/cpuset.cpus"):
            self._update_effective_cpus(child.parent, child.read_text())

    def reboot(self) -> None:
        """Leave system.slice and user.slice, without processes or cpusets."""
        for path in (self.cgroups / "system.slice", self.cgroups / "user.slice", self.root / "run"):
            shutil.rmtree(path, ignore_errors=True)
        self.put("proc/sys/kernel/random/boot_id", "second")
        self.cgroup("system.slice")
        self.cgroup("user.slice")

    def use_old_kernel(self) -> None:
        """Behave as Linux 6.1, which replaces the affinity of every thread whose effective cpuset changes."""
        self.resets_affinity = True
        self.put("proc/sys/kernel/osrelease", "6.1.0")

    def unit(self, name: str, *lines: str, directory: str = "etc/systemd/system") -> None:
        """Write a unit file or a drop-in, with these lines in the section of its type."""
        kind = name.partition("/")[0].removesuffix(".d").rpartition(".")[2]
        self.put(f"{directory}/{name}", "\n".join((f"[{kind.capitalize()}]", *lines)))

    def run(self, cgroup: str, *processes: str) -> list[int]:
        """Replace the processes of a cgroup, and return their PIDs. Each is the affinities of its threads: "0-7 2"."""
        if not (self.cgroups / cgroup).exists():
            self.cgroup(cgroup)
        pids, ids = [], []
        for threads in processes:
            pids.append(pid := max((*self.requested, 1)) + 1)
            for thread, cpus in enumerate(threads.split(), pid):
                self.requested[thread] = cgroup, CPUSet.parse(cpus)
                (self.root / f"proc/{pid}/task/{thread}").mkdir(parents=True)
                ids.append(thread)
        self.put(f"sys/fs/cgroup/{cgroup}/cgroup.procs", "\n".join(map(str, pids)))
        self.put(f"sys/fs/cgroup/{cgroup}/cgroup.threads", "\n".join(map(str, ids)))
        events = self.cgroups / cgroup / "cgroup.events"
        with os.fdopen(os.open(events, os.O_WRONLY | os.O_CREAT), "w") as file:  # in place, which notifies its watchers
            file.write(f"populated {int(bool(pids))}\n")
        return pids

    def remove(self, cgroup: str) -> None:
        """Remove a cgroup with its processes. As in the kernel, its `cgroup.events` need not report that."""
        with self._kernel:
            shutil.rmtree(self.cgroups / cgroup)

    def set_affinity(self, thread: int, cpus: Iterable[int]) -> None:
        """Handle sched_setaffinity(2), which fails if the thread's cgroup has none of the CPUs."""
        with self._kernel:
            cgroup, wanted = self.requested[thread][0], CPUSet.of(cpus)
            allowed = wanted & CPUSet.parse(self.read(f"{self.cgroups}/{cgroup}/cpuset.cpus.effective"))
            if number := self.fail.get("sched_setaffinity", 0 if allowed else errno.EINVAL):
                raise OSError(number, os.strerror(number))
            self.requested[thread] = cgroup, allowed if self.resets_affinity else wanted

    def get_affinity(self, thread: int) -> set[int]:
        """Return a thread's affinity, as Linux 6.2 computes it."""
        if thread not in self.requested:
            raise ProcessLookupError(thread)
        cgroup, cpus = self.requested[thread]
        allowed = CPUSet.parse(self.read(f"{self.cgroups}/{cgroup}/cpuset.cpus.effective"))
        return set(cpus & allowed or allowed)

    def deliver(self, irq: int, cpu: int, count: int | None = None) -> None:
        """Set the CPU to which an IRQ is delivered, and how often it has fired."""
        self.put(f"proc/irq/{irq}/effective_affinity_list", str(cpu))
        if count is not None:
            self.put(f"sys/kernel/irq/{irq}/per_cpu_count", f"3,0,{count},0,0,0,0,0")

    def irq(self, number: int, handler: str, cpus: str, node: int = -1) -> None:
        self.put(f"proc/irq/{number}/smp_affinity_list", cpus)
        self.put(f"proc/irq/{number}/node", str(node))
        for old in self.children(f"{self.root}/proc/irq/{number}"):
            (self.root / f"proc/irq/{number}" / old).rmdir()
        (self.root / f"proc/irq/{number}" / handler).mkdir(exist_ok=True)

    def write(self, path: str, text: str) -> None:
        self.strike("setting", len(self.writes))
        file, number = Path(path), next((number for end, number in self.fail.items() if path.endswith(end)), 0)
        if file.name == "cpuset.cpus" and not text.strip() and file.with_name("cgroup.procs").exists():
            number = number or errno.ENOSPC
        if number:
            raise OSError(number, os.strerror(number))
        if file.name == "cpuset.cpus" and file.exists():
            self.cgroup(str(file.parent.relative_to(self.cgroups)), text.strip())
        else:
            super().write(path, text)
        self.writes.append(path)

    def values(self) -> dict[str, str]:
        """Return the effective CPUs of each cgroup, IRQ and mask."""
        groups = self.cgroups.glob("*/**/cpuset.cpus.effective")
        found = {str(path.parent.relative_to(self.cgroups)): self.read(str(path)) for path in groups}
        found |= {path.parent.name: self.read(str(path)) for path in self.root.glob("proc/irq/*/smp_affinity_list")}
        masks = {"default": "proc/irq/default_smp_affinity", "workqueues": "sys/devices/virtual/workqueue/cpumask"}
        return found | {name: str(parse_mask(self.read(f"{self.root}/{path}"))) for name, path in masks.items()}

    def isolator(self, **unit_reader) -> Isolator:
        """Return a new Isolator, as after a restart of the agent."""
        boot = self.read(f"{self.root}/proc/sys/kernel/random/boot_id")
        disk = _Disk(lambda name, number: self.strike(name, number))  # noqa: PLW0108 - tests replace `strike`
        settings, units = HostSettings(self.root, self.cgroups, self), UnitReader(self.root, **unit_reader)
        processes = AffinityReader(self.root, self.cgroups, self, self.get_affinity)
        keeper = AffinityKeeper(processes, self.set_affinity)
        record = HostRecordFile(self.root, self.state, boot, disk)
        return Isolator(settings, record, self.state / CPU_CONFLICTS, units, lambda: self.now, processes, keeper)


class ScriptedIrqbalance:
    """A fake irqbalance 1.8.0. A list of banned CPUs takes effect, and is reported, only after `next_round`.

    own: IRQBALANCE_BANNED_CPULIST.
    lists: the lists that it has received.
    """

    def __init__(self, host: ScriptedHost, pid: int, own: str = "") -> None:
        self._host, self._pid = host, pid
        self.own = self.banned = self._requested = CPUSet.parse(own)
        self.lists: list[str] = []
        self.queries = 0
        self.accepting = threading.Event()
        self.accepting.set()

    def next_round(self) -> str:
        """Handle the requests that have arrived, run a balancing round, and return the banned CPUs."""
        with socket.socket(socket.AF_UNIX) as peer:
            peer.connect(str(self._host.root / f"run/irqbalance/irqbalance{self._pid}.sock"))
            peer.sendall(b"stats")
            peer.recv(1)
        self.banned = self._requested
        return str(self.banned)

    @contextmanager
    def running(self) -> Iterator[ScriptedIrqbalance]:
        self._host.put(f"proc/{self._pid}/comm", "irqbalance")
        path = self._host.root / f"run/irqbalance/irqbalance{self._pid}.sock"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as server:
            server.bind(str(path))
            server.listen(1)
            thread = threading.Thread(target=self._serve, args=(server,))
            thread.start()
            try:
                yield self
            finally:
                self.accepting.set()
                server.shutdown(socket.SHUT_RDWR)
                thread.join()
                (self._host.root / f"proc/{self._pid}/comm").unlink()  # the socket stays, as after SIGKILL

    def _serve(self, server: socket.socket) -> None:
        with suppress(OSError):
            while True:
                with server.accept()[0] as peer, suppress(BrokenPipeError):
                    self.accepting.wait()
                    delay()
                    request = peer.recv(500).decode()
                    if request == "setup":
                        self.queries += 1
                        peer.sendall(f"SLEEP 10 BANNED {self.banned.mask:08x}".encode())
                    elif request.startswith("settings cpus "):
                        # The list ends at a space. Without one, it runs on into other memory, and is invalid.
                        text, space, _ = request.removeprefix("settings cpus ").partition(" ")
                        self._requested = self.own if text == "NULL" else CPUSet.parse(text if space else "")
                        self.lists.append(text)


def failures(result):
    return {subject: str(error) for part in result.parts.values() for subject, error in part.failed.items()}


class Killed(BaseException):
    """Simulates SIGKILL: no handler in the code under test catches it."""


def kill_at_write(point):
    count = itertools.count()

    def strike(name, number):
        if next(count) >= point:
            raise Killed

    return strike
