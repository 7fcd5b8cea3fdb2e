"""A simulated host with CPUs 0-7 on two NUMA nodes, and a fake irqbalance. tests/node_vm uses real ones."""

from __future__ import annotations

import errno
import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath

from agent.model.cpuset import CPUSet
from agent.node.host.isolator import Isolator
from agent.node.host.settings import HostFiles, HostSettings
from agent.node.machine.sysfs import parse_mask
from agent.node.state.host_record import HostRecordFile
from agent.policy.host_isolation import DesiredIsolation, IsolationTarget, workload_cgroups
from tests.faults import Strike, StruckOps, nothing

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
        self.fail: dict[str, int] = {"irq/30/smp_affinity_list": errno.EPERM}
        self.strike: Strike = nothing
        self.writes: list[str] = []
        self.state.mkdir(parents=True, exist_ok=True)
        for name in ("sys/fs/cgroup/cpuset.cpus.effective", "sys/devices/system/cpu/possible"):
            self.put(name, "0-7")
        self.put("sys/devices/system/cpu/online", "0-7")
        self.put("sys/devices/system/node/node0/cpulist", "0-3")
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
        path.parent.mkdir(parents=True, exist_ok=True)
        new = self.root / f"new-{threading.get_ident()}"  # so that the agent's thread never reads half a value
        new.write_text(f"{text}\n")
        new.rename(path)

    def cgroup(self, name: str, cpus: str = "") -> None:
        for group in reversed(PurePosixPath(name).parents[:-1]):
            if not (self.cgroups / group).exists():
                self.cgroup(str(group))
        # The kernel updates both files at once. The agent polls cpuset.cpus, so that file changes last.
        self.put(f"sys/fs/cgroup/{name}/cpuset.cpus.effective", cpus or "0-7")
        self.put(f"sys/fs/cgroup/{name}/cpuset.cpus", cpus)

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
        super().write(path, text)
        if file.name == "cpuset.cpus":
            self.cgroup(str(file.parent.relative_to(self.cgroups)), text.strip())
        self.writes.append(path)

    def values(self) -> dict[str, str]:
        """Return the effective CPUs of each cgroup, IRQ and mask."""
        groups = self.cgroups.glob("*/**/cpuset.cpus.effective")
        found = {str(path.parent.relative_to(self.cgroups)): self.read(str(path)) for path in groups}
        found |= {path.parent.name: self.read(str(path)) for path in self.root.glob("proc/irq/*/smp_affinity_list")}
        masks = {"default": "proc/irq/default_smp_affinity", "workqueues": "sys/devices/virtual/workqueue/cpumask"}
        return found | {name: str(parse_mask(self.read(f"{self.root}/{path}"))) for name, path in masks.items()}

    def isolator(self) -> Isolator:
        """Return a new Isolator, as after a restart of the agent."""
        boot = self.read(f"{self.root}/proc/sys/kernel/random/boot_id")
        disk = _Disk(lambda name, number: self.strike(name, number))  # noqa: PLW0108 - tests replace `strike`
        return Isolator(HostSettings(self.root, self.cgroups, self), HostRecordFile(self.state, boot, disk))


class ScriptedIrqbalance:
    """A fake irqbalance. Like a real one before its next round, it reports only its own ban.

    bans: the ban lists that it has received.
    """

    def __init__(self, host: ScriptedHost, pid: int, own_mask: str = "00000000") -> None:
        self._host, self._pid, self._own_mask = host, pid, own_mask
        self.bans: list[str] = []
        self.queries = 0
        self.accepting = threading.Event()
        self.accepting.set()

    @contextmanager
    def running(self) -> Iterator[ScriptedIrqbalance]:
        self._host.put(f"proc/{self._pid}/comm", "irqbalance")
        path = self._host.root / f"run/irqbalance/irqbalance{self._pid}.sock"
        path.parent.mkdir(parents=True, exist_ok=True)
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
                with server.accept()[0] as peer:
                    self.accepting.wait()
                    request = peer.recv(500).decode()
                    if request == "setup":
                        self.queries += 1
                        peer.sendall(f"SLEEP 10 BANNED {self._own_mask}".encode())
                    else:
                        self.bans.append(request.removeprefix("settings cpus "))
