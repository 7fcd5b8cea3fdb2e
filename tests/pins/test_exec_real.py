"""Tests of `pinfold exec` with real commands, real cgroups and a real control socket."""

import contextlib
import gc
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any

import pytest

from pinfold.daemon.control.client import FINISHED, PREPARE, ExecFinished, ExecGrant
from pinfold.daemon.control.server import ControlServer
from pinfold.enforcement.processes import Process, TaskError, read_cpu_affinity
from pinfold.errors import AgentError, BadInputError
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.pins.exec_cgroups import ExecCgroups
from tests.enforcement.cgroups.cgroup_parent import need_cpus, real_parent
from tests.harness.waiting import wait_until

pytestmark = pytest.mark.real
DB = ContainerCgroup("uid-1", "db")
SECONDS = 30.0

# the tests may have inherited ignored signals, for example from nohup or a background shell job
UNIGNORED = ("env", "--default-signal")


@dataclass
class Node:
    """A node with one pod `web`, whose container `db` has one CPU, and `setup` is an init container."""

    socket: Path
    groups: ExecCgroups
    cpus: CPUSet
    server: ControlServer | None = None
    finished: list[ExecFinished] = field(default_factory=list)

    def handle(self, method: str, params: Mapping[str, Any], caller) -> Mapping[str, Any]:
        match method:
            case "exec-prepare":
                if params["pod"] != "web":
                    raise BadInputError(f"no pod {params['pod']}", hint="see pinfold status")
                key = ContainerCgroup(DB.pod, params["container"])
                directories = self.groups.create_container_cgroup(key, Settings(), Settings(cpus=self.cpus))
                return ExecGrant(
                    key.pod, key.container, directories, str(self.cpus), "0", True, key.container == "setup"
                ).encode()
            case "exec-finished":
                self.finished.append(ExecFinished.decode(params))
                return {}
        raise AssertionError(method)

    def start(self) -> None:
        self.server = ControlServer(self.socket, self.handle)
        self.server.start()

    def stop(self) -> None:
        if self.server is not None:
            self.server.stop()
            self.server = None

    def argv(self, *command: str, container: str = "db", options: tuple[str, ...] = ()) -> list[str]:
        return [
            sys.executable,
            "-m",
            "pinfold",
            "exec",
            "--socket",
            str(self.socket),
            *options,
            "web",
            container,
            "--",
            *command,
        ]

    def run(
        self, *command: str, container: str = "db", options: tuple[str, ...] = ()
    ) -> subprocess.CompletedProcess[str]:
        argv = self.argv(*command, container=container, options=options)
        return subprocess.run(
            argv, capture_output=True, text=True, timeout=SECONDS, check=False, stdin=subprocess.DEVNULL
        )

    @contextlib.contextmanager
    def running(self, *command: str, container: str = "db") -> Iterator[subprocess.Popen[str]]:
        """Run `pinfold exec`, and yield its process once the command has printed its first line."""
        argv = [*UNIGNORED, *self.argv(*command, container=container)]
        process = subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, stdin=subprocess.DEVNULL)
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "up\n"
            yield process
        finally:
            process.kill()
            process.wait()
            for pid in self.groups.list_pids(ContainerCgroup(DB.pod, container)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with real_parent(frozenset({"cpuset", "cpu"})) as (hierarchy, parent):
        cpus = need_cpus(2, hierarchy)
        groups = ExecCgroups(hierarchy, parent)
        groups.ensure_parent_cgroup()
        found = Node(tmp_path / "control.sock", groups, CPUSet.of(list(cpus)[-1:]))
        found.start()
        try:
            yield found
        finally:
            found.stop()


def has_exited(process: Process) -> bool:
    try:
        process.ensure_running()
    except TaskError:
        return True
    return False


def test_removed_cgroups_are_dropped_from_the_cache(node: Node) -> None:
    for number in range(5):
        node.groups.create_container_cgroup(
            ContainerCgroup(f"gone-{number}", "db"), Settings(), Settings(cpus=node.cpus)
        )
    kept = node.groups.find()
    assert ContainerCgroup("gone-4", "db") in kept
    assert node.groups.find() == kept
    for key in sorted(kept, key=lambda key: isinstance(key, PodCgroup)):  # a pod's own group last
        assert isinstance(key, ContainerCgroup | PodCgroup)
        assert node.groups.remove(key)
        assert node.groups.list_running_containers(key.pod) == ()
    del kept, key
    assert node.groups.find() == {}
    gc.collect()
    assert [str(each) for each in gc.get_objects() if isinstance(each, PurePosixPath) and "gone-" in str(each)] == []


def test_command_runs_only_on_the_container_cpus(node: Node) -> None:
    ran = node.run("grep", "Cpus_allowed_list", "/proc/self/status", options=("-v",))
    assert ran.stdout.split() == ["Cpus_allowed_list:", str(node.cpus)]
    assert ran.returncode == 0
    assert ran.stderr == f"pinfold: web db: exclusive CPUs {node.cpus}, memory 0\n"
    assert node.finished == [ExecFinished("uid-1", "db", 0)]
    assert not node.groups.has_processes(DB)


def test_caller_affinity_does_not_restrict_the_allocation(node: Node) -> None:
    elsewhere = min(os.sched_getaffinity(0) - set(node.cpus))
    argv = ["taskset", "-c", str(elsewhere), *node.argv("grep", "Cpus_allowed_list", "/proc/self/status")]
    ran = subprocess.run(argv, capture_output=True, text=True, timeout=SECONDS, check=True)
    assert ran.stdout.split()[-1] == str(node.cpus)


def test_command_inherits_stdio_arguments_and_environment(node: Node) -> None:
    argv = node.argv("sh", "-c", 'cat; echo "$1 $NAME"; echo problem >&2', "sh", "--option=a b")
    env = {**os.environ, "NAME": "from outside"}
    ran = subprocess.run(argv, input="in\n", capture_output=True, text=True, timeout=SECONDS, check=False, env=env)
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "in\n--option=a b from outside\n", "problem\n")


def test_double_dash_before_command_is_optional(node: Node) -> None:
    argv = [part for part in node.argv("sh", "-c", "exit 4") if part != "--"]
    assert subprocess.run(argv, timeout=SECONDS, check=False).returncode == 4
    empty = node.run()
    assert (empty.returncode, "no command given" in empty.stderr) == (2, True)


def test_exit_code_of_the_command_is_propagated(node: Node) -> None:
    assert node.run("sh", "-c", "exit 37").returncode == 37
    assert node.finished == [ExecFinished("uid-1", "db", 37)]


def test_exit_status_reflects_the_killing_signal(node: Node) -> None:
    assert node.run("sh", "-c", "kill -KILL $$").returncode == -signal.SIGKILL
    assert node.run("sh", "-c", "kill -SEGV $$").returncode == -signal.SIGSEGV
    assert [finished.signal for finished in node.finished] == [signal.SIGKILL, signal.SIGSEGV]


def test_signals_reach_the_command(node: Node) -> None:
    script = "trap 'echo hup' HUP; trap 'echo term; exit 5' TERM; echo up; while :; do sleep 0.01; done"
    with node.running("sh", "-c", script) as client:
        assert client.stdout is not None
        client.send_signal(signal.SIGHUP)
        assert client.stdout.readline() == "hup\n"
        client.send_signal(signal.SIGTERM)
        assert client.stdout.readline() == "term\n"
        assert client.wait(SECONDS) == 5


def test_command_does_not_inherit_python_signal_settings(node: Node) -> None:
    ran = node.run("grep", "-E", "^Sig(Blk|Ign)", "/proc/self/status")
    blocked, ignored = (int(line.split()[1], 16) for line in ran.stdout.splitlines())
    assert blocked == 0
    assert not ignored & (1 << signal.SIGPIPE - 1)


def test_missing_command_has_a_distinct_exit_status(node: Node, tmp_path: Path) -> None:
    absent = node.run("no-such-command-here")
    assert (absent.returncode, "no-such-command-here: No such file" in absent.stderr) == (127, True)
    (tmp_path / "plain").write_text("x")
    assert node.run(str(tmp_path / "plain")).returncode == 126
    assert node.finished == []
    assert not node.groups.has_processes(DB)


def test_agent_rejection_is_printed_with_its_hint(node: Node) -> None:
    argv = [part if part != "web" else "nobody" for part in node.argv("true")]
    ran = subprocess.run(argv, capture_output=True, text=True, timeout=SECONDS, check=False)
    assert (ran.returncode, ran.stderr) == (2, "pinfold: error: no pod nobody\n         hint:  see pinfold status\n")


def test_command_does_not_run_if_cgroup_is_removed_during_startup(node: Node) -> None:
    real = node.groups.create_container_cgroup

    def prepare_and_remove(
        key: ContainerCgroup, pod: Settings, container: Settings, process: Process | None = None
    ) -> tuple[Path, ...]:
        directories = real(key, pod, container, process)
        node.groups.remove(key)
        return directories

    node.groups.create_container_cgroup = prepare_and_remove  # type: ignore[method-assign]
    ran = node.run("echo", "ran")
    assert (ran.returncode, ran.stdout) == (3, "")
    assert "the cgroup no longer exists" in ran.stderr


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_signal_during_cgroup_creation_terminates_the_waiting_process(node: Node, number: signal.Signals) -> None:
    real, asked, going_on = node.groups.create_container_cgroup, threading.Event(), threading.Event()
    created = threading.Event()
    waiting: list[Process] = []

    def slow(
        key: ContainerCgroup, pod: Settings, container: Settings, process: Process | None = None
    ) -> tuple[Path, ...]:
        asked.set()
        going_on.wait(SECONDS)
        try:
            return real(key, pod, container, process)
        finally:
            created.set()

    node.groups.create_container_cgroup = slow  # type: ignore[method-assign]
    client = subprocess.Popen(
        [*UNIGNORED, *node.argv("sleep", "600")], stderr=subprocess.DEVNULL, stdin=subprocess.DEVNULL
    )
    try:
        assert asked.wait(SECONDS)
        children = Path(f"/proc/{client.pid}/task/{client.pid}/children").read_text().split()
        waiting += [Process.from_pid(int(pid)) for pid in children]
        assert len(waiting) == 1
        client.send_signal(number)
        assert client.wait(SECONDS) != 0
        wait_until(lambda: has_exited(waiting[0]))
    finally:
        going_on.set()
        client.kill()
        client.wait()
    assert created.wait(SECONDS)  # stopping the server does not wait for a request in progress
    assert not node.groups.has_processes(DB)


def test_command_does_not_run_if_agent_is_down(node: Node) -> None:
    node.stop()
    ran = node.run("echo", "ran")
    assert (ran.returncode, ran.stdout) == (3, "")
    assert "no agent is listening" in ran.stderr


def test_the_command_outlives_the_agent(node: Node) -> None:
    with node.running("sh", "-c", "echo up; exec sleep 600") as client:
        pids = node.groups.list_pids(DB)
        node.stop()
        node.start()
        assert node.groups.list_pids(DB) == pids
        assert {read_cpu_affinity(pid) for pid in pids} == {node.cpus}
        assert client.poll() is None


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGKILL])
def test_killing_the_client_terminates_the_command_and_descendants(node: Node, number: signal.Signals) -> None:
    with node.running("sh", "-c", "echo up; exec sleep 600") as other:
        bystanders = node.groups.list_pids(DB)
        with node.running("sh", "-c", "(setsid sleep 600 &); sleep 600 & echo up; wait") as client:
            client.send_signal(number)
            assert client.wait(SECONDS) == -number
            wait_until(lambda: node.groups.list_pids(DB) == bystanders)
            assert other.poll() is None


def test_sigkill_to_the_process_group_also_kills_detached_descendants(node: Node) -> None:
    argv = node.argv("sh", "-c", "setsid sh -c 'echo up; exec sleep 600'; true")
    with subprocess.Popen(argv, stdout=subprocess.PIPE, start_new_session=True) as client:
        assert client.stdout is not None
        assert client.stdout.readline() == b"up\n"
        os.killpg(client.pid, signal.SIGKILL)
    wait_until(lambda: not node.groups.has_processes(DB))


def test_background_process_survives_normal_exit_of_the_command(node: Node) -> None:
    with node.running("sh", "-c", "sleep 600 & echo up") as client:
        assert client.wait(SECONDS) == 0
        assert len(node.groups.list_pids(DB)) == 1


def test_warns_when_command_is_a_container_engine_client(node: Node, tmp_path: Path) -> None:
    (tmp_path / "podman").symlink_to("/bin/sh")
    ran = node.run(str(tmp_path / "podman"), "-c", "exit 7", "run")
    assert ran.returncode == 7
    assert "warning: only the podman client is pinned" in ran.stderr


def test_restarted_agent_is_notified_of_init_container_exit(node: Node) -> None:
    with node.running("sh", "-c", "echo up; sleep 0.2", container="setup") as client:
        node.stop()
        wait_until(lambda: not node.groups.has_processes(ContainerCgroup(DB.pod, "setup")))
        node.start()
        assert client.wait(SECONDS) == 0
        assert node.finished == [ExecFinished("uid-1", "setup", 0)]


def test_agent_and_client_use_the_same_method_names() -> None:
    assert (PREPARE, FINISHED) == ("exec-prepare", "exec-finished")
    assert issubclass(BadInputError, AgentError)


def test_exit_status_is_propagated_with_closed_standard_streams(node: Node) -> None:
    for closed in ("<&-", ">&-", "2>&-", "<&- >&- 2>&-"):
        argv = ["sh", "-c", f'exec "$@" {closed}', "sh", *node.argv("sh", "-c", "exit 3")]
        assert subprocess.run(argv, timeout=SECONDS, check=False).returncode == 3, closed


def test_parent_cgroup_cpu_weight_matches_allocatable_cpus() -> None:
    with real_parent(frozenset({"cpuset", "cpu"})) as (hierarchy, parent):
        ExecCgroups(hierarchy, parent).set_parent_cpu_weight(6000)
        seen = hierarchy.observe(parent)
    assert (seen.shares, seen.weight) == ((6144, None) if hierarchy.version == 1 else (None, 235))
