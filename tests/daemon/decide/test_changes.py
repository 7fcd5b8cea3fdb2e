"""Reloads, hotplug, pause and release, both on a healthy disk and on one whose writes fail or hang."""

import shutil
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from typing import NamedTuple

import pytest

from pinfold.checkpoints.kubelet_copies import KubeletFiles
from pinfold.checkpoints.mode import Mode
from pinfold.checkpoints.store import NAME
from pinfold.commands.status import format_node_status
from pinfold.daemon.decide.desired import ChangePendingError
from pinfold.daemon.inbox import ChangedInput
from pinfold.daemon.observe.observer import PodSources
from pinfold.errors import AgentError
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import ResizeState
from pinfold.occupancy.rules.report import NodeIdentity
from pinfold.pods.desired import DesiredPod
from pinfold.pods.sources.source import SourceView
from pinfold.startup import run
from pinfold.status.node_service import OccupancyFeed
from tests.daemon.simulation import FAULTS, GIB, Simulation
from tests.harness.faults import crash_once
from tests.harness.hotplug_events import FakeEvents
from tests.harness.waiting import wait_until
from tests.policies.nodes import pod


def failing_checks(node: Simulation) -> list[str]:
    return [name for name, check in node.health.readiness_results().items() if not check.ok]


def logged_fields(caplog, event: str) -> list[dict]:
    return [record.facts for record in caplog.records if record.message == event]


class Operation(NamedTuple):
    run: Callable[[Simulation], object]
    applied: Callable[[Simulation], bool]
    prepare: Callable[[Simulation], object] = lambda node: None
    raises: type[AgentError] | None = None
    desired: bool = True  # a change of the rules or the mode, not of pods


OPERATIONS = {
    "admit": Operation(lambda n: n.apply("web"), lambda n: "web" in n.granted(), desired=False),
    "resize": Operation(lambda n: n.apply("db", "2"), lambda n: n.cgroup_cpus("db") == "1-2", desired=False),
    "delete": Operation(lambda n: n.delete("db"), lambda n: not n.granted(), desired=False),
    "sighup": Operation(lambda n: n.sighup(reservedSystemCPUs="0,2"), lambda n: 2 in n.manager.managers.cpu.reserved),
    "reload": Operation(
        lambda n: n.call("reload"),
        lambda n: 2 in n.manager.managers.cpu.reserved,
        lambda n: n.configure(reservedSystemCPUs="0,2"),
        ChangePendingError,
    ),
    "hotplug": Operation(lambda n: n.hotplug(2), lambda n: 2 not in n.state.grants.cpu.default),
    "pause": Operation(
        lambda n: n.call("pause", on=True), lambda n: n.call("status")["paused"], raises=ChangePendingError
    ),
    "release": Operation(
        lambda n: n.call("release", apply=True), lambda n: n.cgroup_cpus("db") == "0-7", raises=ChangePendingError
    ),
    "repair": Operation(
        Simulation.repair, lambda n: n.granted() == {"db": "2"}, lambda n: n.hotplug(1), AgentError, desired=False
    ),
}


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("name", OPERATIONS)
def test_cached_state_matches_state_file_after_failed_write(node, name, fault):
    operation = OPERATIONS[name]
    operation.prepare(node)
    node.disk.fault = fault
    with pytest.raises(operation.raises) if operation.raises else nullcontext():
        operation.run(node)
    assert not operation.applied(node)
    assert ("pending" in failing_checks(node), "state" in failing_checks(node)) == (operation.desired, fault != "slow")
    assert node.views.read()[1].ready == node.call("status")["ready"] == (not failing_checks(node))
    assert node.offered_cpus() == 0
    node.heal()
    if name == "repair" and fault != "slow":  # it moves running pods, so it is never retried without the operator
        assert not operation.applied(node)
        node.assert_disk_agrees()
        operation.run(node)
    assert operation.applied(node)
    assert failing_checks(node) == []
    assert (node.offered_cpus() > 0) or name in ("pause", "release")
    node.assert_disk_agrees()
    node.assert_restart_agrees()
    assert operation.applied(node)
    node.assert_reports_ordered()


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("name", ["admit", "sighup", "hotplug", "pause"])
def test_failed_state_write_is_retried_automatically(node, name, monkeypatch):
    monkeypatch.setattr("pinfold.daemon.loop._RETRY_SECONDS", 0.0)
    node.sighup(sources={"manifests": {"path": str(node.folder / "manifests"), "periodSeconds": 3600.0}})
    operation, node.disk.fault = OPERATIONS[name], "full"
    with pytest.raises(operation.raises) if operation.raises else nullcontext():
        operation.run(node)
    node.notify()
    node.heal()
    assert operation.applied(node)


@pytest.mark.parametrize("name", ["sighup", "hotplug"])
def test_pod_is_degraded_if_its_cpus_become_unavailable_during_slow_state_write(node, name, caplog):
    caplog.set_level("INFO")
    node.disk.fault = "slow"
    node.apply("web")
    OPERATIONS[name].run(node)
    node.heal()
    assert node.granted()["web"] == "2"
    assert node.state.pods["web"].degraded.reason == {"sighup": "CPUsReserved", "hotplug": "CPUsOffline"}[name]
    assert [each["uid"] for each in logged_fields(caplog, "admitted")] == ["web"]


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("fault", ["", *FAULTS])
def test_rejected_pod_is_retried_after_a_reload(node, fault):
    node.sighup(reservedSystemCPUs="0,2-7")
    node.apply("web")
    assert node.manager.rejected.keys() == {"default/web"}
    node.disk.fault = fault
    node.sighup(reservedSystemCPUs="0")
    node.heal()
    assert node.granted() == {"db": "1", "web": "2"}


def test_resize_completes_on_a_persistently_slow_disk(node):
    node.disk.fault = "slow"
    node.sighup(reservedSystemCPUs="0,2")
    node.apply("db", "2")
    for _ in range(3):  # the rules, the resize, its completion
        node.complete_writes()
        node.run()
    assert (node.cgroup_cpus("db"), failing_checks(node), node.disk.blocked) == ("1,3", [], [])
    assert node.state.pods["db"].resize.state is ResizeState.NONE


def test_completion_of_a_resize_is_saved_as_soon_as_the_disk_works_again(node):
    node.disk.fault = "slow"
    node.apply("db", "2")
    node.complete_writes()  # the resize
    node.run()
    node.complete_writes(fail=True)  # its completion
    node.run()
    assert node.state.pods["db"].resize.state is ResizeState.IN_PROGRESS
    node.heal()
    assert node.state.pods["db"].resize.state is ResizeState.NONE


def test_state_is_unchanged_when_slow_write_fails(node):
    node.disk.fault = "slow"
    node.apply("web")
    node.complete_writes(fail=True)
    node.run()
    assert (node.granted(), failing_checks(node)) == ({"db": "1"}, ["state"])


@pytest.mark.parametrize("fault", FAULTS)
def test_pending_release_command_can_be_cancelled(node, fault):
    node.disk.fault = fault
    with pytest.raises(ChangePendingError, match="not applied yet: mode released"):
        node.call("release", apply=True)
    with pytest.raises(ChangePendingError) if fault != "full" else nullcontext():
        node.call("pause", on=False)
    node.heal()
    node.assert_restart_agrees()
    assert (node.manager.mode, node.cgroup_cpus("db")) == (Mode.RUNNING, "1")


@pytest.mark.parametrize("noticed_by", ["resync", "write"])
def test_removed_state_directory_is_recreated_with_state_and_mode_files(node, noticed_by):
    node.call("pause", on=True)
    shutil.rmtree(node.directory)
    if noticed_by == "write":
        node.delete("db")
    else:
        node.call("look")
    node.directory.mkdir()
    node.run()
    node.assert_disk_agrees()


def test_slow_write_of_kubelet_files_is_not_repeated(node):
    class SlowFiles(KubeletFiles):
        def write(self, contents):
            with (node.directory / NAME).open() as file:
                node.disk.fsync(file.fileno())
            return super().write(contents)

    node.outputs = {"kubelet_files": SlowFiles(node.directory)}
    node.disk.fault = "slow"
    node.restart()
    assert "timed out" in node.health.readiness_results()["kubeletFiles"].reason
    node.complete_writes()
    node.run()
    assert (node.health.readiness_results()["kubeletFiles"].reason, node.disk.blocked) == ("", [])
    node.heal()
    node.apply("web")
    assert "web" in (node.directory / "cpu_manager_state").read_text()


def test_failed_write_of_the_kubelet_files_is_retried(node):
    node.outputs = {"kubelet_files": KubeletFiles(node.directory, node.disk)}
    node.disk.fault = "full"
    node.restart()
    node.heal()
    node.call("look")
    assert "db" in (node.directory / "cpu_manager_state").read_text()


# --- reload and hotplug ---


@pytest.mark.parametrize("reload", [Simulation.sighup, lambda node: node.call("reload")], ids=["sighup", "command"])
def test_reload_updates_cgroups_immediately(node, reload):
    node.apply("web", "500m")
    node.run_containers()
    node.configure(cpuManagerPolicyOptions={"strict-cpu-reservation": "true"})
    reload(node)
    assert node.cgroup_cpus("web") == "2-7"


def test_reload_logs_only_sections_that_need_a_restart(node, caplog):
    node.sighup(
        node={"maxPods": 5, "minSharedCPUs": 2, "freeHugepages": "refuse"},
        state={"confirmNewCPUs": True, "memoryTolerance": "1Gi"},
        enforcement={"podQuota": "strict", "periodSeconds": 99.0},
    )
    rules = node.manager.rules
    assert (rules.node.allocatable["pods"].value(), rules.managers.min_shared_cpus) == (5, 2)
    assert (rules.confirm_added, rules.tolerance_bytes, rules.options.resync_seconds) == (True, GIB, 99.0)
    assert node.manager.snapshot.enforcement_target.strict_pod_quota
    assert node.views.read()[1].hugepages is not None
    assert logged_fields(caplog, "needs a restart") == []
    for _ in range(2):
        node.sighup(node={"name": "other"}, http={"port": 1})
    assert [each["section"] for each in logged_fields(caplog, "needs a restart")] == ["node", "http"] * 2


def test_reload_switches_to_new_manifest_directory(node):
    (node.folder / "empty").mkdir()
    node.sighup(sources={"manifests": {"path": str(node.folder / "empty")}})
    assert node.granted() == {}


@pytest.mark.parametrize("reserved", ["nonsense", "0,99"])
def test_hotplug_handling_uses_last_valid_configuration(node, reserved):
    node.sighup(reservedSystemCPUs="0,2")
    node.sighup(reservedSystemCPUs=reserved)
    with pytest.raises(AgentError):
        node.call("reload")
    node.hotplug(3)
    node.apply("web")
    assert (node.granted()["web"], failing_checks(node)) == ("4", ["configuration"])
    node.sighup(reservedSystemCPUs="0")
    assert failing_checks(node) == []


@pytest.mark.parametrize(
    "fix", [lambda n: n.hotplug(7, event=False), lambda n: n.sighup(reservedSystemCPUs="0")], ids=["cpu", "reload"]
)
def test_admission_is_suspended_while_configuration_is_invalid_for_the_machine(node, fix):
    node.sighup(reservedSystemCPUs="0,7")
    node.hotplug(7)
    node.hotplug(2)
    node.apply("web")
    assert (node.granted(), sorted(failing_checks(node)), node.offered_cpus()) == (
        {"db": "1"},
        ["machine", "pending"],
        0,
    )
    with pytest.raises(AgentError, match="cannot repair"):
        node.repair()
    fix(node)
    node.run()
    assert (node.granted()["web"], failing_checks(node)) == ("3", [])


def test_hotplug_event_triggers_topology_rediscovery(node, monkeypatch):
    events = FakeEvents()
    monkeypatch.setattr(run, "KernelEventSource", lambda: events)
    monkeypatch.setattr(run, "handle_signals", lambda actions: None)  # leave pytest's signal handlers alone
    with ExitStack() as stack:
        run._connect_event_sources_to_inbox(node.inbox, PodSources((), node.health), stack)
        node.hotplug(2, event=False)
        events.queue.put("offline cpu2")
        wait_until(lambda: node.inbox.has_changes)
        node.run()
    assert str(node.state.grants.cpu.default) == "0,3-7"


def test_periodic_resync_detects_missed_hotplug_event(node):
    for _ in range(2):
        node.hotplug(2, event=False)
        node.call("look")
        assert node.manager.managers.machine.topology.all == node.online


def test_idle_node_causes_no_writes_or_reports(node):
    before = len(node.writes), len(node.reports), len(node.answers)
    node.notify(ChangedInput.MACHINE)
    node.call("look")
    node.call("release", apply=False)
    node.call("repair", directory=str(node.directory.resolve()))
    assert (len(node.writes), len(node.reports), len(node.answers)) == before
    assert node.cgroup_cpus("db") == "1"


# --- modes ---


@pytest.mark.long(light=True)
def test_node_stays_in_released_mode_until_resume_command(node):
    node.hotplug(7)
    planned = node.call("release", apply=False)["changes"]
    assert "0-6" in {each["settings"].get("cpus") for each in planned}
    assert node.call("release", apply=True)["changes"] == planned
    node.call("pause", on=True)
    node.restart()
    assert (node.cgroup_cpus("db"), node.reports[-1].policies.cpu) == ("0-6", "none")
    node.hotplug(7)
    node.apply("web")
    assert (node.cgroup_cpus("db"), node.granted()) == ("0-7", {"db": "1"})
    node.call("pause", on=False)
    assert (node.cgroup_cpus("db"), node.granted()) == ("1", {"db": "1", "web": "2"})


def test_status_shows_no_exclusive_containers_after_release_command(node):
    node.call("release", apply=True)
    for status in (node.call("status"), node.views.read()[1].status()):
        (container,) = status["pods"][0]["containers"]
        assert (status["released"], status["paused"], container["isolation"], container["cpus"]) == (
            True,
            True,
            "host",
            "0-7",
        )
        text = "\n".join(format_node_status(status))
        assert "released" in text
        assert "exclusive" not in text


def test_paused_agent_keeps_pods_pinned_but_offers_no_cpus(node):
    node.call("pause", on=True)
    manifest = (node.folder / "manifests/db.json").read_text().replace('"db"', '"web"')
    assert not node.call("explain", manifest=manifest)["pods"][0]["json"]["admitted"]
    assert (node.cgroup_cpus("db"), node.offered_cpus(), node.call("status")["released"]) == ("1", 0, False)


# --- reports ---


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(("fault", "clock_step"), [("", 0), ("", -3600), ("full", 0), ("slow", -3600)])
def test_report_generation_keeps_increasing_across_crashes(node, fault, clock_step):
    node.disk.fault = fault
    for gib in (1, 3, 5):
        node.sighup(kubeReserved={"memory": f"{gib}Gi"})
        assert node.reports[-1].reserved["memory"].value() // GIB == 4 + gib
        node.configure(kubeReserved={"memory": f"{gib + 1}Gi"})
        node.now += clock_step
        node.restart(lose_writes=True)
        assert node.reports[-1].reserved["memory"].value() // GIB == 5 + gib
    node.assert_reports_ordered()


@pytest.mark.parametrize("content", [b"", b"\xff" * 99])
def test_report_generation_increases_after_upgrade_with_unreadable_epoch(node, content):
    (node.directory / "report_epoch").write_bytes(content)
    node.now = 0
    node.restart()
    assert node.reports[-1].stamp > node.state.stamp


def test_node_service_and_published_reports_share_one_generation(node):
    feed = OccupancyFeed(NodeIdentity("node"))
    feed.get_report(node.views.read()[1])
    node.call("pause", on=True)
    node.call("pause", on=False)
    assert feed.get_report(node.views.read()[1]).stamp == node.reports[-1].stamp


# --- adoption and enforcement ---


class Kubelet:
    """A pod source that has not responded yet."""

    name = "kubelet"
    current = SourceView()

    def view(self) -> SourceView:
        return self.current


def test_pod_gets_one_kubernetes_event_per_state_change(node):
    node.sources = [kubelet := Kubelet()]
    kubelet.current = SourceView((DesiredPod(pod("api", cpu="1"), "kubelet"),), synced=True, heard=1.0)
    node.events.clear()
    node.restart()
    node.hotplug(2)
    node.call("look")
    node.hotplug(2)
    assert [event.reason for event in node.events] == ["CPUsOffline", "Restored"]
    kubelet.current = replace(
        kubelet.current, wanted=(*kubelet.current.wanted, DesiredPod(pod("job"), "kubelet", terminal=True))
    )
    node.notify()
    assert [each.name for each in node.reports[-1].bound] == ["pod-api", "pod-job"]


def set_cpus(node: Simulation, uid: str, cpus: str, mems: int | None = None) -> None:
    node.groups.write(
        node.groups.find()[ContainerCgroup(uid, "app", "1")], Settings(cpus=CPUSet.parse(cpus), mems=mems)
    )


def test_running_container_keeps_cpuset_when_pod_source_syncs_late(node):
    node.sources = [kubelet := Kubelet()]
    node.configure(memoryManagerPolicy="Static", reservedMemory=[{"numaNode": 0, "limits": {"memory": "100Mi"}}])
    node.groups.run(["db", "old", "small"])
    set_cpus(node, "old", "6-7")
    set_cpus(node, "small", "0,2-5", mems=0b10)
    node.restart()
    assert failing_checks(node) == ["source-kubelet"]
    wanted = tuple(DesiredPod(each, "kubelet", running="app") for each in (pod("old"), pod("small", cpu="500m")))
    kubelet.current = SourceView(wanted, synced=True, heard=1.0)
    node.notify()
    assert (node.granted()["old"], node.cgroup_cpus("old")) == ("6-7", "6-7")
    assert [block.nodes for block in node.state.grants.memory.entries["small"]["app"]] == [0b10]


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("lost", [NAME, f"{NAME}*"], ids=["newest", "all"])
def test_containers_stay_pinned_when_state_is_lost_on_failing_disk(node, fault, lost):
    set_cpus(node, "db", "6")
    for path in node.directory.glob(lost):
        path.unlink()
    node.disk.fault = fault
    node.restart()
    node.sighup()
    assert node.cgroup_cpus("db") == "6"
    node.heal()
    assert (node.granted(), node.cgroup_cpus("db")) == ({"db": "6"}, "6")


@pytest.mark.parametrize("fault", ["", "full"])
def test_drift_is_repaired_periodically_even_if_state_writes_fail(node, fault):
    node.sighup(enforcement={"periodSeconds": 0.000001})
    node.disk.fault = fault
    node.apply("web")
    set_cpus(node, "db", "0-7")
    node.run()
    assert node.cgroup_cpus("db") == "1"
    assert len(node.views.read()[1].drift) == 1


def test_failed_enforcement_is_retried_by_the_next_iteration(node):
    node.groups.observe = crash_once(node.groups.observe)
    set_cpus(node, "db", "0-7")
    node.notify(ChangedInput.CGROUPS)
    assert failing_checks(node) == ["enforcement"]
    node.run()
    assert (node.cgroup_cpus("db"), failing_checks(node)) == ("1", [])
