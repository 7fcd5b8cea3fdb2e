"""`WorkloadStopper` with real processes, in a simulated cgroup v2 tree and under a simulated systemd."""

import errno
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path, PurePosixPath

import psutil
import pytest

from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.enforcement.cgroups.pin_slices import WorkloadSlices
from pinfold.enforcement.cgroups.systemd.client import SystemdBus
from pinfold.model.pod import Pod
from pinfold.parts.teams.rules.unit_graph import StopPlan
from pinfold.parts.teams.stopping import WorkloadStopper
from pinfold.pins.exec_cgroups import ExecCgroups
from pinfold.policies.pods.host_workloads import UNIT_ANNOTATION
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.enforcement.cgroups.scripted_manager import RefusalError, ScriptedManager, describe_unit
from tests.harness.waiting import wait_until

TERM, KILL, NOTHING = {signal.SIGTERM}, {signal.SIGKILL}, set()
EXITED = 1 << 23  # above every pid_max
JOB, NEIGHBOR = Pod("job", "job"), Pod("neighbor", "neighbor")
SERVICE = Pod("pin.db", "db", annotations={UNIT_ANNOTATION: "db.service"})
TEMPLATE = Pod("pin.echo", "echo", annotations={UNIT_ANNOTATION: "echo@.service"})
CONTAINERS = Pod("pin.shop", "shop")
# A line of descendants, which end with their standard input. They block SIGTERM, so it shows as pending once it is sent.
FAMILY = """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
for remaining in reversed(range(int(sys.argv[1]))):
    print(os.getpid(), flush=True)
    if not remaining or os.fork():
        break
sys.stdin.read()
"""


def received_signals(pid):
    """Return the signals that were sent to a process of FAMILY. The kernel records them before `kill` returns."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return KILL
    if re.search(r"^(State:\s+[ZX]|Threads:\s+0$)", status, re.MULTILINE):  # it has died, perhaps during the read
        return KILL
    pending = int(re.search(r"^ShdPnd:\s+(\w+)", status, re.MULTILINE)[1], 16)
    return {number for number in signal.valid_signals() if pending >> (number - 1) & 1}


def signals(pids):
    return [received_signals(pid) for pid in pids]


class Host:
    """A machine on which only the test's own processes can be signaled.

    states: the ActiveState of each loaded unit. As in systemd, a unit is still deactivating when `StopUnit` returns.
    refusals: the D-Bus error with which a call for a unit fails.
    foreign: the processes of another user.
    """

    def __init__(self, folder, stack):
        self.kernel = ScriptedV2(folder / "cgroup")
        self.hierarchy = detect_hierarchy(self.kernel.root, self.kernel)
        self.manager = ScriptedManager(folder, act=self.answer)
        self.commands = ExecCgroups(self.hierarchy)
        self.slices = self.build_slices(SystemdBus(folder))
        self.stopper = WorkloadStopper(self.hierarchy, self.commands, self.slices)
        self.states, self.jobs, self.refusals = {}, {}, {}
        self.own, self.foreign = {EXITED}, set()
        self._stack, self._kill = stack, os.kill
        stack.enter_context(self.manager.listening())

    def build_slices(self, bus):
        folder = self.manager.root
        return WorkloadSlices(self.hierarchy, PurePosixPath("pinfold.slice"), bus, folder / "saved", folder / "system")

    def kill(self, pid, number):
        assert pid in self.own, f"signal {number} for {pid}, which the test has not started"
        if pid in self.foreign:
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))
        self._kill(pid, number)

    def answer(self, member, body):
        if member == "ListJobs":
            return "a(uss)", ([(1, unit, kind) for unit, kind in self.jobs.items()],)
        if member in ("Get", "GetAll"):
            unit = re.sub("_(..)", lambda code: chr(int(code[1], 16)), self.manager.path.rpartition("/")[2])
            if "@." in unit:
                raise RefusalError("org.freedesktop.DBus.Error.InvalidArgs", f"Unit name {unit} is not valid.")
            values = describe_unit(unit, self.states.get(unit, "inactive"))
            return ("a{sv}", (values,)) if member == "GetAll" else ("v", (values[body[1]],))
        if body[0] in self.refusals:
            raise RefusalError(self.refusals[body[0]], f"Unit {body[0]} is refused.")
        self.states[body[0]] = {"StopUnit": "deactivating", "StartUnit": "activating"}[member]
        return "o", ("/org/freedesktop/systemd1/job/1",)

    def terminate(self, pod):
        self.stopper.terminate(pod, self.stopper.plan_stops([pod], [pod])[pod.uid])

    def asked(self, member):
        return sorted(body[0] for called, body in self.manager.calls if called == member)

    def cgroup(self, pod):
        return self.slices.slice_path(pod.uid) if pod.uid.startswith("pin.") else self.commands.pod_cgroup_path(pod.uid)

    def spawn(self, generations=1):
        """Start a process with a line of descendants, and return their PIDs, from the topmost one."""
        command = [sys.executable, "-I", "-S", "-c", FAMILY, str(generations)]
        process = self._stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        pids = [int(process.stdout.readline()) for _ in range(generations)]
        self.own.update(pids)
        return pids

    def place(self, pod, child, *pids):
        self.hierarchy.create(self.cgroup(pod) / child)
        for pid in pids:
            self.kernel.run(self.cgroup(pod) / child, pid)

    def run(self, pod, child="main", generations=1):
        pids = self.spawn(generations)
        self.place(pod, child, *pids)
        return pids

    def run_unit(self, pod, unit, state="active"):
        self.states[unit] = state
        return self.run(pod, unit)


@pytest.fixture
def host(tmp_path, monkeypatch):
    with ExitStack() as stack:
        made = Host(tmp_path, stack)
        monkeypatch.setattr(os, "kill", made.kill)
        yield made


def test_only_the_topmost_process_of_each_command_gets_sigterm(host):
    first, second = host.run(JOB, "main", generations=3), host.run(JOB, "sidecar", generations=2)
    neighbor = host.run(NEIGHBOR)
    host.terminate(JOB)
    assert (signals(first), signals(second)) == ([TERM, NOTHING, NOTHING], [TERM, NOTHING])
    assert (signals(neighbor), host.manager.calls) == ([NOTHING], [])


def test_parent_outside_the_pod_is_spared_and_a_child_in_another_container_is_not_topmost(host):
    shell, command, child = host.spawn(3)
    host.place(JOB, "main", command)
    host.place(JOB, "sidecar", child)
    host.terminate(JOB)
    assert signals([shell, command, child]) == [NOTHING, TERM, NOTHING]


def test_process_that_has_exited_or_belongs_to_another_user_does_not_keep_sigterm_from_the_others(host):
    foreign, own = sorted([*host.run(JOB), *host.run(JOB)])
    host.foreign.add(foreign)
    host.place(JOB, "main", EXITED)
    host.terminate(JOB)
    assert signals([foreign, own]) == [NOTHING, TERM]


@pytest.mark.long(light=True)
def test_every_process_of_the_pod_is_killed(host):
    pids = [*host.run(JOB, "main", generations=2), *host.run(JOB, "sidecar")]
    neighbor = host.run(NEIGHBOR)
    host.place(JOB, "main", EXITED)
    host.stopper.kill(JOB)
    assert (signals(pids), signals(neighbor)) == ([KILL] * 3, [NOTHING])


def test_process_of_another_pid_namespace_is_not_signaled(host):
    """The kernel lists it as 0, and a signal for 0 goes to the agent's own process group."""
    pids = host.run(JOB)
    host.place(JOB, "main", 0)
    host.terminate(JOB)
    with pytest.raises(CgroupError, match="another PID namespace"):
        host.stopper.kill(JOB)
    assert signal.SIGKILL in received_signals(*pids)
    host.kernel.end(*pids)
    assert host.stopper.has_processes(JOB)


def test_child_gets_no_sigterm_although_its_parent_exits_at_once(host, monkeypatch):
    parent, child = host.run(JOB, generations=2)

    def exit_at_once(pid, number):
        host.kill(pid, signal.SIGKILL if pid == parent and number == signal.SIGTERM else number)
        wait_until(lambda: number != signal.SIGTERM or psutil.Process(child).ppid() != parent)

    monkeypatch.setattr(os, "kill", exit_at_once)
    host.terminate(JOB)
    assert signals([parent, child]) == [KILL, NOTHING]


def test_process_that_cannot_be_killed_is_named_and_does_not_protect_the_others(host):
    pid, other = sorted([*host.run(JOB), *host.run(JOB)])
    host.foreign.add(pid)
    with pytest.raises(CgroupError, match=f"cannot kill process {pid}: Operation not permitted") as raised:
        host.stopper.kill(JOB)
    assert "CAP_KILL" in raised.value.hint
    assert signal.SIGKILL in received_signals(other)


def test_kernel_kills_the_processes_of_another_user_if_it_has_cgroup_kill(host):
    host.foreign.update(host.run(JOB))
    control = host.kernel.root / host.cgroup(JOB) / "cgroup.kill"
    control.touch()
    host.stopper.kill(JOB)
    assert control.read_text() == "1"


def test_processes_are_killed_one_by_one_if_cgroup_kill_cannot_be_written(host):
    pids = host.run(JOB)
    (host.kernel.root / host.cgroup(JOB) / "cgroup.kill").mkdir()  # a file's mode would not stop root
    host.stopper.kill(JOB)
    assert signal.SIGKILL in received_signals(*pids)


@pytest.mark.parametrize("pod", [JOB, SERVICE], ids=["command", "pin"])
def test_pod_has_processes_only_while_its_own_cgroup_does(host, pod):
    host.run(NEIGHBOR)
    assert not host.stopper.has_processes(pod)
    (pid,) = host.run(pod)
    assert host.stopper.has_processes(pod)
    host.kernel.end(pid)
    assert not host.stopper.has_processes(pod)


@pytest.mark.parametrize("pod", [JOB, SERVICE, TEMPLATE, Pod("../job", "job")], ids=lambda pod: pod.uid)
@pytest.mark.parametrize("has_backend", [True, False])
def test_pod_without_a_cgroup_stops_nothing(host, pod, has_backend):
    neighbor = host.run(NEIGHBOR)
    stopper = host.stopper if has_backend else WorkloadStopper(None, None, None)
    stopper.terminate(pod, stopper.plan_stops([pod], [])[pod.uid])
    stopper.kill(pod)
    assert (stopper.has_processes(pod), stopper.has_running_units(pod)) == (False, False)
    assert (signals(neighbor), host.asked("StopUnit")) == ([NOTHING], [])


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("pod", "units"),
    [
        pytest.param(SERVICE, ["db.service"], id="service"),
        pytest.param(SERVICE, ["db.service", "helper.service"], id="service beside another unit"),
        pytest.param(TEMPLATE, ["echo@1.service", "echo@2.service"], id="instances of a template"),
        pytest.param(CONTAINERS, ["docker-a1.scope", "libpod-b2.scope"], id="containers"),
        pytest.param(CONTAINERS, ["pinfold-pin.shop-inner.slice"], id="nested slice"),
    ],
)
def test_each_unit_in_the_slice_of_a_pin_is_stopped_through_systemd_and_gets_no_signal(host, pod, units):
    pids = [pid for unit in units for pid in host.run_unit(pod, unit)]
    host.run_unit(Pod("pin.other", "other"), "other.service")
    host.terminate(pod)
    assert (host.asked("StopUnit"), signals(pids)) == (units, [NOTHING] * len(units))


def test_unit_whose_cgroup_has_an_escaped_name_is_stopped(host):
    """systemd prefixes "_" to a unit name that could collide with a cgroup file."""
    host.states["cpu.service"] = "active"
    host.run(CONTAINERS, "_cpu.service")
    host.terminate(CONTAINERS)
    assert host.asked("StopUnit") == ["cpu.service"]


def test_service_that_waits_for_its_restart_without_a_cgroup_is_stopped(host):
    host.states["db.service"] = "activating"
    host.terminate(SERVICE)
    assert host.asked("StopUnit") == ["db.service"]


def test_stopping_unit_keeps_its_own_timeout_and_counts_as_running_only_if_it_was_started(host):
    pids = host.run_unit(SERVICE, "db.service")
    host.terminate(SERVICE)
    host.stopper.kill(SERVICE)
    assert (host.asked("StopUnit"), signals(pids)) == (["db.service"], [NOTHING])
    assert not host.stopper.has_running_units(SERVICE)
    host.states["db.service"], host.jobs["db.service"] = "active", "stop"  # it waits for its dependents
    assert not host.stopper.has_running_units(SERVICE)
    host.jobs.clear()
    assert host.stopper.has_running_units(SERVICE)


@pytest.mark.parametrize("state", ["inactive", "failed"])
def test_processes_that_a_stopped_unit_leaves_behind_are_killed(host, state):
    pids = host.run_unit(SERVICE, "db.service", state)  # as with KillMode=process
    host.stopper.kill(SERVICE)
    assert (signals(pids), host.asked("StopUnit")) == ([KILL], [])


def test_unit_that_has_just_vanished_does_not_keep_the_others_running(host):
    for unit in ("a.scope", "b.scope"):
        host.run_unit(CONTAINERS, unit)
    host.refusals["a.scope"] = "org.freedesktop.systemd1.NoSuchUnit"
    host.terminate(CONTAINERS)
    assert host.states["b.scope"] == "deactivating"


def test_unit_that_systemd_refuses_to_stop_is_an_error_but_the_others_stop(host):
    host.run_unit(SERVICE, "helper.service")
    host.run_unit(SERVICE, "db.service")
    host.refusals["db.service"] = "org.freedesktop.systemd1.OnlyByDependency"  # RefuseManualStop=yes
    with pytest.raises(CgroupError, match=r"db\.service"):
        host.terminate(SERVICE)
    assert host.states["helper.service"] == "deactivating"


def test_pin_gets_signals_if_systemd_cannot_be_used(host):
    pids = host.run(SERVICE, "db.service", generations=2)
    WorkloadStopper(host.hierarchy, host.commands, host.build_slices(None)).terminate(SERVICE, StopPlan())
    assert signals(pids) == [TERM, NOTHING]


@pytest.mark.parametrize("state", ["active", "activating", "reloading", "deactivating", "inactive", "failed"])
def test_only_a_running_service_is_remembered_for_a_later_start(host, state):
    host.states["db.service"] = state
    is_running = state in ("active", "activating", "reloading")
    (plan,) = host.stopper.plan_stops([SERVICE], [SERVICE]).values()
    assert [unit.name for unit in plan.stopped] == ["db.service"] * is_running


def test_stop_of_one_pin_reads_no_unrelated_pin(host):
    others = [Pod(f"pin.{name}", name, annotations={UNIT_ANNOTATION: f"{name}.service"}) for name in "abc"]
    host.stopper.plan_stop(SERVICE, [SERVICE, *others])
    assert len(host.asked("GetAll")) == 1


def test_reading_of_the_units_ends_before_the_watchdog_would_fire(host):
    pins = [Pod(f"pin.{name}", name, annotations={UNIT_ANNOTATION: f"{name}.service"}) for name in "abcdefghij"]
    slow = SystemdBus(host.manager.root, clock=lambda: 2.0 * len(host.manager.calls))
    with pytest.raises(CgroupError, match="reading the units takes more than 8 s"):
        WorkloadStopper(host.hierarchy, host.commands, host.build_slices(slow)).plan_stops(pins, pins)
    assert len(host.manager.calls) < 7
