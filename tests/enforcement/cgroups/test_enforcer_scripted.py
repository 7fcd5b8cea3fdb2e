"""Tests of the enforcer and the exec cgroups on the simulated v2 hierarchy: order, drift, failures and the isolation gap."""

import errno
import os
from collections.abc import Iterator
from itertools import count
from pathlib import Path, PurePosixPath

import pytest

from pinfold.enforcement.cgroups.enforcer import ApplyResult, CgroupEnforcer, CgroupSnapshot, Enforcer, NoOpEnforcer
from pinfold.enforcement.cgroups.errors import NotEffectiveError, OutOfRangeError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.enforcement.rules.drift import Drift
from pinfold.enforcement.rules.intents import CgroupOptions, intent
from pinfold.enforcement.rules.write_plan import PinPlan, pins
from pinfold.model.cgroup_names import CgroupKey, CgroupNameError, ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import CPUState, Grants
from pinfold.pins.exec_cgroups import ExecCgroups
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2

DB, WEB, JOB = ContainerCgroup("e", "db"), ContainerCgroup("s", "web"), ContainerCgroup("s", "job")
SHARED = Grants(CPUState(CPUSet.parse("0-7")))
GRANTED = Grants(CPUState(CPUSet.parse("0,3-7"), {"e": {"db": CPUSet.parse("1-2")}}))


@pytest.fixture
def kernel(tmp_path: Path) -> ScriptedV2:
    return ScriptedV2(tmp_path / "cgroup")


@pytest.fixture
def hierarchy(kernel: ScriptedV2) -> Hierarchy:
    return detect_hierarchy(kernel.root, kernel)


@pytest.fixture
def groups(hierarchy: Hierarchy) -> ExecCgroups:
    found = ExecCgroups(hierarchy)
    found.ensure_parent_cgroup()
    return found


@pytest.fixture
def enforcer(hierarchy: Hierarchy, groups: ExecCgroups) -> CgroupEnforcer:
    ticks: Iterator[int] = count()
    return CgroupEnforcer(hierarchy, groups.find, lambda: float(next(ticks)))


def prepare(groups: ExecCgroups, key: ContainerCgroup, grants: Grants) -> tuple[Path, ...]:
    pod, container = (intent(each, grants, {}, CgroupOptions()).settings for each in (PodCgroup(key.pod), key))
    return groups.create_container_cgroup(key, pod, container)


def change(enforcer: Enforcer, grants: Grants) -> tuple[PinPlan, ApplyResult]:
    plan = pins(grants, {}, enforcer.observe().groups, CgroupOptions())
    return plan, enforcer.apply(plan)


def effective(enforcer: Enforcer) -> dict[CgroupKey, str]:
    return {key: str(seen.effective) for key, seen in enforcer.observe().groups.items()}


def test_cpuset_changes_are_written_once_in_safe_order(
    kernel: ScriptedV2, groups: ExecCgroups, enforcer: CgroupEnforcer
) -> None:
    for key in (DB, WEB):
        prepare(groups, key, SHARED)
    kernel.writes.clear()
    plan, applied = change(enforcer, GRANTED)
    assert [name for name, _ in kernel.writes] == [
        "pinfold/s/web/cpuset.cpus",
        "pinfold/s/cpuset.cpus",
        "pinfold/e/db/cpuset.cpus",
    ]
    assert applied == ApplyResult(written=len(plan.pins), seconds=3.0, gap_seconds=2.0)
    assert effective(enforcer) == {
        PodCgroup("e"): "0-7",
        DB: "1-2",
        PodCgroup("s"): "0,3-7",
        WEB: "0,3-7",
    }
    assert change(enforcer, GRANTED) == (PinPlan((), CPUSet.parse("1-2")), ApplyResult())
    change(enforcer, SHARED)
    assert set(effective(enforcer).values()) == {"0-7"}


def test_container_starts_on_its_allocated_cpus(
    groups: ExecCgroups, enforcer: CgroupEnforcer, kernel: ScriptedV2
) -> None:
    (directory,) = prepare(groups, DB, GRANTED)
    assert directory == kernel.root / "pinfold/e/db"
    assert kernel.read(directory / "cpuset.cpus.effective") == "1-2"
    assert change(enforcer, GRANTED)[1].written == 0


def test_drift_is_detected_reported_and_repaired(
    kernel: ScriptedV2, groups: ExecCgroups, enforcer: CgroupEnforcer
) -> None:
    for key in (DB, WEB):
        prepare(groups, key, SHARED)
    change(enforcer, GRANTED)
    assert enforcer.observe().drift == ()
    kernel.write(kernel.root / "pinfold/s/web/cpuset.cpus", "")
    kernel.write(kernel.root / "pinfold/e/db/cpuset.cpus", "0-7")
    assert set(enforcer.observe().drift) == {
        Drift(DB, "cpus", "1-2", "0-7", "unknown"),
        Drift(WEB, "cpus", "0,3-7", "0,3-7 (inherited)", "systemd"),
    }
    change(enforcer, GRANTED)
    assert enforcer.observe().drift == ()


def test_intended_cgroup_changes_are_not_reported_as_drift(groups: ExecCgroups, enforcer: CgroupEnforcer) -> None:
    prepare(groups, WEB, SHARED)
    change(enforcer, GRANTED)
    change(enforcer, SHARED)
    assert enforcer.observe().drift == ()
    groups.remove(WEB)
    assert enforcer.observe().drift == ()
    change(enforcer, GRANTED)
    prepare(groups, WEB, GRANTED)
    assert enforcer.observe().drift == ()


def test_failed_write_does_not_block_remaining_writes(
    kernel: ScriptedV2, groups: ExecCgroups, enforcer: CgroupEnforcer
) -> None:
    for key in (WEB, JOB):
        prepare(groups, key, SHARED)
    plan = pins(GRANTED, {}, enforcer.observe().groups, CgroupOptions())
    kernel.fail = {"cpuset.cpus": errno.ERANGE}
    applied = enforcer.apply(plan)
    assert applied.written == len(plan.pins) - 1
    assert {key: type(error) for key, error in applied.failed.items()} == {JOB: OutOfRangeError}
    assert effective(enforcer)[WEB] == "0,3-7"


def test_write_to_removed_cgroup_is_not_counted_as_failure(groups: ExecCgroups, enforcer: CgroupEnforcer) -> None:
    for key in (WEB, JOB):
        prepare(groups, key, SHARED)
    plan = pins(GRANTED, {}, enforcer.observe().groups, CgroupOptions())
    groups.remove(JOB)
    applied = enforcer.apply(plan)
    assert applied.gone == (JOB,)
    assert applied.failed == {}


def test_too_narrow_parent_cpuset_is_reported_for_each_affected_container(
    kernel: ScriptedV2, groups: ExecCgroups, enforcer: CgroupEnforcer
) -> None:
    prepare(groups, WEB, SHARED)
    kernel.write(kernel.root / "pinfold/cpuset.cpus", "0-3")
    _, applied = change(enforcer, SHARED)
    assert {key: type(error) for key, error in applied.failed.items()} == {
        PodCgroup("s"): NotEffectiveError,
        WEB: NotEffectiveError,
    }
    groups.ensure_parent_cgroup()  # the parent inherits all CPUs again
    assert change(enforcer, SHARED)[1].failed == {}


def test_unreadable_cgroup_does_not_prevent_reading_the_others(
    kernel: ScriptedV2, groups: ExecCgroups, enforcer: CgroupEnforcer
) -> None:
    for key in (WEB, JOB):
        prepare(groups, key, SHARED)
    (kernel.root / "pinfold/s/job/cpuset.cpus").write_text("junk")
    observation = enforcer.observe()
    assert list(observation.unreadable) == [JOB]
    assert WEB in observation.groups


def test_noop_enforcer_reads_and_writes_nothing() -> None:
    enforcer: Enforcer = NoOpEnforcer()
    assert enforcer.observe() == CgroupSnapshot()
    assert enforcer.apply(PinPlan()) == ApplyResult()


def test_container_counts_as_running_while_cgroup_has_processes(
    kernel: ScriptedV2, groups: ExecCgroups, hierarchy: Hierarchy
) -> None:
    prepare(groups, WEB, SHARED)
    prepare(groups, JOB, SHARED)
    assert not groups.has_processes(WEB)
    kernel.run(groups.container_cgroup_path(WEB), 42)
    assert groups.has_processes(WEB)
    assert groups.list_pids(WEB) == (42,)
    assert groups.list_running_containers("s") == ("web",)
    assert not groups.remove(PodCgroup("s"))
    assert groups.has_processes(WEB)
    kernel.end(42)
    assert groups.list_running_containers("s") == ()
    assert groups.remove(PodCgroup("s"))
    assert groups.find() == {}
    assert not groups.has_processes(WEB)
    assert groups.remove(WEB)


def test_unrecognized_exec_cgroups_are_ignored(groups: ExecCgroups, hierarchy: Hierarchy) -> None:
    hierarchy.create(PurePosixPath("pinfold/-odd/db"))
    hierarchy.create(PurePosixPath("pinfold/u/Not_A_Container"))
    assert groups.find() == {PodCgroup("u"): PurePosixPath("pinfold/u")}


@pytest.mark.parametrize(
    "key", [ContainerCgroup("../../x", "db"), ContainerCgroup("u", "../db"), ContainerCgroup("", "")]
)
def test_invalid_name_is_never_used_in_a_path(groups: ExecCgroups, key: ContainerCgroup) -> None:
    for action in (
        lambda: groups.create_container_cgroup(key, Settings(), Settings()),
        lambda: groups.remove(key),
        lambda: groups.has_processes(key),
    ):
        with pytest.raises(CgroupNameError):
            action()


@pytest.mark.parametrize("is_own", [True, False])
def test_read_only_agent_cgroup_is_not_reported_as_error_or_drift(kernel, groups, enforcer, is_own):
    """With nsdelegate, the kernel rejects writes to that cgroup with EPERM."""
    (directory,) = prepare(groups, WEB, SHARED)
    group = PurePosixPath(directory.relative_to(kernel.root))
    kernel.write(directory / "cpuset.cpus", "")
    kernel.run(group, os.getpid() if is_own else os.getpid() + 1)
    kernel.read_only = directory
    for grants in (GRANTED, SHARED):
        _, applied = change(enforcer, grants)
        assert list(applied.failed) == ([] if is_own else [WEB])
        assert kernel.read(directory / "cpuset.cpus.effective") == str(grants.cpu.default)
        assert enforcer.observe().drift == ()
        assert bool(change(enforcer, grants)[0].pins) != is_own
        if not is_own:
            break
