"""Tests of the enforcer with real processes in real cgroups, checked against the affinities that the kernel reports."""

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath

import pytest

from pinfold.enforcement.cgroups.enforcer import ApplyResult, CgroupEnforcer
from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.kubepods import locate_kubepods, scan_kubepods_cgroups
from pinfold.enforcement.processes import find_host_processes_on_cpus, read_cpu_affinity
from pinfold.enforcement.rules.intents import CgroupOptions, intent
from pinfold.enforcement.rules.write_plan import pins
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, Driver, KubepodsCgroup, PodCgroup, QOSCgroup
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from pinfold.model.state import CPUState, Grants
from pinfold.pins.exec_cgroups import ExecCgroups
from tests.enforcement.cgroups.cgroup_parent import join, need_cpus, real_parent, sleeper
from tests.harness.cgroup_paths import pod_cgroup

pytestmark = pytest.mark.real
PROC = Path("/proc")
DB, WEB, JOB = ContainerCgroup("e", "db"), ContainerCgroup("s", "web"), ContainerCgroup("t", "job")


@dataclass
class Subtree:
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

    def apply(self, grants: Grants) -> ApplyResult:
        return self.enforcer.apply(pins(grants, {}, self.enforcer.observe().groups, CgroupOptions()))

    @contextlib.contextmanager
    def running(self, key: ContainerCgroup, grants: Grants) -> Iterator[int]:
        """Run a process in a container under these allocations, and yield its PID."""
        pod, container = (intent(each, grants, {}, CgroupOptions()).settings for each in (PodCgroup(key.pod), key))
        self.groups.create_container_cgroup(key, pod, container)
        with sleeper() as pid:
            join(self.hierarchy, self.groups.container_cgroup_path(key), pid)
            yield pid


@pytest.fixture
def subtree() -> Iterator[Subtree]:
    with real_parent(frozenset({"cpuset", "cpu"})) as (hierarchy, parent):
        cpus = need_cpus(2, hierarchy)
        groups = ExecCgroups(hierarchy, parent)
        enforcer = CgroupEnforcer(hierarchy, groups.find, time.monotonic)
        yield Subtree(hierarchy, parent, groups, enforcer, cpus, CPUSet.of(list(cpus)[-1:]))


def allowed_cpus(*pids: int) -> list[str]:
    """Return the Cpus_allowed_list of each process."""
    return [str(read_cpu_affinity(pid)) for pid in pids]


def test_shared_containers_follow_changes_to_the_shared_pool(subtree: Subtree) -> None:
    every, rest, last = str(subtree.all), str(subtree.rest), str(subtree.last)
    with subtree.running(WEB, subtree.shared) as web, subtree.running(JOB, subtree.shared) as job:
        assert allowed_cpus(web, job) == [every, every]
        applied = subtree.apply(subtree.granted)
        assert applied.failed == {}
        assert allowed_cpus(web, job) == [rest, rest]
        with subtree.running(DB, subtree.granted) as db:
            assert allowed_cpus(web, job, db) == [rest, rest, last]
            assert subtree.apply(subtree.granted) == ApplyResult()
        subtree.apply(subtree.shared)
        assert allowed_cpus(web, job) == [every, every]


def test_shared_containers_are_moved_before_cpus_become_exclusive(subtree: Subtree) -> None:
    with subtree.running(WEB, subtree.shared) as web, subtree.running(DB, subtree.shared) as db:
        applied = subtree.apply(subtree.granted)
        assert allowed_cpus(web, db) == [str(subtree.rest), str(subtree.last)]
        assert 0 < applied.gap_seconds <= applied.seconds


def test_restarted_agent_finds_running_containers_and_changes_nothing(subtree: Subtree) -> None:
    with subtree.running(WEB, subtree.granted) as web, subtree.running(DB, subtree.granted) as db:
        subtree.apply(subtree.granted)
        again = ExecCgroups(subtree.hierarchy, subtree.parent)
        again.ensure_parent_cgroup()
        enforcer = CgroupEnforcer(subtree.hierarchy, again.find, time.monotonic)
        seen = enforcer.observe()
        assert pins(subtree.granted, {}, seen.groups, CgroupOptions()).pins == ()
        assert again.list_pids(DB) == (db,)
        assert again.list_pids(WEB) == (web,)
        assert allowed_cpus(web, db) == [str(subtree.rest), str(subtree.last)]


def test_external_cpuset_change_is_detected_as_drift_and_repaired(subtree: Subtree) -> None:
    with subtree.running(WEB, subtree.shared) as web, subtree.running(DB, subtree.granted):
        subtree.apply(subtree.granted)
        subtree.hierarchy.write(subtree.groups.container_cgroup_path(WEB).parent, Settings(cpus=subtree.all))
        subtree.hierarchy.write(subtree.groups.container_cgroup_path(WEB), Settings(cpus=subtree.all))
        assert allowed_cpus(web) == [str(subtree.all)]
        drift = subtree.enforcer.observe().drift
        assert {str(each.key): (each.written, each.found) for each in drift} == {
            "pod s": (str(subtree.rest), str(subtree.all)),
            "pod s container web": (str(subtree.rest), str(subtree.all)),
        }
        applied = subtree.apply(subtree.granted)
        assert allowed_cpus(web) == [str(subtree.rest)]
        assert applied.gap_seconds > 0


def test_new_container_avoids_exclusive_cpus_before_the_next_scan(subtree: Subtree) -> None:
    subtree.groups.create_container_cgroup(WEB, Settings(cpus=subtree.rest), Settings())
    with sleeper() as pid:
        join(subtree.hierarchy, subtree.groups.container_cgroup_path(WEB), pid)
        assert allowed_cpus(pid) == [str(subtree.rest)]


def test_host_processes_on_exclusive_cpus_are_detected(subtree: Subtree) -> None:
    with subtree.running(DB, subtree.granted) as db, subtree.running(WEB, subtree.granted) as web, sleeper() as foreign:
        found = {each.pid for each in find_host_processes_on_cpus(subtree.last, {db})}
        assert foreign in found
        assert not found & {db, web}


def test_too_narrow_parent_cpuset_is_reported_for_each_affected_cgroup(subtree: Subtree) -> None:
    with subtree.running(WEB, subtree.granted):
        subtree.hierarchy.write(subtree.parent, Settings(cpus=subtree.rest))
        assert subtree.hierarchy.read_effective_cpuset(subtree.parent)[0] == subtree.rest
        failed = subtree.apply(subtree.shared).failed
        assert set(failed) == {PodCgroup("s"), WEB}
        assert all(str(subtree.rest) in str(error) and error.hint for error in failed.values())
        subtree.groups.ensure_parent_cgroup()
        assert subtree.apply(subtree.shared).failed == {}


def kubepods(subtree: Subtree) -> tuple[Callable[[], Mapping[CgroupKey, PurePosixPath]], PurePosixPath]:
    """Create the cgroups of a kubelet with the cgroupfs driver and containerd. On v1, the pause container has its own cpuset."""
    root = f"/{subtree.parent}"
    ids = {"a" * 64: DB, "b" * 64: WEB}
    one, two = (
        pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "e", root),
        pod_cgroup(Driver.CGROUPFS, QOSClass.BURSTABLE, "s", root),
    )
    for group in (one / ("a" * 64), one / ("f" * 64), two / ("b" * 64), two / ("e" * 64)):
        subtree.hierarchy.create(group)
    top = locate_kubepods(subtree.hierarchy, root)
    assert top == KubepodsCgroup.from_cgroup_root(Driver.CGROUPFS, root)
    return lambda: scan_kubepods_cgroups(subtree.hierarchy, top, ids), two


def test_shrinking_kubelet_cgroups_also_restricts_pause_containers(subtree: Subtree) -> None:
    find, burstable = kubepods(subtree)
    enforcer = CgroupEnforcer(subtree.hierarchy, find, time.monotonic)
    with sleeper() as pause:
        join(subtree.hierarchy, burstable / ("e" * 64), pause)
        applied = enforcer.apply(pins(subtree.granted, {}, enforcer.observe().groups, CgroupOptions()))
        assert applied.failed == {}
        assert allowed_cpus(pause) == [str(subtree.rest)]
    sets = {key: str(seen.effective) for key, seen in enforcer.observe().groups.items()}
    assert sets == {
        QOSCgroup(QOSClass.BURSTABLE): str(subtree.rest),
        PodCgroup("e"): str(subtree.all),
        replace(DB, instance="a" * 64): str(subtree.last),
        PodCgroup("s"): str(subtree.rest),
        replace(WEB, instance="b" * 64): str(subtree.rest),
    }


def test_restarted_container_keeps_exclusive_cpus_in_any_event_order(subtree: Subtree) -> None:
    root = f"/{subtree.parent}"
    ids: dict[str, ContainerCgroup] = {}
    pod = pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "e", root)
    enforcer = CgroupEnforcer(
        subtree.hierarchy,
        lambda: scan_kubepods_cgroups(subtree.hierarchy, KubepodsCgroup.from_cgroup_root(Driver.CGROUPFS, root), ids),
        time.monotonic,
    )
    first, second = pod / ("1" * 64), pod / ("2" * 64)

    def start(group: PurePosixPath) -> None:
        subtree.hierarchy.create(group)
        ids[group.name] = DB
        enforcer.apply(pins(subtree.granted, {}, enforcer.observe().groups, CgroupOptions()))

    start(first)
    assert subtree.hierarchy.observe(first).cpus == subtree.last
    start(second)  # before the first is gone
    assert subtree.hierarchy.observe(first).cpus == subtree.hierarchy.observe(second).cpus == subtree.last
    subtree.hierarchy.remove(first)
    assert subtree.hierarchy.observe(second).cpus == subtree.last
    subtree.hierarchy.remove(second)
    start(second)  # after
    assert subtree.hierarchy.observe(second).cpus == subtree.last
    assert enforcer.observe().drift == ()


def test_cpu_quota_can_be_raised_by_updating_parent_cgroup_first(subtree: Subtree) -> None:
    pod = subtree.groups.container_cgroup_path(DB).parent
    if "cpu" not in subtree.hierarchy.controllers:
        pytest.skip("no cpu controller here")
    subtree.groups.create_container_cgroup(DB, Settings(quota_us=100_000), Settings(quota_us=50_000))
    with pytest.raises(CgroupError) if subtree.hierarchy.version == 1 else contextlib.nullcontext():
        subtree.hierarchy.write(subtree.groups.container_cgroup_path(DB), Settings(quota_us=150_000))
    subtree.hierarchy.write(pod, Settings(quota_us=200_000))
    subtree.hierarchy.write(subtree.groups.container_cgroup_path(DB), Settings(quota_us=150_000))
    assert subtree.hierarchy.observe(subtree.groups.container_cgroup_path(DB)).quota_us == 150_000
