"""The real loop, stepped by the test's thread, on a generated sysfs tree, in-memory cgroups and a disk that can fail.

By default, the machine has CPUs 0-7 on two NUMA nodes and 16 GiB of memory, 4 GiB of it in 1 GiB pages. Nothing depends on real
time: a write times out exactly when the disk blocks it, and every step polls the manifests.
"""

import errno
import json
import os
import shutil
import stat
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import replace
from functools import cache
from itertools import pairwise
from pathlib import Path

from benchmarks.soak.memory_groups import MemoryGroups
from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.formats.state import decode
from pinfold.checkpoints.mode import ModeFile
from pinfold.checkpoints.store import NAME, StateStore
from pinfold.config.load import load
from pinfold.daemon.decide.rules import ConfiguredRules
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.inbox import ChangedInput, ControlRequest, Inbox
from pinfold.daemon.initial_state import load_saved_state
from pinfold.daemon.loop import Daemon
from pinfold.daemon.loop_io import LoopInputs, LoopOutputs
from pinfold.daemon.observe.observer import PodSources
from pinfold.daemon.pins.host_workloads import PinWatch
from pinfold.daemon.publish.publisher import Publisher
from pinfold.daemon.publish.reporter import Reporter
from pinfold.daemon.requests.queries import QUERIES
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.tasks import TaskFinder
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.status.node_view import NodeSnapshots
from pinfold.status.series import Counters
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.servers.health import HealthChecks
from pinfold.topology.discovery import policy_machine
from pinfold.topology.machine import Machine
from pinfold.topology.sysfs.reader import read_topology
from tests.harness.files import dump_yaml, read_files, write_files
from tests.harness.machines import read_machine
from tests.topology.sysfs.sysfs_tree import regular, write_tree

GIB = 1 << 30
FAULTS = ("slow", "full", "unflushed")


class Disk(FileOps):
    """Real files, without the cost of fsync.

    fault: "slow" blocks the fsync of a file, "full" fails every write, "unflushed" fails the fsync of the directory, which
    comes after the rename.
    """

    def __init__(self) -> None:
        self.fault = ""
        self.blocked: list[threading.Event] = []
        self.blocked_writes_fail = False

    def write(self, fd, data):
        if self.fault == "full":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return super().write(fd, data)

    def fsync(self, fd):
        is_directory = stat.S_ISDIR(os.fstat(fd).st_mode)
        fails = is_directory and self.fault == "unflushed"
        if self.fault == "slow" and not is_directory:
            self.blocked.append(unblocked := threading.Event())
            unblocked.wait()
            fails = self.blocked_writes_fail
        if fails:
            raise OSError(errno.EIO, os.strerror(errno.EIO))


class Calls(BoundedCalls):
    """A call runner that times out only when the fake disk blocks, independent of real time."""

    def __init__(self, disk: Disk, ended) -> None:
        super().__init__(0.0, ended)
        self._disk = disk

    def wait(self, call):
        while not call.result.done() and len(self._disk.blocked) <= self.timed_out_count:
            with suppress(TimeoutError):
                call.result.exception(0.001)
        return super().wait(call)


@cache
def _generate_machine() -> tuple[dict[str, bytes], Machine]:
    """Return the files of the default machine, and what the agent reads from them."""
    tree = regular(nodes=2, memory_kib=8 << 20, hugepages={1 << 20: (2, 2)})
    with tempfile.TemporaryDirectory() as name:
        root = write_tree(Path(name), replace(tree, cpus=tuple(replace(cpu, caches=()) for cpu in tree.cpus)))
        return read_files(root), policy_machine(read_topology(root))


class Simulation:
    """One node across restarts of its agent. `sources`, `inputs`, `outputs` and `observes` take effect at the next start.

    captured: the root directory of another machine.
    copies: whether the test gets its own copy of that machine. Without one, it must not change the machine.
    """

    name = "spool"  # as a report target
    identity = NodeIdentity("node")

    def __init__(self, folder: Path, captured: Path | None = None, *, copies: bool = True) -> None:
        self.folder, self.directory = folder, folder / "state"
        if captured is None:
            files, self.machine = _generate_machine()
            write_files(folder / "root", files)
        elif copies:
            shutil.copytree(captured, folder / "root", symlinks=True)
            self.machine = policy_machine(read_topology(folder / "root"))  # before any hotplug
        else:
            (folder / "root").symlink_to(captured)
            self.machine = read_machine(captured)
        self.online = self.machine.topology.all
        self.disk, self.groups = Disk(), MemoryGroups(self.online, self.machine.nodes_with_memory)
        self.memory_unit = GIB  # the bytes that `apply` requests for each `gib`
        self.now = 4e9  # Unix seconds, after any state's epoch
        self.sources, self.inputs, self.outputs, self.observes = [], {}, {}, False
        self.reports, self.events = [], []
        self.writes = []  # (applied state, new state) of every attempt to save
        self.config = {
            "cpuManagerPolicy": "static",
            "reservedSystemCPUs": str(min(self.online)),
            "node": {"root": str(folder / "root")},
            "sources": {"manifests": {"path": str(folder / "manifests"), "periodSeconds": 0.000001}},
            "enforcement": {"periodSeconds": 3600.0},
        }
        self._completed = threading.Semaphore(0)
        (folder / "manifests").mkdir()
        self.configure()

    # --- the agent ---

    def start(self) -> None:
        node = self

        class RecordingStore(StateStore):
            def save(self, state):
                node.writes.append((node.state, state))
                super().save(state)

        def write_completed():
            self.inbox.notify()
            self._completed.release()

        self.now += 1
        self.inbox, self.health, self.views, self.counters = Inbox(), HealthChecks(), NodeSnapshots(), Counters()
        rules = ConfiguredRules(self._load(), self._load)
        self._store = RecordingStore(self.directory, self.disk)
        self.manager = load_saved_state(self._store, rules.rules, calls=Calls(self.disk, write_completed))
        reporter = Reporter(self.identity, (self,), self.counters, unix_clock=lambda: 0.0)
        self.answers = []
        publisher = Publisher(
            self.manager,
            self.health,
            self.views,
            self.answers.append,
            reporter=reporter,
            observe_only=self.observes,
            unix_clock=lambda: self.now,
        )
        self.enforcement = self.build_enforcement()
        self.daemon = Daemon(
            self.inbox,
            self.manager,
            self.enforcement,
            LoopInputs(
                sources=PodSources(self.sources, self.health), rules=rules, unix_clock=lambda: self.now, **self.inputs
            ),
            LoopOutputs(
                publisher=publisher,
                health_checks=self.health,
                counters=self.counters,
                announce=self.events.append,
                **self.outputs,
            ),
            self.build_features(),
        )
        self.connect(self.daemon)
        self.daemon.run_first_iteration()
        self.run()

    def connect(self, daemon: Daemon) -> None:
        """Connect a new agent to the rest of a test, before its first iteration."""

    def build_features(self) -> list:
        return [PinWatch(self.manager, self.enforcement)]

    def build_enforcement(self) -> Enforcement:
        return Enforcement(
            enforcer=CgroupEnforcer(self.groups, self.groups.find, time.monotonic), tasks=TaskFinder(self.groups)
        )

    def kill(self, *, lose_writes: bool = False) -> None:
        self.complete_writes(fail=lose_writes)
        self._store.close()

    def restart(self, *, lose_writes: bool = False) -> None:
        self.kill(lose_writes=lose_writes)
        self.start()

    def run(self) -> None:
        """Run the reconcile loop until an iteration commits nothing."""
        for _ in range(20):
            before = self.state
            self.daemon.run_once()
            if self.state is before:
                return
        raise AssertionError("the loop does not converge")

    def call(self, method: str, **params):
        if method in QUERIES:  # its thread asks the loop to refresh the view
            with ThreadPoolExecutor(1) as pool:
                answer = pool.submit(self.daemon.call, method, params)
                while wait([answer], 0.001).not_done:
                    if not self.inbox._queue.empty():
                        self.daemon.run_once()
            return answer.result()
        request = ControlRequest(method, params)
        self.inbox.submit(request)
        while not request.response.done():
            self.daemon.run_once()
        return request.response.result()

    def notify(self, changed: ChangedInput = ChangedInput.PODS) -> None:
        self.inbox.notify(changed)
        self.run()

    def repair(self):
        return self.call("repair", directory=str(self.directory.resolve()), apply=True)

    def deliver(self, report, observed_at) -> bool:
        self.reports.append(report)
        return True

    def _load(self):
        return load(self.folder / "config.yaml").config

    # --- its environment ---

    def configure(self, **keys) -> None:
        """Edit the configuration file, merging sections."""
        for key, value in keys.items():
            self.config[key] = {**self.config.get(key, {}), **value} if isinstance(value, dict) else value
        (self.folder / "config.yaml").write_text(dump_yaml(self.config))

    def sighup(self, **keys) -> None:
        self.configure(**keys)
        self.notify(ChangedInput.CONFIGURATION)

    def hotplug(self, cpu: int, *, event: bool = True) -> None:
        """Take a CPU offline, or bring it back."""
        assert not (self.folder / "root").is_symlink(), "other tests use this machine"
        self.online = CPUSet(self.online.mask ^ 1 << cpu)
        cpus = self.folder / "root/sys/devices/system/cpu"
        (cpus / "online").write_text(f"{self.online}\n")
        (cpus / "offline").write_text(f"{self.machine.topology.all - self.online}\n")
        (cpus / f"cpu{cpu}/online").write_text(f"{int(cpu in self.online)}\n")
        if event:
            self.notify(ChangedInput.MACHINE)

    def apply(self, name: str, cpu: str = "1", gib: int = 1, hugepages: int = 0) -> None:
        """Create or resize a pod, whose UID is its name. It is Guaranteed unless `cpu` is empty."""
        limits = (
            {"memory": f"{gib * self.memory_unit >> 20}Mi"}
            | ({"cpu": cpu} if cpu else {})
            | ({"hugepages-1Gi": f"{hugepages}Gi"} if hugepages else {})
        )
        spec = {"containers": [{"name": "app", "image": "example", "resources": {"limits": limits}}]}
        new = self.folder / "new"
        new.write_text(
            json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "uid": name}, "spec": spec})
        )
        new.rename(self.folder / "manifests" / f"{name}.json")
        self.run()

    def delete(self, name: str) -> None:
        (self.folder / "manifests" / f"{name}.json").unlink()
        self.run()

    def run_containers(self) -> None:
        """Start and stop containers to match the admitted pods."""
        if {key.pod for key in self.groups.find()} != self.state.pods.keys():
            self.groups.run(self.state.pods)
            self.notify(ChangedInput.CGROUPS)

    def complete_writes(self, *, fail: bool = False) -> None:
        """Let the blocked writes finish. The disk stays slow."""
        self.disk.blocked_writes_fail = fail
        while self.disk.blocked:
            self.disk.blocked.pop().set()
            assert self._completed.acquire(timeout=30)

    def heal(self) -> None:
        self.disk.fault = ""
        self.complete_writes()
        self.run()
        self.run()  # the first step may only have collected a failed write

    # --- what tests read ---

    @property
    def state(self):
        return self.manager.state

    def granted(self) -> dict[str, str]:
        return {uid: str(entries["app"]) for uid, entries in self.state.grants.cpu.entries.items()}

    def cgroup_cpus(self, name: str) -> str:
        return str(self.groups.observe(self.groups.find()[ContainerCgroup(name, "app", "1")]).effective)

    def offered_cpus(self) -> int:
        """The exclusive CPUs that the last report offers to schedulers."""
        cpus = [zone.resources["cpu"] for zone in self.reports[-1].zones]
        return sum(each.free if each.available is None else each.available for each in cpus)

    def assert_disk_agrees(self) -> None:
        assert decode((self.directory / NAME).read_bytes()) == self.state
        assert ModeFile(self.directory / "mode").mode is self.manager.mode

    def assert_restart_agrees(self) -> None:
        def applied():
            return self.state, self.manager.mode, self.manager.node_capacity, self.manager.rules.policy

        before = applied()
        self.restart()
        assert applied() == before

    def assert_reports_ordered(self) -> None:
        """Assert that the reports since the last call are ordered and that the newest is up to date."""
        for earlier, later in pairwise(self.reports):
            assert later.stamp > earlier.stamp
        del self.reports[:-1]
        view = self.views.read()[1]
        assert (view.unfiltered or view).state is self.state
        assert self.reports[0] == view.build_report(OccupancyMaker(self.identity), 0.0, self.manager.bound)
