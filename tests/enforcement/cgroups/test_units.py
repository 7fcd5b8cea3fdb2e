"""Tests of writing settings as unit properties, with a fake systemd on a simulated kernel."""

import os
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

import pytest

from pinfold.enforcement.cgroups.errors import NoControllerError, NotEffectiveError
from pinfold.enforcement.cgroups.files import TimeLimitedCgroupFiles
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.enforcement.cgroups.systemd.client import SystemdError
from pinfold.enforcement.cgroups.units import UnitWriter
from pinfold.enforcement.processes import Process, TaskError
from pinfold.errors import BadInputError
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.pins.exec_cgroups import ExecCgroups
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.enforcement.cgroups.scripted_units import NARROW, QOS, Subtree
from tests.harness.waiting import wait_until

PLAIN = PurePosixPath("kubepods/burstable")
MAIN = ContainerCgroup("u-1", "main")


@pytest.fixture
def subtree(tmp_path: Path) -> Iterator[Subtree]:
    made = Subtree(tmp_path)
    for group in (QOS, PLAIN):
        made.hierarchy.create(group)
    with made.manager.listening():
        yield made


def test_slice_is_written_only_through_systemd(subtree: Subtree) -> None:
    subtree.writer.write(QOS, NARROW)
    assert (subtree.asked, subtree.says(QOS)) == (["SetUnitProperties"], "0-2")
    assert [name for name, _ in subtree.kernel.writes if "kubepods-burstable.slice/cpuset" in name] == [
        f"{QOS}/cpuset.cpus"
    ]
    assert subtree.writer.list_warnings() == ()


def test_cgroup_without_a_unit_is_written_directly(subtree: Subtree) -> None:
    subtree.writer.write(PLAIN, NARROW)
    subtree.writer.persist_as_properties({PLAIN: NARROW})
    assert (subtree.asked, subtree.says(PLAIN)) == ([], "0-2")


def test_falls_back_to_direct_write_when_systemd_rejects_setting(subtree: Subtree) -> None:
    subtree.refuses = "no such unit here"
    subtree.writer.write(QOS, NARROW)
    assert subtree.says(QOS) == "0-2"
    (problem,) = subtree.writer.list_warnings()
    assert problem.startswith("1 cgroup was written directly, bypassing systemd")
    assert "kubepods-burstable.slice: systemd rejected SetUnitProperties: no such unit here" in problem


def test_falls_back_to_direct_write_when_systemd_ignores_setting(subtree: Subtree) -> None:
    subtree.lost = {"AllowedCPUs"}
    subtree.writer.write(QOS, Settings(cpus=CPUSet.parse("0-2"), mems=1))
    assert (subtree.says(QOS), subtree.says(QOS, "cpuset.mems")) == ("0-2", "0")
    assert "systemd accepted AllowedCPUs, but the cgroup has a different value" in subtree.writer.list_warnings()[0]


def test_cpuset_limited_by_parent_cgroup_is_not_reported_as_systemd_problem(subtree: Subtree) -> None:
    subtree.kernel.write(subtree.kernel.root / QOS.parent / "cpuset.cpus", "4-7")
    with pytest.raises(NotEffectiveError):
        subtree.writer.write(QOS, Settings(cpus=CPUSet.parse("3-4")))
    assert subtree.says(QOS) == "3-4"
    assert subtree.writer.list_warnings() == ()


@pytest.mark.parametrize("lost", [set(), {"AllowedCPUs", "AllowedMemoryNodes"}])
def test_release_clears_the_cpuset_properties_of_units(subtree: Subtree, lost: set[str]) -> None:
    everything = CPUSet.parse("0-7")
    subtree.writer.write(QOS, Settings(cpus=everything, mems=1))
    subtree.lost = lost
    subtree.writer.clear_cpuset_properties(everything)
    assert dict(subtree.manager.calls[-1][1][2])["AllowedCPUs"] == ("ay", b"")
    assert subtree.hierarchy.observe(QOS).effective == everything
    asked = len(subtree.asked)
    subtree.writer.clear_cpuset_properties(everything)
    assert len(subtree.asked) == asked


def test_release_clears_unit_properties_left_by_previous_agent(subtree: Subtree) -> None:
    subtree.writer.clear_cpuset_properties(CPUSet.parse("0-7"), [QOS])
    assert dict(subtree.manager.calls[-1][1][2])["AllowedCPUs"] == ("ay", b"")


def test_release_continues_after_systemd_has_disabled_the_cpuset_controller(subtree: Subtree) -> None:
    subtree.writer.write(QOS, NARROW)
    subtree.lost = {"AllowedCPUs", "AllowedMemoryNodes"}
    subtree.hierarchy.create(idle := PurePosixPath("pinfold.slice/pinfold-idle.slice"))
    for path in (subtree.kernel.root / idle).glob("cpuset.*"):
        path.unlink()
    subtree.writer.clear_cpuset_properties(CPUSet.parse("0-7"), [idle])
    assert subtree.hierarchy.observe(QOS).effective == CPUSet.parse("0-7")


def test_cgroup_keeps_exact_cpu_quota_despite_systemd_rounding(subtree: Subtree) -> None:
    subtree.writer.write(QOS, Settings(quota_us=12_500))
    assert subtree.says(QOS, "cpu.max") == "12500 100000"
    subtree.writer.persist_as_properties({QOS: Settings(quota_us=12_500)})
    assert subtree.asked == ["SetUnitProperties"], "told again, systemd would round the file"
    assert subtree.writer.list_warnings() == ()


def test_correct_fractional_cpu_quota_is_not_sent_to_systemd(subtree: Subtree) -> None:
    subtree.kernel.write(subtree.kernel.root / QOS / "cpu.max", "12500 100000")
    subtree.writer.persist_as_properties({QOS: Settings(cpus=CPUSet.parse("0-2"), quota_us=12_500)})
    assert subtree.manager.calls == [("SetUnitProperties", (QOS.name, True, [("AllowedCPUs", ("ay", b"\x07"))]))]
    assert subtree.says(QOS, "cpu.max") == "12500 100000"


def test_unchanged_settings_are_sent_to_systemd_only_once(subtree: Subtree) -> None:
    for _ in range(3):
        subtree.writer.persist_as_properties({QOS: NARROW})
    assert subtree.asked == ["SetUnitProperties"]


def test_rejected_property_is_retried_in_every_iteration(subtree: Subtree) -> None:
    subtree.refuses = "not now"
    subtree.writer.write(QOS, NARROW)
    subtree.writer.persist_as_properties({QOS: NARROW})
    assert subtree.writer.list_warnings()
    subtree.refuses = ""
    subtree.writer.persist_as_properties({QOS: NARROW})
    assert (subtree.asked, subtree.writer.list_warnings()) == (["SetUnitProperties"] * 3, ())


def test_removing_cgroup_clears_related_systemd_warning(subtree: Subtree) -> None:
    subtree.refuses = "not now"
    subtree.writer.write(QOS, NARROW)
    subtree.writer.persist_as_properties({QOS: NARROW})
    subtree.writer.persist_as_properties({})
    assert subtree.writer.list_warnings() == ()


# --- pinfold exec ---


@pytest.fixture
def process() -> Iterator[Process]:
    with subprocess.Popen(["sleep", "600"]) as child:
        yield Process.from_pid(child.pid)
        child.kill()


def scope(subtree: Subtree) -> PurePosixPath:
    return PurePosixPath(r"pinfold.slice/pinfold-podu\x2d1.slice/pinfold-u-1.main.scope")


def test_parent_slice_cpu_weight_is_set_only_once(subtree: Subtree, process: Process) -> None:
    subtree.exec.create_container_cgroup(MAIN, Settings(), NARROW, process)
    subtree.manager.calls.clear()
    for _ in range(2):
        subtree.exec.set_parent_cpu_weight(6000)
    assert subtree.manager.calls == [("SetUnitProperties", ("pinfold.slice", True, [("CPUWeight", ("t", 235))]))]


def test_exec_command_runs_in_new_scope_under_pod_slice(subtree: Subtree, process: Process) -> None:
    directories = subtree.exec.create_container_cgroup(MAIN, Settings(cpus=CPUSet.parse("0-3")), NARROW, process)
    assert directories == (subtree.kernel.root / scope(subtree),)
    assert subtree.exec.list_pids(MAIN) == (process.pid,)
    assert (subtree.says(scope(subtree)), subtree.says(scope(subtree).parent)) == ("0-2", "0-3")
    assert subtree.asked.count("StartTransientUnit") == 2


def test_restarted_agent_finds_existing_systemd_units(subtree: Subtree, process: Process) -> None:
    subtree.exec.create_container_cgroup(MAIN, Settings(), NARROW, process)
    (subtree.kernel.root / "pinfold.slice/pinfold-admins.slice").mkdir()
    expected = {PodCgroup("u-1"): scope(subtree).parent, MAIN: scope(subtree)}
    for again in (ExecCgroups(subtree.hierarchy), subtree.exec):
        assert again.find() == expected
        assert again.list_running_containers("u-1") == ("main",)
        assert again.has_processes(MAIN)


def test_second_command_joins_the_existing_scope(subtree: Subtree, process: Process) -> None:
    for _ in range(2):
        subtree.exec.create_container_cgroup(MAIN, Settings(), NARROW, process)
    assert subtree.asked.count("StartTransientUnit") == 2, "slice and scope, once"


def test_pod_created_without_systemd_keeps_using_plain_cgroups(subtree: Subtree, process: Process) -> None:
    before = ExecCgroups(subtree.hierarchy)
    before.ensure_parent_cgroup()
    before.create_container_cgroup(MAIN, Settings(), NARROW)
    subtree.exec.create_container_cgroup(ContainerCgroup("u-1", "other"), Settings(), NARROW, process)
    assert set(subtree.exec.find().values()) == {PurePosixPath(f"pinfold/u-1{end}") for end in ("", "/main", "/other")}
    assert subtree.exec.remove(PodCgroup("u-1"))
    assert subtree.asked == []


def test_slice_is_stopped_only_when_it_has_no_processes(subtree: Subtree, process: Process) -> None:
    subtree.exec.create_container_cgroup(MAIN, Settings(), NARROW, process)
    assert not subtree.exec.remove(PodCgroup("u-1"))
    assert not subtree.exec.remove(MAIN)
    assert "StopUnit" not in subtree.asked
    subtree.kernel.end(process.pid)
    assert subtree.exec.remove(PodCgroup("u-1"))
    assert not subtree.hierarchy.exists(scope(subtree).parent)


def test_process_is_not_moved_if_pid_cannot_be_verified(subtree: Subtree) -> None:
    other = Process(os.getpid(), Process.from_pid(os.getpid()).started + 1)
    with pytest.raises(TaskError, match="is not the process that sent the request"):
        subtree.exec.create_container_cgroup(MAIN, Settings(), NARROW, other)
    with pytest.raises(BadInputError, match="request has no process ID"):
        subtree.exec.create_container_cgroup(MAIN, Settings(), NARROW, None)
    assert subtree.asked == []


def test_scope_rejected_by_systemd_raises_error_and_creates_no_cgroup(subtree: Subtree, process: Process) -> None:
    subtree.refuses = "not today"
    with pytest.raises(SystemdError, match="not today"):
        subtree.exec.create_container_cgroup(MAIN, Settings(), NARROW, process)
    assert subtree.exec.find() == {}


def test_slice_without_cpuset_controller_inherits_parent_cpus(subtree: Subtree) -> None:
    """The kubelet's slices have no cpuset controller until their first container starts."""
    subtree.hierarchy.write(QOS, NARROW)
    empty, plain = QOS / "kubepods-burstable-podu_1.slice", PLAIN / "podu-1"
    for group in (empty, plain):
        subtree.kernel.mkdir(subtree.kernel.root / group)
    seen = subtree.writer.observe(empty)
    assert (seen.cpus, seen.effective) == (CPUSet(), NARROW.cpus)
    with pytest.raises(NoControllerError):
        subtree.writer.observe(plain)
    subtree.refuses = "no"
    with pytest.raises(NoControllerError):
        subtree.writer.write(empty, NARROW)


def test_memory_page_migration_runs_in_the_background(tmp_path):
    subtree, migrated, ended, waiters = Subtree(tmp_path), threading.Event(), threading.Semaphore(0), []
    scope = QOS / "db.scope"
    subtree.hierarchy.create(scope)
    write = subtree.kernel.write

    def write_then_wait_for_the_migration(path, text):
        write(path, text)
        if not migrated.is_set():
            waiters.append(threading.current_thread().name)
            assert migrated.wait(60)

    subtree.kernel.write = write_then_wait_for_the_migration
    files = TimeLimitedCgroupFiles(BoundedCalls(60, ended.release), subtree.kernel)
    writer = UnitWriter(detect_hierarchy(subtree.kernel.root, files), subtree.bus, files.is_migrating_memory)
    wanted = {scope: Settings(CPUSet.parse("2"), 0b10), QOS: NARROW}
    with subtree.manager.listening():
        for group, settings in wanted.items():
            writer.write(group, settings)
        writer.persist_as_properties(wanted)
        seen = subtree.hierarchy.observe(scope)
        assert (str(seen.effective), seen.mems, subtree.manager.calls) == ("2", 0b10, [])
        wait_until(lambda: waiters == ["calls"] * 3)
        migrated.set()
        assert all(ended.acquire(timeout=30) for _ in waiters)
        writer.persist_as_properties(wanted)
    told = {body[0]: sorted(dict(body[2])) for _, body in subtree.manager.calls}
    assert told == {"db.scope": ["AllowedCPUs", "AllowedMemoryNodes"], QOS.name: ["AllowedCPUs"]}
    assert writer.list_warnings() == ()
