"""`pinfold exec` with a real agent loop and control socket, while systemd is busy."""

import os
import time

import pytest

from pinfold.commands import exec as exec_command
from pinfold.daemon.control.client import ControlClient, ExecRequest, RemoteError
from pinfold.daemon.control.server import ControlServer
from pinfold.daemon.decide.node_rules import LoopOptions
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.systemd.client import SystemdUnreachableError
from pinfold.enforcement.processes import Process
from tests.daemon.loops import looping
from tests.enforcement.cgroups.scripted_manager import RefusalError
from tests.enforcement.cgroups.scripted_units import Subtree
from tests.harness.agents import pod_text
from tests.harness.state_managers import rules, started


@pytest.fixture
def systemd(tmp_path, monkeypatch):
    monkeypatch.setattr("pinfold.enforcement.cgroups.systemd.client.BACKOFF_SECONDS", 0.3)
    monkeypatch.setattr(exec_command, "RETRY_SECONDS", 0.02)
    subtree = Subtree(tmp_path, timeout_seconds=0.3)
    with subtree.manager.listening():
        yield subtree


@pytest.fixture
def prepare(tmp_path, systemd):
    """Return a function that requests the cgroups of a pod with one exclusive CPU."""
    (manifests := tmp_path / "manifests").mkdir()
    (manifests / "job.yaml").write_text(pod_text("job", "1"))
    enforcer = CgroupEnforcer(systemd.writer, systemd.exec.find, time.monotonic)
    enforcement = Enforcement(enforcer=enforcer, exec_cgroups=systemd.exec, hierarchy=systemd.hierarchy)
    with (
        started(tmp_path / "state", rules(options=LoopOptions(manifests=manifests))) as state_manager,
        looping(state_manager, enforcement) as daemon,
        ControlServer(tmp_path / "control.sock", daemon.call),
    ):
        (record,) = state_manager.state.pods.values()
        process = Process.from_pid(os.getpid())
        request = ExecRequest("job", record.pod.containers[0].name, process.pid, process.started)
        yield lambda: exec_command.request_cgroups(ControlClient(tmp_path / "control.sock"), request)


def test_exec_waits_for_the_backoff_after_a_slow_daemon_reload(systemd, prepare):
    systemd.manager.mute = True
    with pytest.raises(SystemdUnreachableError):
        systemd.bus.version()
    systemd.manager.mute = False
    (scope,) = prepare().cgroups
    assert systemd.kernel.read(scope / "cpuset.cpus") == "1"


def test_exec_uses_the_slice_of_its_own_request_that_timed_out(systemd, prepare):
    def time_out(member, body):
        systemd.manager.act = start_late
        raise RefusalError("org.freedesktop.DBus.Error.NoReply", "timeout")

    def start_late(member, body):
        systemd.manager.act = systemd.act
        systemd.act(member, body)
        return systemd.act(member, body)

    systemd.manager.act = time_out
    (scope,) = prepare().cgroups
    assert systemd.kernel.read(scope / "cpuset.cpus") == "1"


def test_exec_gives_up_if_systemd_hangs(systemd, prepare, monkeypatch):
    monkeypatch.setattr(exec_command, "SYSTEMD_SECONDS", 0.5)
    systemd.manager.mute = True
    with pytest.raises(RemoteError, match="timed out"):
        prepare()
