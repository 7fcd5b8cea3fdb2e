"""Memory decreases on cgroup v1 that a fake kubelet refuses, with a real agent, real programs and the host's cgroups."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from pinfold.isolation.watch import WRITES, ChangeWatch
from pinfold.model.cgroup_names import Driver
from pinfold.model.pod import QOSClass
from tests.daemon.enforce.kubelet_node import KubeletNode, beside  # noqa: F401
from tests.harness.cgroup_paths import pod_cgroup
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.cache import REPOSITORY

pytestmark = pytest.mark.real

MIB = 1 << 20
FIRST_MIB, FILE_MIB, NEW_MIB = 320, 240, 128
ALLOCATE = f"{sys.executable} -IS -c 'b\"x\" * ({NEW_MIB + 64} << 20)'"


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
        error = {
            "type": "PodResizeInProgress",
            "status": "True",
            "reason": "Error",
            "message": "cannot decrease memory limits",
        }
        conditions = [error] if allocated != actual else []
        return listed | {
            "spec": {"containers": [container | {"resources": {"requests": allocated, "limits": allocated}}]},
            "status": {"qosClass": "Guaranteed", "containerStatuses": [status], "conditions": conditions},
        }

    def apply(self, mib: int) -> None:
        for group in (self.pod, self.container):
            (group / "memory.limit_in_bytes").write_text(str(mib * MIB))
        self.report(mib, mib)

    def leave_hold_of_0_10_0(self) -> None:
        """Kill the agent, and restore the file and the settings that release 0.10.0 has left at such a kill."""
        self.node.agent.kill()
        text = (REPOSITORY / "fixtures/stored-0.10.0/holds-v1/memory_holds").read_text()
        for hold in json.loads(text)["pods"]["uid-db"]["holds"]:
            group = self.container if hold["container"] else self.pod
            text = text.replace(hold["directory"], str(group.relative_to("/sys/fs/cgroup")))
            (group / "memory.oom_control").write_text("1")
            (group / "memory.limit_in_bytes").write_text(str(hold["heldBytes"]))
        (self.node.agent.state / "memory_holds").write_text(text)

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


@pytest.fixture
def db(beside: KubeletNode, tmp_path: Path) -> Iterator[Database]:  # noqa: F811
    if beside.kubelet.hierarchy.version != 1:
        pytest.skip("tests/node_vm covers cgroup v2")
    with ExitStack() as stack:
        yield Database(beside, tmp_path, stack)


def test_agent_changes_nothing_and_says_that_it_cannot_help(db: Database) -> None:
    """The usage would not show a reclaim: the reader refills its cache, and the kernel may drop clean pages at any time."""
    with closing(ChangeWatch()) as watch:
        assert watch.watch({str(db.pod): WRITES, str(db.container): WRITES}) == {WRITES}
        db.report(NEW_MIB, FIRST_MIB)
        db.node.agent.until_logged("only cgroup v2 on Linux 5.19 or later can reclaim cache")
        db.node.agent.control.call("look", {})
        assert not watch.wait(0, is_ignored=lambda name: False), "the agent has written to a memory cgroup"
    assert db.node.agent.log().count("cannot complete the memory decrease") == 1
    db.wait_for_limits(FIRST_MIB)


def test_program_that_waits_at_a_hold_of_0_10_0_continues_when_the_agent_starts(db: Database) -> None:
    db.reader.send_signal(signal.SIGSTOP)  # its system calls would fail at the hold
    db.leave_hold_of_0_10_0()
    (db.pod / "restarted").mkdir()  # inherits the pod's disabled OOM killer
    program = db.start(ALLOCATE)
    wait_until(lambda: "under_oom 1" in (db.container / "memory.oom_control").read_text())
    db.node.agent.start()
    assert program.wait() == 0
    db.wait_for_limits(FIRST_MIB)
    assert not (db.node.agent.state / "memory_holds").exists()


def test_limit_that_the_kubelet_has_written_after_a_hold_of_0_10_0_stays(db: Database) -> None:
    db.leave_hold_of_0_10_0()
    db.apply(NEW_MIB)
    db.node.agent.start()
    db.wait_for_limits(NEW_MIB)
