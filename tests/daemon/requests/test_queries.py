"""Queries never run in the reconcile loop, abandoned requests have no effect, and no error in a step ends the loop."""

import json
import threading
from contextlib import contextmanager
from dataclasses import replace

import pytest

from pinfold.checkpoints.mode import Mode
from pinfold.daemon.control.client import ControlClient, ControlSocketError, RemoteError
from pinfold.daemon.control.server import Caller, ControlServer
from pinfold.explain.display.explanation import explain_each
from pinfold.explain.snapshot_encoding import decode_snapshot, encode_snapshot
from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.resource_claims import ClaimedDevice, PodClaims
from pinfold.pods.formats.workloads.pod_templates import decode_templates
from pinfold.policies.managers import start
from pinfold.policies.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule
from pinfold.startup.backends import build_no_op_enforcement
from pinfold.support.process.query_work import ClientGoneError
from tests.daemon.loops import HungSource, looping
from tests.harness.agents import pod_text
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.harness.snapshots import snapshot_of
from tests.harness.state_managers import started
from tests.harness.waiting import wait_until
from tests.occupancy.cluster.agents import Worker, small

MANY = "---\n".join(pod_text(f"p{number}", "1") for number in range(20))


@pytest.fixture
def daemon(tmp_path):
    source = HungSource()
    with started(tmp_path) as manager, looping(manager, build_no_op_enforcement(), source) as daemon:
        daemon.source, daemon.manager = source, manager
        daemon.call("look", {})
        yield daemon
        source.free.set()


@contextmanager
def blocked(daemon):
    seen = daemon.source.views
    daemon.source.free.clear()
    daemon.inbox.notify()
    wait_until(lambda: daemon.source.views > seen)
    yield
    daemon.source.free.set()
    daemon.call("look", {})


def test_queries_are_answered_while_the_loop_is_blocked(daemon, monkeypatch):
    monkeypatch.setattr("pinfold.daemon.requests.queries._REFRESH_SECONDS", 0.1)
    with blocked(daemon):
        assert daemon.call("status", {"cached": True})["pods"] == daemon.call("status", {})["pods"] == []
        assert len(daemon.call("explain", {"manifest": MANY})["pods"]) == 20


def test_loop_runs_while_a_manifest_is_explained_and_the_work_ends_with_its_client(daemon):
    checks = []

    def is_gone():
        if threading.current_thread() is threading.main_thread():
            checks.append(daemon.call("look", {}))
        return len(checks) == 3

    with pytest.raises(ClientGoneError):
        daemon.call("explain", {"manifest": MANY, "cached": True}, Caller(is_gone))
    assert len(checks) == 3


@pytest.mark.parametrize(("method", "params"), [("pause", {"on": True}), ("release", {"apply": True})])
def test_request_that_timed_out_has_no_effect_later(daemon, tmp_path, method, params):
    with ControlServer(tmp_path / "control.sock", daemon.call), blocked(daemon):
        with pytest.raises((ControlSocketError, RemoteError)) as failure:
            ControlClient(tmp_path / "control.sock", timeout_seconds=0.5).call(method, params)
        assert "cancelled" in f"{failure.value} {failure.value.hint}"
    assert daemon.manager.mode is Mode.RUNNING


STEPS = {
    "manifest listing": lambda daemon: (daemon._observer, "list_manifests"),
    "kubelet files": lambda daemon: (daemon._kubelet_files, "write"),
    "publish": lambda daemon: (daemon._outputs.publisher, "publish"),
    "status": lambda daemon: (daemon._status, "list_problems"),
    "machine": lambda daemon: (daemon._desired, "poll_machine"),
    "periodic checks": lambda daemon: (daemon._status, "check_storage"),
    "iteration": lambda daemon: (type(daemon._outputs.service), "notify_watchdog"),
}


@pytest.mark.parametrize("step", STEPS)
def test_error_in_a_step_fails_its_check_until_the_step_succeeds(daemon, monkeypatch, step):
    def find_problems():
        daemon.call("look", {})
        return [each for each in daemon.health_checks.problems() if each.startswith(f"{step}: internal error")]

    with monkeypatch.context() as patch:
        patch.setattr(*STEPS[step](daemon), lambda *_, **__: 1 / 0)
        wait_until(find_problems)
        assert not daemon.call("status", {})["ready"]
    wait_until(lambda: not find_problems())
    assert daemon.call("status", {})["ready"]


def test_inaccessible_path_in_a_step_is_not_reported_as_a_bug(daemon, monkeypatch):
    def deny(*_, **__):
        raise PermissionError(13, "Permission denied", "/sys/devices/system/cpu")

    def find_problems():
        daemon.call("look", {})
        return [each for each in daemon.health_checks.problems() if each.startswith("machine: ")]

    monkeypatch.setattr(*STEPS["machine"](daemon), deny)
    (problem,) = wait_until(find_problems)
    assert problem.startswith("machine: /sys/devices/system/cpu: Permission denied")


@pytest.mark.long(light=True)
def test_snapshot_keeps_everything_that_an_explanation_depends_on():
    managers = small(isolated_cpus=CPUSet.parse("7"), confined_cpus=(CPUSet.parse("1"),), kubelet_version="1.37")
    machine = replace(
        managers.machine, memory_bytes=1 << 36, isolated=CPUSet.parse("7"), core_types={"efficiency": CPUSet(3)}
    )
    devices = NodeDevices(
        {"a": {"app": {"example.com/gpu": (1,)}}}, {"example.com/gpu": (1, 2)}, True, 2.0, frozenset("a"), "error"
    )
    devices = replace(
        devices, tokens={"a": frozenset({"0-1"})}, has_tokens=True, kubelet_policy="none", kubelet_scope="pod"
    )
    claims = PodClaims((ClaimedDevice("nic.example.com", "nic-0", 1, ("app",)),), frozenset(["example.com/nic"]))
    devices = replace(devices, claims={"a": claims}, claimable={"nic.example.com": (2,)})
    worker = Worker(start(machine, managers.config), named("a", guaranteed("2")))
    hugepages = FreeHugepages(FreeHugepagesRule.REFUSE, {0: {"hugepages-2Mi": 1 << 21}})
    node = snapshot_of(
        worker.managers, worker.capacity, worker.state, hugepages=hugepages, is_paused=True, devices=devices
    )
    decoded = decode_snapshot(json.loads(json.dumps(encode_snapshot(node))))
    assert decoded == node
    templates = decode_templates(MANY.encode(), "pods.yaml").templates
    assert [each.text for each in explain_each(decoded, templates)] == [
        each.text for each in explain_each(node, templates)
    ]
