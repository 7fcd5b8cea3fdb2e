"""Migration back to the kubelet: QoS and pod cgroups are reset to all CPUs, while containers keep their cpusets."""

from pathlib import Path

import pytest

from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.enforcement.cgroups.kubepods import locate_kubepods
from pinfold.model.cgroup_names import Driver
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from pinfold.tools.installation.unpin import find_cpu_restricted_cgroups, reset_cpusets_to_all_cpus
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.harness.cgroup_paths import pod_cgroup, qos_cgroup
from tests.harness.runtime_names import Runtime, container_leaf

ALL, SHARED, OWN = (CPUSet.parse(text) for text in ("0-7", "0-1,5-7", "2-3"))


@pytest.fixture
def hierarchy(tmp_path: Path) -> Hierarchy:
    kernel = ScriptedV2(tmp_path / "cgroup")
    return detect_hierarchy(kernel.root, kernel)


@pytest.mark.parametrize("driver", Driver)
def test_resetting_parent_cpusets_leaves_container_cpusets_unchanged(hierarchy: Hierarchy, driver: Driver) -> None:
    burstable, shared = qos_cgroup(driver, QOSClass.BURSTABLE), pod_cgroup(driver, QOSClass.BURSTABLE, "u-1")
    exclusive, untouched = (pod_cgroup(driver, QOSClass.GUARANTEED, uid) for uid in ("u-2", "u-3"))
    leaves = {pod / container_leaf(driver, Runtime.CONTAINERD, "a" * 64): pod for pod in (shared, exclusive, untouched)}
    for leaf in leaves:
        hierarchy.create(leaf)
    for group, cpus in ((burstable, SHARED), (shared, SHARED), (exclusive, SHARED | OWN)):
        hierarchy.write(group, Settings(cpus=cpus))
    for leaf, pod in leaves.items():
        hierarchy.write(leaf, Settings(cpus=OWN if pod == exclusive else SHARED))
    before = {leaf: hierarchy.observe(leaf).effective for leaf in leaves}
    narrow = find_cpu_restricted_cgroups(hierarchy, ALL, locate_kubepods(hierarchy))
    assert narrow[0] == burstable
    assert set(narrow) == {burstable, shared, exclusive}  # the third pod inherits its parent's cpuset
    reset_cpusets_to_all_cpus(hierarchy, narrow, ALL)
    assert {hierarchy.observe(group).effective for group in (burstable, shared, exclusive, untouched)} == {ALL}
    assert {leaf: hierarchy.observe(leaf).effective for leaf in leaves} == before
    assert find_cpu_restricted_cgroups(hierarchy, ALL, locate_kubepods(hierarchy)) == []


def test_no_cpuset_is_reset_when_there_are_no_kubelet_cgroups(hierarchy: Hierarchy) -> None:
    assert find_cpu_restricted_cgroups(hierarchy, ALL, locate_kubepods(hierarchy)) == []
