"""Memory decreases that a fake kubelet refuses, with a real agent, real programs and the host's memory cgroups."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from pinfold.model.cgroup_names import Driver
from pinfold.model.pod import QOSClass
from tests.daemon.enforce.kubelet_node import KubeletNode, beside  # noqa: F401
from tests.harness.cgroup_paths import pod_cgroup
from tests.harness.waiting import wait_for_value, wait_until

pytestmark = pytest.mark.real

MIB = 1 << 20
FIRST_MIB, FILE_MIB, NEW_MIB = 320, 240, 128
ALLOCATE = f"{sys.executable} -IS -c 'b\"x\" * ({NEW_MIB + 64} << 20)'"
KEEP_MOST = f'import signal; kept = b"x" * ({NEW_MIB * 2 // 3} << 20); signal.pause()'
LOCK_FILE = """
import ctypes, mmap, signal
with open("file", "rb") as file:
    pages = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
assert ctypes.CDLL(None).mlockall(1) == 0
print(flush=True)
signal.pause()
"""


class Database:
    """A Guaranteed pod without exclusive CPUs, whose container reads a file without a pause."""

    def __init__(self, node: KubeletNode, folder: Path, stack: ExitStack) -> None:
        self.node = node
        self._folder = folder
        self._stack = stack
        node.kubelet.run("db", "500m")
        group = pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "uid-db", node.kubelet.root)
        self.pod = Path(node.kubelet.hierarchy.directory("memory", group))
        (self.container,) = (path for path in self.pod.iterdir() if path.is_dir())
        self._directories = node.kubelet.hierarchy.directories(group / self.container.name)
        self.apply(FIRST_MIB)
        fill = f"dd if=/dev/zero of=file bs=1M count={FILE_MIB} conv=fsync status=none && echo"
        self.reader = self.start(f"{fill} && while cat file > /dev/null; do sleep 0.05; done")
        assert self.reader.stdout.readline()

    def start(self, script: str) -> subprocess.Popen[bytes]:
        joins = [f"echo $$ > {directory}/cgroup.procs" for directory in self._directories]
        command = ["sh", "-c", " && ".join([*joins, script])]
        process = self._stack.enter_context(subprocess.Popen(command, cwd=self._folder, stdout=subprocess.PIPE))
        self._stack.callback(process.kill)
        return process

    def report(self, allocated_mib: int, actual_mib: int) -> None:
        self.node.kubelet.pods["db"] = self.describe(allocated_mib, actual_mib)

    def describe(self, allocated_mib: int, actual_mib: int) -> dict[str, Any]:
        allocated, actual = ({"cpu": "500m", "memory": f"{mib}Mi"} for mib in (allocated_mib, actual_mib))
        listed = self.node.kubelet.pods["db"]
        (status,), (container,) = listed["status"]["containerStatuses"], listed["spec"]["containers"]
        status = status | {"allocatedResources": allocated, "resources": {"requests": actual, "limits": actual}}
        error = {"type": "PodResizeInProgress", "status": "True", "reason": "Error", "message": "cannot decrease"}
        conditions = [error] if allocated != actual else []
        return listed | {
            "spec": {"containers": [container | {"resources": {"requests": allocated, "limits": allocated}}]},
            "status": {"qosClass": "Guaranteed", "containerStatuses": [status], "conditions": conditions},
        }

    def apply(self, mib: int) -> None:
        for group in (self.pod, self.container):
            (group / "memory.limit_in_bytes").write_text(str(mib * MIB))
        self.report(mib, mib)

    def hold(self) -> None:
        self.report(NEW_MIB, FIRST_MIB)
        wait_until(lambda: max(self.read("limit_in_bytes")) < NEW_MIB * MIB, self.node.agent.log)

    def read(self, name: str) -> list[int]:
        return [int((group / f"memory.{name}").read_text()) for group in (self.pod, self.container)]

    def count_oom_kills(self) -> int:
        return int((self.container / "memory.oom_control").read_text().split()[-1])

    def wait_for_limits(self, mib: int) -> None:
        """Wait until both cgroups have this limit, and all their OOM killers."""

        def read_settings():
            disabled = {path.read_text().split()[1] for path in self.pod.rglob("memory.oom_control")}
            return self.read("limit_in_bytes"), disabled

        wait_for_value(read_settings, ([mib * MIB] * 2, {"0"}))
        assert (self.reader.poll(), self.count_oom_kills()) == (None, 0)


class PodLevelDatabase(Database):
    """Only the pod has a size. Its status is that of Kubernetes 1.35, which can resize such a pod."""

    def describe(self, allocated_mib: int, actual_mib: int) -> dict[str, Any]:
        listed = super().describe(allocated_mib, actual_mib)
        (status,), (container,) = listed["status"]["containerStatuses"], listed["spec"]["containers"]
        sizes = {key: status[key] for key in ("allocatedResources", "resources")}
        inherited = {"allocatedResources": {}, "resources": {"limits": status["resources"]["limits"]}}
        return listed | {
            "spec": {"resources": container["resources"], "containers": [container | {"resources": {}}]},
            "status": listed["status"] | sizes | {"containerStatuses": [status | inherited]},
        }


@pytest.fixture
def db(request: pytest.FixtureRequest, beside: KubeletNode, tmp_path: Path) -> Iterator[Database]:  # noqa: F811
    if beside.kubelet.hierarchy.version != 1:
        pytest.skip("tests/node_vm covers cgroup v2")
    with ExitStack() as stack:
        yield getattr(request, "param", Database)(beside, tmp_path, stack)


@pytest.mark.parametrize("db", [Database, PodLevelDatabase], indirect=True)
def test_usage_of_a_reader_stays_below_the_new_limit_until_the_kubelet_has_written_it(db: Database) -> None:
    db.hold()
    assert db.start("cat file > /dev/null").wait() == 0
    assert max(db.read("max_usage_in_bytes")) > FILE_MIB * MIB
    assert max(db.read("usage_in_bytes")) < NEW_MIB * MIB
    db.apply(NEW_MIB)
    db.wait_for_limits(NEW_MIB)


def test_hold_is_lifted_before_a_growing_program_reaches_it(db: Database) -> None:
    db.hold()
    db.start(f"exec {sys.executable} -IS -c '{KEEP_MOST}'")
    db.node.agent.until_logged("the program has allocated more memory")
    db.report(FIRST_MIB, FIRST_MIB)
    db.wait_for_limits(FIRST_MIB)


def test_program_that_allocates_more_than_the_new_limit_during_a_hold_survives(db: Database) -> None:
    db.hold()
    db.reader.send_signal(signal.SIGSTOP)  # its system calls fail if the allocation is faster than the agent
    assert db.start(ALLOCATE).wait() == 0
    db.report(FIRST_MIB, FIRST_MIB)
    db.wait_for_limits(FIRST_MIB)


def test_locked_cache_is_not_held(db: Database) -> None:
    locker = db.start(f"exec {sys.executable} -IS -c '{LOCK_FILE}'")
    assert locker.stdout.readline()
    db.report(NEW_MIB, FIRST_MIB)
    db.node.agent.until_logged("resize-error")
    db.node.agent.control.call("look", {})
    assert db.read("limit_in_bytes") == [FIRST_MIB * MIB] * 2
    assert "holding memory" not in db.node.agent.log()
    locker.kill()
    db.hold()


def test_program_survives_a_kill_of_the_agent_and_the_next_agent_lifts_the_hold(db: Database) -> None:
    db.hold()
    db.node.agent.kill()
    db.reader.send_signal(signal.SIGSTOP)  # its system calls would fail at the hold
    (db.pod / "restarted").mkdir()  # inherits the pod's disabled OOM killer
    program = db.start(ALLOCATE)
    wait_until(lambda: "under_oom 1" in (db.container / "memory.oom_control").read_text())
    db.report(FIRST_MIB, FIRST_MIB)
    db.node.agent.start()
    assert program.wait() == 0
    db.wait_for_limits(FIRST_MIB)


@pytest.mark.parametrize("end", ["stop", "release"])
def test_nothing_is_held_once_a_stop_or_a_release_has_returned(db: Database, end: str) -> None:
    db.hold()
    if end == "stop":
        db.node.agent.stop()
    else:
        db.node.agent.control.call("release", {"apply": True})
    assert db.read("limit_in_bytes") == [FIRST_MIB * MIB] * 2
    assert not (db.node.agent.state / "memory_holds").exists()
    db.wait_for_limits(FIRST_MIB)


def test_increase_of_the_kubelet_that_a_step_of_the_hold_has_replaced_is_written_again(db: Database) -> None:
    db.hold()
    db.report(500, 500)
    db.wait_for_limits(500)


def test_oom_killer_that_was_disabled_before_the_hold_stays_disabled(db: Database) -> None:
    (nested := db.container / "nested").mkdir()
    (nested / "memory.oom_control").write_text("1")
    db.hold()
    db.node.agent.stop()
    disabled = [path.parent for path in db.pod.rglob("memory.oom_control") if path.read_text().split()[1] == "1"]
    assert disabled == [nested]
