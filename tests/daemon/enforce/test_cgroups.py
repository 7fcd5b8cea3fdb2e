"""The real loop and backend `cgroup` on a scripted kernel: exec, resizes, hotplug, and writes that fail or hang."""

import errno
import threading
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from pinfold.checkpoints.store import NAME, StateWriteError
from pinfold.daemon.control.client import FINISHED, PREPARE
from pinfold.daemon.inbox import ChangedInput
from pinfold.model.cgroup_names import ContainerCgroup, Driver
from pinfold.model.pod import QOSClass
from pinfold.model.state import PodPhase, ResizeState
from pinfold.startup.backends import build_backend
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.daemon.simulation import GIB, Simulation
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.harness.cgroup_paths import pod_cgroup
from tests.harness.waiting import wait_until

PID = 100


class Node(Simulation):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.kernel = ScriptedV2(folder / "cgroup")
        self.configure(enforcement={"cgroupRoot": str(self.kernel.root), "systemd": "none"})

    def build_enforcement(self):
        return build_backend(self._load(), ExitStack(), partial(self.inbox.notify, ChangedInput.CGROUPS)).open()

    def group(self, name: str = "db") -> Path:
        return self.kernel.root / self.enforcement.exec_cgroups.container_cgroup_path(ContainerCgroup(name, "app"))

    def read(self, file: str) -> str:
        return self.kernel.read(self.group() / file)


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A node whose pod `db` has a process on CPU 1."""
    node = Node(tmp_path)
    monkeypatch.setattr("pinfold.startup.backends.KernelCgroupFiles", lambda: node.kernel)
    node.start()
    node.apply("db", gib=4)
    grant = node.call(PREPARE, pod="db", container="app")
    assert grant["cpus"] == node.read("cpuset.cpus") == "1"
    node.kernel.run(node.group(), PID)
    node.run()
    yield node
    node.kill()


def test_exec_fails_if_state_cannot_be_saved(node):
    assert node.state.pods["db"].phase is PodPhase.RUNNING
    node.apply("web")
    node.disk.fault = "full"
    with pytest.raises(StateWriteError):
        node.call(PREPARE, pod="web", container="app")
    assert not node.group("web").exists()


def test_exec_cgroup_is_kept_until_command_finishes(node):
    node.kernel.end(PID)
    node.call("look")
    assert node.group().exists()
    node.call(FINISHED, uid="db", container="app", exit_code=0, signal=None)
    assert not node.group().exists()


@pytest.mark.parametrize("parent", ["pinfold", "kubepods"])
def test_deleted_pod_keeps_its_cpus_until_its_last_task_exits(node, parent):
    if parent == "kubepods":
        group = pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "db") / ("c" * 64)
        node.enforcement.hierarchy.create(group)
        node.kernel.run(group, PID)
    node.delete("db")
    node.run()
    assert node.granted() == {"db": "1"}
    node.kernel.end(PID)
    node.run()
    assert node.granted() == {}
    assert not node.group().parent.exists()


@pytest.mark.parametrize(("running", "cpus"), [(True, "6"), (False, "1")])
def test_cpuset_is_recovered_only_from_cgroups_with_running_tasks(node, running, cpus):
    for group in (node.group().parent, node.group()):
        node.kernel.write(group / "cpuset.cpus", "6")
    if not running:
        node.kernel.end(PID)
    for path in node.directory.glob(f"{NAME}*"):
        path.unlink()
    node.restart()
    assert node.granted() == {"db": cpus}


def test_memory_scale_down_waits_for_usage_to_drop(node):
    usage = [group / "memory.current" for group in (node.group(), node.group().parent)]
    for path in usage:
        path.write_text(str(3 * GIB))
    node.apply("db", gib=1)
    node.apply("web", gib=9)
    assert (node.read("memory.max"), list(node.state.pods)) == (str(4 * GIB), ["db"])
    assert node.state.pods["db"].resize.error
    for path in usage:
        path.write_text("0")
    node.call("look")
    node.run()
    assert (node.read("memory.max"), list(node.state.pods)) == (str(GIB), ["db", "web"])
    assert node.state.pods["db"].resize.state is ResizeState.NONE


def test_reload_applies_pod_quota_setting(node):
    assert node.read("../cpu.max") == "max 100000"
    node.sighup(enforcement={"podQuota": "strict"})
    assert node.read("../cpu.max") == "100000 100000"


def test_parent_cgroup_weight_matches_allocatable_cpus(node):
    weight = node.kernel.root / "pinfold/cpu.weight"
    assert node.kernel.read(weight) == "274"  # 7 CPUs
    node.hotplug(7)
    assert node.kernel.read(weight) == "235"
    node.sighup(reservedSystemCPUs="0,2")
    assert node.kernel.read(weight) == "196"
    node.sighup(reservedSystemCPUs="0,2-6")
    assert node.kernel.read(weight) == "100"  # the kubelet's 39 would be below the default


def test_failure_to_write_parent_cpu_weight_is_reported_until_fixed(node):
    weight = node.kernel.root / "pinfold/cpu.weight"
    node.kernel.write(weight, "1")
    node.kernel.fail["cpu.weight"] = errno.EACCES
    for expected in (("1", 1), ("274", 0)):
        node.call("look")
        assert (node.kernel.read(weight), len(node.enforcement.problems())) == expected
        assert node.views.read()[1].ready


def test_agent_is_not_ready_while_parent_cpuset_is_restricted(node):
    node.kernel.end(PID)
    node.delete("db")
    parent = node.kernel.root / "pinfold"
    node.kernel.write(parent / "cpuset.cpus", "0-5")
    node.call("look")
    assert "limits its containers to CPUs 0-5" in node.health.readiness_results()["enforcement"].reason
    node.hotplug(7)
    assert (node.kernel.read(parent / "cpuset.cpus.effective"), node.health.problems()) == ("0-7", ())


def test_agent_is_not_ready_until_failed_cgroup_write_succeeds(node):
    node.kernel.write(node.group() / "cpu.weight", "1")
    node.kernel.fail["cpu.weight"] = errno.EIO
    for expected in ((1, False), (0, True)):
        node.call("look")
        _, view = node.views.read()
        assert (view.mispinned, view.ready) == expected


def test_release_command_reports_unwritable_cgroups(node, monkeypatch):
    def fail(path, text):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(node.kernel, "write", fail)
    assert str(ContainerCgroup("db", "app")) in node.call("release", apply=True)["failed"]


def test_cpuset_is_corrected_after_stale_write_completes(node, monkeypatch):
    monkeypatch.setattr("pinfold.startup.backends.BoundedCalls", partial(BoundedCalls, 0.05))
    node.restart()
    write, unblocked, written = node.kernel.write, threading.Event(), threading.Event()

    def slow_write(path, text):
        is_slow = Path(path) == node.group() / "cpuset.cpus" and not written.is_set()
        if is_slow:
            unblocked.wait(60)
        write(path, text)
        if is_slow:
            written.set()

    monkeypatch.setattr(node.kernel, "write", slow_write)
    node.call("release", apply=True)
    node.call("pause", on=False)
    unblocked.set()
    wait_until(written.is_set)
    wait_until(lambda: node.run() or node.kernel.read(node.group() / "cpuset.cpus") == "1")
