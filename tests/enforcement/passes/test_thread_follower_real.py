"""Programs with LLVM's OpenMP and with io_uring (tests/programs), in real cgroups beside a real agent and a fake kubelet.

CPU 0 is reserved. The agent is down or frozen while a request starts its threads, so each test first sees the wrong CPUs.
"""

import os
import signal
import socket
import subprocess
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.daemon.enforce.kubelet_node import beside  # noqa: F401
from tests.harness.agents import affinity, pod_text
from tests.harness.enforcing_agent import agent  # noqa: F401
from tests.harness.waiting import wait_for_value, wait_until
from tests.support.kube.servers import pod

pytestmark = pytest.mark.real

SOURCES = Path(__file__).resolve().parents[2] / "programs"
BUILD = f"""
gcc -O2 -fopenmp -c {SOURCES}/openmp_server.c && gcc -o openmp_server openmp_server.o -l:libomp.so.5
gcc -O2 -o ring_server {SOURCES}/ring_server.c -l:liburing.a
"""
AGENTS = pytest.mark.parametrize("restarts", [False, True], ids=["same agent", "restarted agent"])


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    directory = tmp_path_factory.mktemp("programs")
    done = subprocess.run(["sh", "-ec", BUILD], cwd=directory, capture_output=True, text=True, check=False)
    if done.returncode or not (directory / "openmp_server").exists():
        pytest.skip(f"needs gcc, libomp5-14 and liburing-dev; run `make packages`: {done.stderr}")
    return directory


class Server:
    """A program in the container of the pod `db`."""

    def __init__(self, node, programs, stack):
        self.node, self._programs, self._stack = node, programs, stack

    def start(self, cpu, program, *options):
        self._idle = self.node.kubelet.run("db", cpu)
        self.node.agent.until(lambda status: status["enforcement"]["applied"] == 1)
        hierarchy = self.node.kubelet.hierarchy
        groups = Path(hierarchy.directory("cpuset", Path(self.node.kubelet.root[1:]))).rglob("cgroup.procs")
        (procs,) = (path for path in groups if str(self._idle) in path.read_text().split())
        command = ["sh", "-c", f'echo $$ > {procs} && exec "$@"', "sh", self._programs / program, "0", *options]
        self.process = self._stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        self._stack.callback(self.process.kill)
        self._port = int(self.process.stdout.readline())

    @property
    def cpuset(self):
        return affinity(self._idle)

    def resize(self, cpu):
        before, pods = self.cpuset, self.node.kubelet.pods
        pods["db"] = pod("db", 9, cpu, status=pods["db"]["status"])
        wait_until(lambda: self.cpuset != before, self.node.agent.log)

    def add_neighbor(self):
        self.node.until_affinity(self.node.kubelet.run("other", "1"), {1})
        wait_until(lambda: 1 not in self.cpuset)

    def begin_endless_request(self):
        self._stack.enter_context(socket.create_connection(("127.0.0.1", self._port))).sendall(b"600000\n")

    def list_affinities(self):
        found = set()
        for thread in Path(f"/proc/{self.process.pid}/task").iterdir():
            with suppress(ProcessLookupError):
                found.add(frozenset(os.sched_getaffinity(int(thread.name))))
        return found

    @contextmanager
    def without_agent(self, restarts):
        daemon = self.node.agent
        daemon.control.call("look", {})  # the last change is complete
        if restarts:
            daemon.kill()
            yield
            daemon.start()
        else:
            daemon.process.send_signal(signal.SIGSTOP)
            yield
            daemon.process.send_signal(signal.SIGCONT)

    def wait_until_all_threads_have_the_cpuset(self):
        wait_for_value(self.list_affinities, {frozenset(self.cpuset)})
        assert self.node.agent.status()["enforcement"]["not applied"] == 0


@pytest.fixture
def db(beside, programs):  # noqa: F811
    with ExitStack() as stack:
        yield Server(beside, programs, stack)


@AGENTS
@pytest.mark.parametrize("program", ["openmp_server", "ring_server"])
def test_threads_that_start_after_an_increase_get_the_new_cpus(db, program, restarts):
    db.start("1", program)
    db.resize("1900m")
    with db.without_agent(restarts):
        db.begin_endless_request()
        wait_until(lambda: frozenset({1}) in db.list_affinities())
    db.wait_until_all_threads_have_the_cpuset()


@AGENTS
@pytest.mark.parametrize("cpu", ["", "900m"], ids=["BestEffort", "Guaranteed"])
def test_ring_workers_of_a_shared_pod_leave_the_cpu_of_a_later_neighbor(db, cpu, restarts):
    db.start(cpu, "ring_server")
    db.add_neighbor()
    with db.without_agent(restarts):
        db.begin_endless_request()
        wait_until(lambda: any(1 in each for each in db.list_affinities()))
    db.wait_until_all_threads_have_the_cpuset()


def test_polling_thread_of_a_ring_stays_on_the_exclusive_cpu(db):
    db.start("1", "ring_server", "sqpoll")
    db.wait_until_all_threads_have_the_cpuset()
    assert db.cpuset == {1}


def test_thread_that_is_bound_to_a_new_cpu_stays_while_the_others_follow(db):
    db.start("1", "openmp_server")
    db.resize("1900m")
    with db.without_agent(restarts=False):
        db.begin_endless_request()
        wait_until(lambda: frozenset({1}) in db.list_affinities())
        os.sched_setaffinity(db.process.pid, {0})
    wait_for_value(db.list_affinities, {frozenset({0}), frozenset(db.cpuset)})


def test_command_of_a_manifest_pod_that_requests_its_first_pool_gets_the_present_one(agent):  # noqa: F811
    for name, cpu in (("db", "1"), ("web", "")):
        agent.manifest(name, pod_text(name, cpu))
        agent.until_pod(name)
    client, pid = agent.run_in("web", "exec sleep 600")
    with client:
        try:
            first = affinity(pid)
            agent.remove("db")
            present = wait_until(lambda: 1 in affinity(pid) and affinity(pid))
            agent.control.call("look", {})
            os.sched_setaffinity(pid, first)
            wait_for_value(lambda: affinity(pid), present)
        finally:
            os.kill(pid, signal.SIGKILL)
