"""The outputs of the real loop: PodResources, reports, the decision log, evictions and systemd notifications."""

import threading

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.store import NAME, NewerStateFileError
from pinfold.daemon.evictions.unplaced_pods import EvictionScheduler
from pinfold.daemon.inbox import ChangedInput, ControlRequest
from pinfold.daemon.publish.decision_log import DecisionLog
from pinfold.errors import AgentError
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.reconcile.eviction_timers import EvictionRule
from pinfold.support.process.service_manager import ServiceManager
from tests.daemon.state_files import newer_copy


def test_podresources_reflect_pod_and_configuration_changes(node):
    node.apply("web")
    assert node.answers[-1].get.keys() == {("default", "db"), ("default", "web")}
    node.sighup(reservedSystemCPUs="0-1")
    assert v1.AllocatableResourcesResponse.FromString(node.answers[-1].allocatable).cpu_ids == [2, 3, 4, 5, 6, 7]


def test_newer_state_file_puts_agent_in_read_only_mode(node):
    (node.directory / NAME).write_bytes(newer_copy(node.directory / NAME, understood=True))
    files = {path: path.read_bytes() for path in node.directory.iterdir()}
    node.restart()
    node.apply("web")
    node.sighup(reservedSystemCPUs="0,2-6")
    with pytest.raises(NewerStateFileError):
        node.repair()
    assert (node.granted(), node.offered_cpus(), node.health.is_ready()) == ({"db": "1"}, 0, False)
    assert v1.AllocatableResourcesResponse.FromString(node.answers[-1].allocatable).cpu_ids == [1, 7]
    assert {path: path.read_bytes() for path in node.directory.iterdir()} == files


def test_observe_only_agent_reports_cpu_policy_none(node):
    assert node.reports[-1].policies.cpu == "static"
    node.observes = True
    node.restart()
    assert node.reports[-1].policies.cpu == "none"


def test_failed_report_is_retried_automatically(node, monkeypatch):
    def fail(report, since):
        raise AgentError("the spool is full")

    with monkeypatch.context() as patch:
        patch.setattr(node, "deliver", fail)
        node.apply("web")
    node.call("look")
    assert node.reports[-1].pods.keys() == {"db", "web"}
    node.assert_reports_ordered()


def test_decision_is_logged_only_after_state_is_saved(node):
    (log := node.folder / "log").mkdir()
    node.outputs = {"decision_log": DecisionLog(log, 1 << 20)}
    node.restart()
    node.disk.fault = "slow"
    node.apply("web")
    assert list(log.iterdir()) == []
    node.heal()
    assert any('"web"' in path.read_text() for path in log.iterdir())


def test_slow_decision_log_is_a_problem_only_until_its_write_completes(node, monkeypatch):
    class SlowFiles(FileOps):
        def write(self, fd, data):
            node.disk.blocked.append(unblocked := threading.Event())
            unblocked.wait()
            return super().write(fd, data)

    node.outputs = {"decision_log": DecisionLog(node.folder, 1 << 20)}
    node.restart()
    monkeypatch.setattr("pinfold.daemon.publish.decision_log.FileOps", SlowFiles)
    node.apply("web")
    node.notify()
    assert "decisions are not recorded" in node.views.read()[1].problems[0]
    node.heal()
    assert not node.views.read()[1].problems


def test_eviction_controller_is_notified_when_agent_is_not_ready(node):
    seen = []

    def build_features():
        scheduler = EvictionScheduler(
            EvictionRule(60, 60), pytest.fail, node.counters, pytest.fail, is_ready=node.health.is_ready
        )
        scheduler.update = lambda *_, ready, rules: seen.append(ready)
        return [scheduler]

    node.build_features = build_features
    node.restart()
    node.hotplug(1)
    assert (seen[0], seen[-1]) == (True, False)


def test_repair_requires_apply_flag_and_matching_state_directory(node):
    node.hotplug(1)
    assert node.call("repair", directory=str(node.folder), apply=True)["steps"] is None
    assert node.call("repair", directory=str(node.directory.resolve()))["steps"]
    assert node.granted() == {"db": "1"}


def test_queued_requests_are_rejected_on_shutdown(node):
    node.inbox.stop()
    node.inbox.submit(request := ControlRequest("pause", {"on": True}))
    node.daemon.run()
    with pytest.raises(AgentError, match="stopping"):
        request.response.result(0)


def test_systemd_is_notified_of_start_reload_watchdog_and_stop(node, monkeypatch):
    messages = []

    def receive(service, message):
        if not message.startswith("STATUS"):
            messages.append(message.partition("=")[0])
        if message.startswith("WATCHDOG"):
            node.inbox.stop()

    monkeypatch.setattr(ServiceManager, "_send", receive)
    node.outputs = {"service": ServiceManager(watchdog_seconds=30.0)}
    node.restart()
    node.sighup()
    assert messages == [], "a reload during start-up must not signal readiness"
    node.inbox.notify(ChangedInput.CONFIGURATION)
    timeout = threading.Timer(10, node.inbox.stop)
    timeout.start()
    node.daemon.run()
    timeout.cancel()
    assert messages == ["READY", "RELOADING", "READY", "WATCHDOG", "STOPPING"]
