"""Tests of the enforcer with real processes in real cgroups, checked against the affinities that the kernel reports."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath

import pytest

from agent.model.cpuset import CPUSet
from agent.model.pod import QOSClass
from agent.model.state import CPUState, Grants
from agent.node.cgroups.enforcer import Applied, CgroupEnforcer
from agent.node.cgroups.errors import CgroupError
from agent.node.cgroups.exec import ExecCgroups
from agent.node.cgroups.hierarchy import Hierarchy
from agent.node.cgroups.kubepods import find_kubepods, locate_kubepods
from agent.node.machine.processes import affinity, foreign_processes
from agent.policy.cgroups.intents import CgroupOptions, intent
from agent.policy.cgroups.names import CgroupKey, ContainerCgroup, Driver, Kubepods, PodCgroup, QOSCgroup, pod_cgroup
from agent.policy.cgroups.pins import pins
from agent.policy.cgroups.settings import Settings
from tests.node.cgroups.cgroup_parent import join, need_cpus, real_parent, sleeper

pytestmark = pytest.mark.real
PROC = Path("/proc")
DB, WEB, JOB = ContainerCgroup("e", "db"), ContainerCgroup("s", "web"), ContainerCgroup("t", "job")


@dataclass
class Corner:
    """A private cgroup subtree with `all` CPUs, of which `last` is allocated exclusively and `rest` is shared."""

    hierarchy: Hierarchy
    parent: PurePosixPath
    groups: ExecCgroups
    enforcer: CgroupEnforcer
    all: CPUSet
    last: CPUSet

    @property
    def rest(self) -> CPUSet:
        return self.all - self.last

    @property
    def shared(self) -> Grants:
        return Grants(CPUState(self.all))

    @property
    def granted(self) -> Grants:
        return Grants(CPUState(self.rest, {"e": {"db": self.last}}))

    def apply(self, grants: Grants) -> Applied:
        return self.enforcer.apply(pins(grants, {}, self.enforcer.observe().groups, CgroupOptions()))

    @contextlib.contextmanager
    def running(self, key: ContainerCgroup, grants: Grants) -> Iterator[int]:
        """Run a process in a container under these allocations, and yield its PID."""
        pod, container = (intent(each, grants, {}, CgroupOptions()).settings for each in (PodCgroup(key.pod), key))
        self.groups.prepare(key, pod, container)
        with sleeper() as pid:
            join(self.hierarchy, self.groups.group(key), pid)
            yield pid


@pytest.fixture
def corner() -> Iterator[Corner]:
    with real_parent(frozenset({"cpuset", "cpu"})) as (hierarchy, parent):
        cpus = need_cpus(2, hierarchy)
        groups = ExecCgroups(hierarchy, parent)
        enforcer = CgroupEnforcer(hierarchy, groups.find, time.monotonic)
        yield Corner(hierarchy, parent, groups, enforcer, cpus, CPUSet.of(list(cpus)[-1:]))


def allowed(*pids: int) -> list[str]:
    """Return the Cpus_allowed_list of each process."""
    return [str(affinity(pid)) for pid in pids]


def test_shared_processes_are_moved_off_exclusive_cpus_and_back(corner: Corner) -> None:
    every, rest, last = str(corner.all), str(corner.rest), str(corner.last)
    with corner.running(WEB, corner.shared) as web, corner.running(JOB, corner.shared) as job:
        assert allowed(web, job) == [every, every]
        applied = corner.apply(corner.granted)
        assert applied.failed == {}
        assert allowed(web, job) == [rest, rest]
        with corner.running(DB, corner.granted) as db:
            assert allowed(web, job, db) == [rest, rest, last]
            assert corner.apply(corner.granted) == Applied()
        corner.apply(corner.shared)
        assert allowed(web, job) == [every, every]


def test_running_container_gets_its_exclusive_cpus_after_the_others_have_left_them(corner: Corner) -> None:
    with corner.running(WEB, corner.shared) as web, corner.running(DB, corner.shared) as db:
        applied = corner.apply(corner.granted)
        assert allowed(web, db) == [str(corner.rest), str(corner.last)]
        assert 0 < applied.gap_seconds <= applied.seconds


def test_restarted_agent_finds_running_containers_and_changes_nothing(corner: Corner) -> None:
    with corner.running(WEB, corner.granted) as web, corner.running(DB, corner.granted) as db:
        corner.apply(corner.granted)
        again = ExecCgroups(corner.hierarchy, corner.parent)
        again.open()
        enforcer = CgroupEnforcer(corner.hierarchy, again.find, time.monotonic)
        seen = enforcer.observe()
        assert pins(corner.granted, {}, seen.groups, CgroupOptions()).pins == ()
        assert again.processes(DB) == (db,)
        assert again.processes(WEB) == (web,)
        assert allowed(web, db) == [str(corner.rest), str(corner.last)]


def test_external_cpuset_change_is_detected_as_drift_and_repaired(corner: Corner) -> None:
    with corner.running(WEB, corner.shared) as web, corner.running(DB, corner.granted):
        corner.apply(corner.granted)
        corner.hierarchy.write(corner.groups.group(WEB).parent, Settings(cpus=corner.all))
        corner.hierarchy.write(corner.groups.group(WEB), Settings(cpus=corner.all))
        assert allowed(web) == [str(corner.all)]
        drift = corner.enforcer.observe().drift
        assert {str(each.key): (each.written, each.found) for each in drift} == {
            "pod s": (str(corner.rest), str(corner.all)),
            "pod s container web": (str(corner.rest), str(corner.all)),
        }
        applied = corner.apply(corner.granted)
        assert allowed(web) == [str(corner.rest)]
        assert applied.gap_seconds > 0


def test_container_that_starts_before_the_next_scan_stays_off_exclusive_cpus(corner: Corner) -> None:
    corner.groups.prepare(WEB, Settings(cpus=corner.rest), Settings())
    with sleeper() as pid:
        join(corner.hierarchy, corner.groups.group(WEB), pid)
        assert allowed(pid) == [str(corner.rest)]


def test_foreign_processes_on_exclusive_cpus_are_found(corner: Corner) -> None:
    with corner.running(DB, corner.granted) as db, corner.running(WEB, corner.granted) as web, sleeper() as foreign:
        found = {each.pid for each in foreign_processes(corner.last, {db})}
        assert foreign in found
        assert not found & {db, web}


def test_parent_without_the_cpus_is_reported_for_every_affected_cgroup(corner: Corner) -> None:
    with corner.running(WEB, corner.granted):
        corner.hierarchy.write(corner.parent, Settings(cpus=corner.rest))
        assert corner.hierarchy.bounds(corner.parent)[0] == corner.rest
        failed = corner.apply(corner.shared).failed
        assert set(failed) == {PodCgroup("s"), WEB}
        assert all(str(corner.rest) in str(error) and error.hint for error in failed.values())
        corner.groups.open()
        assert corner.apply(corner.shared).failed == {}


def kubepods(corner: Corner) -> tuple[Callable[[], Mapping[CgroupKey, PurePosixPath]], PurePosixPath]:
    """Create the cgroups of a kubelet with the cgroupfs driver and containerd. On v1, the pause container has its own cpuset."""
    root = f"/{corner.parent}"
    ids = {"a" * 64: DB, "b" * 64: WEB}
    one, two = (
        pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "e", root),
        pod_cgroup(Driver.CGROUPFS, QOSClass.BURSTABLE, "s", root),
    )
    for group in (one / ("a" * 64), one / ("f" * 64), two / ("b" * 64), two / ("e" * 64)):
        corner.hierarchy.create(group)
    top = locate_kubepods(corner.hierarchy, root)
    assert top == Kubepods.below(Driver.CGROUPFS, root)
    return lambda: find_kubepods(corner.hierarchy, top, ids), two


def test_kubelet_cgroups_shrink_together_with_their_pause_containers(corner: Corner) -> None:
    find, burstable = kubepods(corner)
    enforcer = CgroupEnforcer(corner.hierarchy, find, time.monotonic)
    with sleeper() as pause:
        join(corner.hierarchy, burstable / ("e" * 64), pause)
        applied = enforcer.apply(pins(corner.granted, {}, enforcer.observe().groups, CgroupOptions()))
        assert applied.failed == {}
        assert allowed(pause) == [str(corner.rest)]
    sets = {key: str(seen.effective) for key, seen in enforcer.observe().groups.items()}
    assert sets == {
        QOSCgroup(QOSClass.BURSTABLE): str(corner.rest),
        PodCgroup("e"): str(corner.all),
        replace(DB, instance="a" * 64): str(corner.last),
        PodCgroup("s"): str(corner.rest),
        replace(WEB, instance="b" * 64): str(corner.rest),
    }


def test_a_restarted_container_keeps_its_cpus_whatever_the_order_of_stop_and_start(corner: Corner) -> None:
    root = f"/{corner.parent}"
    ids: dict[str, ContainerCgroup] = {}
    pod = pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "e", root)
    enforcer = CgroupEnforcer(
        corner.hierarchy,
        lambda: find_kubepods(corner.hierarchy, Kubepods.below(Driver.CGROUPFS, root), ids),
        time.monotonic,
    )
    first, second = pod / ("1" * 64), pod / ("2" * 64)

    def start(group: PurePosixPath) -> None:
        corner.hierarchy.create(group)
        ids[group.name] = DB
        enforcer.apply(pins(corner.granted, {}, enforcer.observe().groups, CgroupOptions()))

    start(first)
    assert corner.hierarchy.observe(first).cpus == corner.last
    start(second)  # before the first is gone
    assert corner.hierarchy.observe(first).cpus == corner.hierarchy.observe(second).cpus == corner.last
    corner.hierarchy.remove(first)
    assert corner.hierarchy.observe(second).cpus == corner.last
    corner.hierarchy.remove(second)
    start(second)  # after
    assert corner.hierarchy.observe(second).cpus == corner.last
    assert enforcer.observe().drift == ()


def test_quotas_of_a_pod_are_lifted_parent_first_and_tightened_child_first(corner: Corner) -> None:
    pod = corner.groups.group(DB).parent
    if "cpu" not in corner.hierarchy.controllers:
        pytest.skip("no cpu controller here")
    corner.groups.prepare(DB, Settings(quota_us=100_000), Settings(quota_us=50_000))
    with pytest.raises(CgroupError) if corner.hierarchy.version == 1 else contextlib.nullcontext():
        corner.hierarchy.write(corner.groups.group(DB), Settings(quota_us=150_000))
    corner.hierarchy.write(pod, Settings(quota_us=200_000))
    corner.hierarchy.write(corner.groups.group(DB), Settings(quota_us=150_000))
    assert corner.hierarchy.observe(corner.groups.group(DB)).quota_us == 150_000
