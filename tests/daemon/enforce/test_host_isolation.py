"""Host isolation in the running loop, and the commands that restore the host without an agent."""

import errno
import itertools
import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import PurePosixPath

import click
import pytest
from click.testing import CliRunner

from pinfold.commands import doctor, release
from pinfold.commands.checkpoint import command as checkpoint
from pinfold.commands.explain import command as explain
from pinfold.commands.status import format_node_status
from pinfold.config.load import load
from pinfold.config.schema import Config
from pinfold.daemon.enforce import host_isolation
from pinfold.daemon.enforce.host_isolation import HostIsolation
from pinfold.daemon.gate.plugin import StartGate
from pinfold.daemon.gate.specs import GateOptions
from pinfold.daemon.pins import confined_units
from pinfold.daemon.pins.confined_units import ConfinedUnits
from pinfold.daemon.requests.queries import ControlQueries
from pinfold.enforcement.formats.nri import ContainerEvent, Event, NRIContainer
from pinfold.isolation.isolator import Isolator
from pinfold.isolation.rules.cpus import workload_cgroups
from pinfold.model.pod import QOSClass
from pinfold.startup.preflight import setting_warnings
from pinfold.status.series import Counters
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.daemon.simulation import Simulation
from tests.harness.faults import nothing
from tests.harness.start_gate import loop_access
from tests.harness.waiting import wait_until
from tests.isolation.scripted_host import ScriptedHost

WITHOUT_1 = "0,2-7"


class Node(Simulation):
    def __init__(self, folder):
        super().__init__(folder)
        self.host, self.enforces = ScriptedHost(folder / "root"), True
        self.reads_units = False
        self.original = self.host.values()
        self.configure(enforcement={"hostIsolation": True})

    def start(self):
        workloads = workload_cgroups(PurePosixPath("pinfold"))
        isolator = self.host.isolator()
        self.outputs["host"] = host = HostIsolation(isolator, lambda: workloads, enforces=self.enforces)
        self.inputs["units"] = (
            ConfinedUnits(isolator, lambda: workloads, host.confinements) if self.reads_units else None
        )
        super().start()

    def kill(self, **how):
        self.outputs["host"].stop()
        super().kill(**how)

    def until(self, done):
        return wait_until(lambda: done(status := self.call("status")) and status, lambda: str(self.call("status")))

    def settled(self):
        return self.until(lambda status: "pending" not in isolation_states(status).values())

    def until_restored(self):
        wait_until(lambda: not self.host.record.exists(), "the restore")
        assert self.host.values() == self.original

    def start_container(self, name, seconds):
        """Create and start a container, as with `nri.required`. Return the CPUs in its spec."""
        options = GateOptions(socket=self.host.state / "nri.sock", wait_seconds=seconds, required=True)
        loop = loop_access(self.manager, self.enforcement, wait_for_host=self.outputs["host"].wait_until_applied)
        gate = StartGate(options, loop, Counters())
        container = NRIContainer("1", "app", name, name, QOSClass.GUARANTEED, 0)
        spec = gate.handle_event(ContainerEvent(Event.CREATE_CONTAINER, name, container.qos, container))
        gate.handle_event(ContainerEvent(Event.START_CONTAINER, name, container.qos, container))
        return str(spec.cpus)


def isolation_states(status):
    return {name: part["state"] for name, part in status["hostIsolation"]["parts"].items()}


@pytest.fixture
def node(tmp_path):
    """A node whose pod `db` has CPU 1."""
    node = Node(tmp_path)
    node.start()
    node.apply("db")
    node.settled()
    yield node
    node.kill()


@pytest.mark.parametrize(("value", "is_on"), [(True, True), ({}, True), (False, False), (None, False)])
def test_host_isolation_key_accepts_boolean_or_section(value, is_on):
    section = Config.model_validate({"enforcement": {"hostIsolation": value}}).enforcement.hostIsolation
    assert (section is not None and section.services and section.interrupts and section.workqueues) == is_on


def test_host_cpuset_is_updated_when_exclusive_allocations_change(node):
    assert node.host.values()["system.slice"] == WITHOUT_1
    node.apply("cache", cpu="2")
    status = node.settled()
    assert (node.host.values()["system.slice"], status["hostIsolation"]["cpus"]) == ("0,4-7", "1-3")
    expected = (
        "host isolation (CPUs 1-3): services isolated; interrupts isolated except IRQ 30 (nvme0q1); workqueues isolated"
    )
    assert expected in map(click.unstyle, format_node_status(status))
    node.delete("db")
    node.delete("cache")
    node.until_restored()


def test_host_cpuset_excludes_isolcpus(node):
    node.host.put("sys/devices/system/cpu/isolated", "6-7")
    node.restart()
    node.settled()
    assert node.host.values()["system.slice"] == "0,2-5"


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("how", ["reload", "restart", "observe"])
def test_host_settings_are_restored_when_isolation_is_disabled(node, how):
    node.enforces = how != "observe"
    node.configure(enforcement={"hostIsolation": how == "observe"})
    node.call("reload") if how == "reload" else node.restart()
    node.until_restored()
    assert "hostIsolation" not in node.call("status")


def test_host_stays_isolated_after_agent_restart_and_pause(node):
    writes = len(node.host.writes)
    node.restart()
    node.call("pause", on=True)
    node.settled()
    assert len(node.host.writes) == writes


def test_release_command_reports_host_settings_that_were_not_restored(node):
    planned = node.call("release", apply=False)
    assert {"setting": "cgroup user.slice", "cpus": "1-4"} in planned["host"]
    assert node.host.values()["user.slice"] == "2-4"
    node.host.fail["cpumask"] = errno.EROFS
    assert node.call("release", apply=True)["failed"].keys() == {"unbound workqueues"}
    assert "workqueues are not restored" in node.call("status")["problems"][0]
    del node.host.fail["cpumask"]
    assert node.call("release", apply=True)["failed"] == {}
    assert node.host.values() == node.original


def test_host_isolation_write_failure_is_reported_as_a_non_fatal_problem(node):
    node.host.fail["default_smp_affinity"] = errno.EROFS
    node.apply("cache", cpu="2")
    assert node.start_container("cache", 60) == "2-3"
    status = node.settled()
    assert isolation_states(status) == {"services": "isolated", "interrupts": "not isolated", "workqueues": "isolated"}
    (problem,) = status["problems"]
    assert "default IRQ affinity" in problem
    assert "BindPaths=" in problem
    assert status["ready"]


def test_host_is_reported_as_not_isolated_if_saving_its_settings_fails(node):
    def full(name, number):
        if name == "write":
            raise OSError(errno.ENOSPC, "No space left on device")

    node.host.strike = full
    node.apply("cache", cpu="2")
    status = node.settled()
    assert set(isolation_states(status).values()) == {"not isolated"}
    assert ["No space left" in each for each in status["problems"]] == [True]


def test_status_lists_the_problem_of_a_pass_that_fails_during_the_query(node, monkeypatch):
    refreshed, refresh = threading.Event(), ControlQueries._refresh

    def full(name, number):
        if name == "write" and refreshed.wait(60):
            raise OSError(errno.ENOSPC, "No space left on device")

    def refresh_then_let_the_pass_fail(*arguments, **keywords):
        refresh(*arguments, **keywords)
        refreshed.set()
        wait_until(node.outputs["host"].problems)

    node.host.strike = full
    node.apply("cache", cpu="2")
    monkeypatch.setattr(ControlQueries, "_refresh", refresh_then_let_the_pass_fail)
    assert ["No space left" in each for each in node.settled()["problems"]] == [True]


def test_container_start_waits_for_host_isolation(node, monkeypatch):
    monkeypatch.setattr(host_isolation, "_WAIT_SECONDS", 60.0)
    node.host.strike = lambda name, number: time.sleep(0.02) if name == "setting" else None
    node.apply("cache", cpu="2")
    assert node.start_container("cache", 120) == "2-3"
    assert node.host.values()["workqueues"] == "0,4-7"


def test_container_does_not_wait_until_the_host_has_left_the_cpus_of_a_later_pod(node, monkeypatch):
    monkeypatch.setattr(host_isolation, "_WAIT_SECONDS", 3600.0)
    unblocked = threading.Event()
    node.host.strike = lambda name, number: unblocked.wait()
    with ThreadPoolExecutor() as pool:
        try:
            node.apply("cache", cpu="2")
            assert pool.submit(node.start_container, "db", 3600).result(30) == "1"
        finally:
            unblocked.set()


def test_container_waits_for_a_cpu_that_is_just_being_returned_to_the_host(node, monkeypatch):
    monkeypatch.setattr(host_isolation, "_WAIT_SECONDS", 60.0)
    node.host.strike = lambda name, number: time.sleep(0.05) if name == "setting" else None
    node.delete("db")
    wait_until(lambda: node.host.values()["system.slice"] == "0-7", "the first write")
    node.apply("next")
    assert node.start_container("next", 120) == "1"
    assert node.host.values()["system.slice"] == WITHOUT_1


def test_container_waits_for_a_part_that_a_reload_has_just_enabled(node, monkeypatch):
    monkeypatch.setattr(host_isolation, "_WAIT_SECONDS", 60.0)
    node.configure(enforcement={"hostIsolation": {"workqueues": False}})
    node.call("reload")
    node.settled()
    assert node.host.values()["workqueues"] == "0-7"
    node.host.strike = lambda name, number: time.sleep(0.3) if name == "setting" else None
    node.configure(enforcement={"hostIsolation": True})
    node.call("reload")
    assert node.start_container("db", 120) == "1"
    assert node.host.values()["workqueues"] == WITHOUT_1


@pytest.mark.long(light=True)
def test_hung_host_write_does_not_block_containers_or_reconcile_loop(node, monkeypatch):
    monkeypatch.setattr(host_isolation, "_STALLED_SECONDS", 0.0)
    unblocked = threading.Event()
    node.host.strike = lambda name, number: unblocked.wait()
    try:
        node.apply("cache", cpu="2")
        assert node.start_container("cache", 0.2) == "2-3"
        node.apply("third")
        status = node.until(lambda status: status["problems"])
        assert (set(isolation_states(status).values()), status["ready"]) == ({"pending"}, True)
        assert "is hanging" in status["problems"][0]
    finally:
        node.host.strike = nothing
        unblocked.set()
    assert node.settled()["hostIsolation"]["cpus"] == "1-4"


@pytest.mark.long(light=True)
def test_polling_restricts_new_or_reset_host_cgroups(node, monkeypatch):
    monkeypatch.setattr(host_isolation, "_RESYNC_SECONDS", 3600.0)
    monkeypatch.setattr(host_isolation, "_POLL_SECONDS", 0.01)
    for name, cpus, expected in (("user.slice", "1-4", "2-4"), ("machine.slice", "", WITHOUT_1)):
        node.restart()  # its first pass has nothing to write, so it schedules no second one
        node.settled()
        node.host.cgroup(name, cpus)
        wait_until(lambda name=name, expected=expected: node.host.values()[name] == expected, name)


@pytest.mark.parametrize(("name", "cpus", "expected"), [("user.slice", "1-4", "2-4"), ("machine.slice", "", WITHOUT_1)])
def test_polling_detects_cgroup_change_made_during_an_isolation_pass(node, monkeypatch, name, cpus, expected):
    monkeypatch.setattr(host_isolation, "_RESYNC_SECONDS", 3600.0)
    monkeypatch.setattr(host_isolation, "_POLL_SECONDS", 0.01)
    read, changed = node.host.read, threading.Event()

    def change_cgroup_while_irqs_are_read(path):  # a pass reads the IRQs after the cgroups
        if "/proc/irq/" in path and not changed.is_set():
            node.host.cgroup(name, cpus)
            changed.set()
        return read(path)

    node.kill()
    monkeypatch.setattr(node.host, "read", change_cgroup_while_irqs_are_read)
    node.start()
    node.settled()
    assert changed.is_set()
    wait_until(lambda: node.host.values()[name] == expected, name)


def test_external_irq_affinity_changes_are_reverted_and_reported(node, monkeypatch):
    monkeypatch.setattr(host_isolation, "_RESYNC_SECONDS", 0.0)
    monkeypatch.setattr(host_isolation, "_POLL_SECONDS", 0.01)
    node.restart()  # the running worker has already scheduled its next pass with the real interval
    node.settled()
    for _ in range(2):
        node.host.put("proc/irq/24/smp_affinity_list", "1")
        wait_until(lambda: node.host.values()["24"] == "0,2-3", "the correction")
    assert "another program" in node.until(lambda status: status["problems"])["problems"][0]


def test_idle_irq_is_named_as_pending(node):
    node.host.deliver(24, 2, count=1)
    node.apply("cache", cpu="2")
    status = node.until(lambda status: status["hostIsolation"]["parts"]["interrupts"]["pending"])
    assert any(
        "interrupts pending [waiting for IRQ 24 (eth0)]" in click.unstyle(each) for each in format_node_status(status)
    )
    assert status["problems"] == []


def test_new_slices_and_units_are_noticed_without_polling(node, monkeypatch):
    monkeypatch.setattr(host_isolation, "_RESYNC_SECONDS", 3600.0)
    monkeypatch.setattr(host_isolation, "_POLL_SECONDS", 3600.0)
    node.host.unit("aff.service")
    node.restart()
    node.settled()
    node.host.cgroup("machine.slice")
    wait_until(lambda: node.host.values()["machine.slice"] == WITHOUT_1, "the new slice")
    node.host.unit("aff.service.d/cpus.conf", "CPUAffinity=1")
    wait_until(lambda: node.host.values()["system.slice"] == "0-7", "the unit's CPU")
    node.host.cgroup("system.slice/cron.service")
    wait_until(lambda: node.host.values()["system.slice/cron.service"] == WITHOUT_1, "the new service")


@pytest.fixture(params=[False, True], ids=["without isolation", "with isolation"])
def hand_pinned(request, tmp_path):
    """An empty node with a stopped unit that is confined to CPU 1."""
    node = Node(tmp_path)
    node.reads_units, node.host.state = True, node.directory
    node.host.cgroup("user.slice")
    node.host.unit("aff.service", "CPUAffinity=1")
    enforcement = {"hostIsolation": request.param, "cgroupRoot": str(node.host.cgroups)}
    node.configure(enforcement=enforcement, state={"directory": str(node.directory)})
    node.start()
    yield node
    node.kill()


@pytest.mark.sampled(every=2)
def test_agent_and_explain_avoid_the_cpu_of_a_unit_also_after_a_reload(hand_pinned):
    node, path = hand_pinned, hand_pinned.folder / "pod.json"
    node.call("reload")
    node.apply("db", cpu="2")
    assert node.granted() == {"db": "2-3"}
    path.write_text((node.folder / "manifests/db.json").read_text())
    node.delete("db")
    words = [str(path), "--config", str(node.folder / "config.yaml"), "-o", "json"]
    for answer in (node.call("explain", manifest=path.read_text()), CliRunner().invoke(explain.command, words).output):
        assert "2-3" in str(answer)
        assert "1-2" not in str(answer)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("running", [True, False], ids=["by the agent", "while the agent is stopped"])
def test_repair_avoids_the_cpu_of_a_unit(hand_pinned, running):
    node = hand_pinned
    node.apply("db")
    node.hotplug(2)
    if running:
        node.call("repair", directory=str(node.directory.resolve()), apply=True)
    else:
        node.kill()
        words = ["repair", "--apply", "--config", str(node.folder / "config.yaml")]
        assert CliRunner().invoke(checkpoint.command, words).exit_code == 0
        node.start()
    assert node.granted() == {"db": "3"}


def test_unavoidable_conflict_is_named_once_by_status_and_by_doctor(hand_pinned):
    node = hand_pinned
    node.apply("db", cpu="7")
    text = "CPU conflict: aff.service (CPUAffinity=1) shares exclusive CPU 1 with pod default/db because it has no other CPU"
    if "hostIsolation" in node.call("status"):
        assert isolation_states(node.settled())["services"] == "not isolated"
    assert [each.rpartition(" (")[0] for each in node.call("status")["problems"]] == [text]
    findings = doctor.run_checks(load(node.folder / "config.yaml"))  # the simulated agent has no socket
    assert [(each.level, each.text) for each in findings if each.check == "host-units"] == [("warning", text)]
    node.call("release", apply=True)
    assert node.call("status")["problems"] == []


def test_unit_that_is_added_later_is_avoided(hand_pinned):
    node = hand_pinned
    # The first pass of host isolation may have read the files before the new one is written.
    node.until(lambda status: not status.get("hostIsolation") or "pending" not in isolation_states(status).values())
    node.host.unit("later.service", "AllowedCPUs=2")
    node.until(lambda _: "2" in map(str, node.manager.managers.config.confined_cpus))
    node.apply("db")
    assert node.granted() == {"db": "3"}


def test_release_command_restores_host_settings_while_agent_is_stopped(tmp_path):
    node = Node(tmp_path)
    node.start()
    node.apply("db")
    node.settled()
    node.kill()
    enforcement = {"hostIsolation": None, "backend": "none", "cgroupRoot": str(node.host.cgroups)}
    node.configure(enforcement=enforcement, state={"directory": str(node.host.state)})
    words = ["--config", str(tmp_path / "config.yaml"), "--socket", str(tmp_path / "none.sock")]
    assert "IRQ 24 (eth0): cpus 0-7" in CliRunner().invoke(release.command, words).output
    assert node.host.values()["24"] == WITHOUT_1
    assert CliRunner().invoke(release.command, [*words, "--apply"], standalone_mode=False).return_value == 0
    assert node.host.read(f"{node.host.cgroups}/user.slice/cpuset.cpus") == "1-4"
    assert (node.host.values()["24"], node.host.record.exists()) == ("0-7", False)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("hostIsolation: true", "cgroup v1"),
        ("hostIsolation: {}, backend: none", "no effect"),
        ("hostIsolation: {services: false}", ""),
    ],
)
def test_warns_if_host_isolation_cannot_work_with_configuration(tmp_path, keys, expected):
    (tmp_path / "config.yaml").write_text(f"enforcement: {{cgroupRoot: {tmp_path}, {keys}}}")
    warnings = list(setting_warnings(load(tmp_path / "config.yaml")))
    assert [expected in each for each in warnings] == [True] * bool(expected)


def test_units_that_cannot_be_read_are_a_problem_until_a_retry_succeeds(tmp_path, monkeypatch):
    node = Node(tmp_path)
    node.reads_units = True
    node.configure(enforcement={"hostIsolation": False})
    cpus = node.host.root / "sys/devices/system/node/node0/cpulist"
    original = cpus.read_text()
    node.start()
    try:
        cpus.write_text("junk")
        node.host.unit("new.service", "CPUAffinity=1")
        node.apply("db", cpu="1")
        (problem,) = node.call("status")["problems"]
        assert "the host's units are not checked" in problem
        cpus.write_text(original)
        monkeypatch.setattr(confined_units, "_RETRY_SECONDS", 0)
        node.call("look")
        assert node.call("status")["problems"] == []
    finally:
        node.kill()


def record_irq_reads(node, monkeypatch):
    """Return a set that collects the numbers of the IRQs that are read."""
    numbers, read = set(), node.host.read

    def read_and_record(path):
        if irq := re.search(r"/proc/irq/(\d+)/", path):
            numbers.add(int(irq[1]))
        return read(path)

    monkeypatch.setattr(node.host, "read", read_and_record)
    return numbers


@pytest.fixture
def many_irqs(node, monkeypatch):
    """The node with IRQs 100 to 119 on CPU 7, and without periodic passes."""
    for name in ("_WAIT_SECONDS", "_POLL_SECONDS", "_RESYNC_SECONDS"):
        monkeypatch.setattr(host_isolation, name, 3600.0)
    for number in range(100, 120):
        node.host.irq(number, "queue", "7")
    node.restart()
    node.settled()
    return node


def test_only_the_irqs_that_must_move_are_read_before_a_start(many_irqs, monkeypatch):
    numbers = record_irq_reads(many_irqs, monkeypatch)
    many_irqs.apply("cache", cpu="2")
    assert many_irqs.start_container("cache", 120) == "2-3"
    assert numbers == {24, 25, 30}
    assert many_irqs.host.values()["24"] == "0,4-7"


@pytest.mark.long(light=True)
def test_irq_that_had_moved_unseen_leaves_the_cpus_after_the_start(many_irqs, monkeypatch):
    monkeypatch.setattr(host_isolation, "_POLL_SECONDS", 0.01)
    many_irqs.host.irq(100, "queue", "3")
    many_irqs.apply("cache", cpu="2")
    wait_until(lambda: many_irqs.host.values()["100"] == "0")


@pytest.fixture
def scans(node, monkeypatch):
    """The scans of the units of the node, on which host isolation is off."""
    calls, scan = [], Isolator.read_confinements
    node.reads_units = True
    node.configure(enforcement={"hostIsolation": False})
    node.restart()
    monkeypatch.setattr(Isolator, "read_confinements", lambda *arguments: calls.append(1) or scan(*arguments))
    return calls


@pytest.mark.long(light=True)
@pytest.mark.parametrize("waiting", [None, "new", "db"], ids=["nothing waits", "a pod waits", "a resize waits"])
def test_units_are_scanned_once_for_an_allocation_and_for_nothing_else(node, scans, waiting):
    def count_scans(event, *arguments):
        scans.clear()
        node.host.put("run/systemd/reloaded", "")
        os.utime(node.host.root / "run/systemd", ns=(0, next(ticks)))  # no earlier scan is valid
        event(*arguments)
        return len(scans)

    ticks = itertools.count(1)
    assert count_scans(node.apply, "cache", "2") == 1
    if waiting:
        assert count_scans(node.apply, waiting, "7") == 0
    assert count_scans(node.apply, "web", "") == 0
    assert count_scans(node.run_containers) == 0
    assert count_scans(node.delete, "web") == 0
    assert count_scans(node.apply, "cache", "2", 2) == 0  # more memory
    assert count_scans(node.delete, "cache") == (waiting == "db")
    assert node.granted() == {"db": "1-7" if waiting == "db" else "1"}


def test_units_of_pods_do_not_outdate_a_scan(node, scans):
    def read_after_adding(unit):
        node.host.unit(unit, directory="run/systemd/transient")
        node.inputs["units"].read(BoundedCalls(), max_age_seconds=3600.0)
        return len(scans)

    units = ("job.service", f"cri-containerd-{'a' * 64}.scope", "kubepods-pod1.slice", "other.service")
    assert list(map(read_after_adding, units)) == [1, 1, 1, 2]


def test_allocation_avoids_a_unit_that_only_its_own_scan_finds(node, scans):
    node.host.unit("later.service", "AllowedCPUs=5")  # user.slice has 1-4
    node.apply("cache")
    assert (node.granted()["cache"], len(scans)) == ("6", 1)
