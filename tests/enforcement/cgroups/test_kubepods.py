"""Tests of finding the kubelet's cgroups on the simulated v2 hierarchy, with both drivers and both runtimes."""

from pathlib import Path, PurePosixPath

import pytest

from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.enforcement.cgroups.kubepods import locate_kubepods, scan_kubepods_cgroups
from pinfold.model.cgroup_names import ContainerCgroup, Driver, KubepodsCgroup, PodCgroup, QOSCgroup
from pinfold.model.pod import QOSClass
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.harness.cgroup_paths import pod_cgroup, qos_cgroup
from tests.harness.runtime_names import Runtime, container_leaf

DB, PAUSE, WEB = "a" * 64, "b" * 64, "c" * 64
IDS = {DB: ContainerCgroup("u-1", "db"), WEB: ContainerCgroup("u-2", "web")}


@pytest.fixture
def hierarchy(tmp_path: Path) -> Hierarchy:
    kernel = ScriptedV2(tmp_path / "cgroup")
    return detect_hierarchy(kernel.root, kernel)


def node(hierarchy: Hierarchy, driver: Driver, runtime: Runtime, root: str) -> tuple[PurePosixPath, PurePosixPath]:
    one = pod_cgroup(driver, QOSClass.GUARANTEED, "u-1", root)
    two = pod_cgroup(driver, QOSClass.BURSTABLE, "u-2", root)
    for group in (
        one / container_leaf(driver, runtime, DB) / "container",
        one / container_leaf(driver, runtime, PAUSE),
        two / container_leaf(driver, runtime, WEB),
        qos_cgroup(driver, QOSClass.BEST_EFFORT, root),
        qos_cgroup(driver, QOSClass.GUARANTEED, root) / "something-else",
        one / f"crio-conmon-{DB}.scope",
    ):
        hierarchy.create(group)
    return one, two


@pytest.mark.parametrize("root", ["/", "/kubelet"])
@pytest.mark.parametrize("runtime", Runtime)
@pytest.mark.parametrize("driver", Driver)
def test_scan_finds_pod_and_container_cgroups(
    hierarchy: Hierarchy, driver: Driver, runtime: Runtime, root: str
) -> None:
    assert locate_kubepods(hierarchy, root) is None
    one, two = node(hierarchy, driver, runtime, root)
    top = KubepodsCgroup.from_cgroup_root(driver, root)
    assert locate_kubepods(hierarchy, root) == locate_kubepods(hierarchy, "/", ["gone", "u-2"]) == top
    inner = {ContainerCgroup("u-1", "db", DB, inner=True): one / container_leaf(driver, runtime, DB) / "container"}
    assert scan_kubepods_cgroups(hierarchy, top, IDS) == {
        **(inner if driver is Driver.SYSTEMD else {}),
        QOSCgroup(QOSClass.BURSTABLE): qos_cgroup(driver, QOSClass.BURSTABLE, root),
        QOSCgroup(QOSClass.BEST_EFFORT): qos_cgroup(driver, QOSClass.BEST_EFFORT, root),
        PodCgroup("u-1"): one,
        PodCgroup("u-2"): two,
        ContainerCgroup("u-1", "db", DB): one / container_leaf(driver, runtime, DB),
        ContainerCgroup("u-2", "web", WEB): two / container_leaf(driver, runtime, WEB),
    }


def test_both_instances_of_a_restarting_container_are_found(hierarchy: Hierarchy) -> None:
    driver, runtime = Driver.SYSTEMD, Runtime.CONTAINERD
    one, _ = node(hierarchy, driver, runtime, "/")
    later = "d" * 64
    hierarchy.create(one / container_leaf(driver, runtime, later))
    found = scan_kubepods_cgroups(
        hierarchy, KubepodsCgroup.from_cgroup_root(driver), {**IDS, later: ContainerCgroup("u-1", "db")}
    )
    for instance in (DB, later):
        group = one / container_leaf(driver, runtime, instance)
        assert found[ContainerCgroup("u-1", "db", instance)] == group


def test_no_cgroups_are_found_without_a_kubelet(hierarchy: Hierarchy) -> None:
    assert scan_kubepods_cgroups(hierarchy, KubepodsCgroup.from_cgroup_root(Driver.CGROUPFS), IDS) == {}


def test_a_users_own_cgroups_are_not_taken_for_the_kubelets(hierarchy: Hierarchy) -> None:
    delegated = "user.slice/user-1000.slice/user@1000.service"
    hierarchy.create(delegated / pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "u-1", "/"))
    assert locate_kubepods(hierarchy, "/", ["u-1"]) is None


def test_ignores_kubepods_cgroups_of_other_kubelets_and_other_cgroup_drivers(hierarchy: Hierarchy) -> None:
    for driver, root in ((Driver.CGROUPFS, "/"), (Driver.SYSTEMD, "/another")):
        hierarchy.create(pod_cgroup(driver, QOSClass.GUARANTEED, "other", root))
    node(hierarchy, Driver.SYSTEMD, Runtime.CONTAINERD, "/mine/deep")
    assert locate_kubepods(hierarchy, "/", ["u-1"]) == KubepodsCgroup.from_cgroup_root(Driver.SYSTEMD, "/mine/deep")
    assert locate_kubepods(hierarchy, "/another", ["u-1"]) == KubepodsCgroup.from_cgroup_root(
        Driver.SYSTEMD, "/another"
    )
    assert locate_kubepods(hierarchy, "/", ["new"]) == KubepodsCgroup.from_cgroup_root(Driver.CGROUPFS)
