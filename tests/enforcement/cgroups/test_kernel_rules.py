"""A write of a cpuset has the same effect under the rules of each kernel."""

import errno
from pathlib import PurePosixPath

import pytest

from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.isolation.settings import HostSettings
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.pins.exec_cgroups import ExecCgroups
from tests.enforcement.cgroups.scripted_units import Subtree

SLICE = PurePosixPath("a.slice")
SERVICE = SLICE / "a.service"
FIRST_NODE = Settings(CPUSet.parse("1-2"), 0b01)
SECOND_NODE = Settings(CPUSet.parse("4-6"), 0b10)


@pytest.fixture(params=[(5, 10), (6, 1), (7, 3)], ids=["5.10", "6.1", "7.3"])
def tree(request, tmp_path):
    tree = Subtree(tmp_path)
    tree.kernel.linux = request.param
    tree.hierarchy.create(SERVICE / "inner")
    tree.kernel.run(SERVICE / "inner", 42)
    return tree


def test_probe_detects_the_rule_and_leaves_no_cgroup(tree):
    assert tree.hierarchy.children_block_parents() == (tree.kernel.linux == (5, 10))
    assert tree.kernel.children(tree.kernel.root) == [SLICE.name]


def test_failed_probe_assumes_the_rule(tree):
    tree.kernel.fail["cpuset.cpus"] = errno.EIO
    assert tree.hierarchy.children_block_parents()


def test_slice_moves_to_another_numa_node_and_its_descendants_keep_their_settings(tree):
    for group in (SLICE, SERVICE, SERVICE / "inner"):
        tree.hierarchy.write(group, FIRST_NODE)
    with tree.manager.listening():
        tree.writer.write(SLICE, SECOND_NODE)
    assert tree.writer.list_warnings() == ()
    for group in (SERVICE, SERVICE / "inner"):
        assert tree.hierarchy.read_effective_cpuset(group) == (SECOND_NODE.cpus, SECOND_NODE.mems)
        assert (tree.says(group), tree.says(group, "cpuset.mems")) == ("1-2", "0")


def test_second_container_of_pinfold_exec_starts_after_a_pool_change(tree):
    groups = ExecCgroups(tree.hierarchy)
    groups.create_container_cgroup(ContainerCgroup("pod", "a"), Settings(CPUSet.parse("0-7")), FIRST_NODE)
    (path,) = groups.create_container_cgroup(ContainerCgroup("pod", "b"), Settings(CPUSet.parse("0-6")), SECOND_NODE)
    assert tree.kernel.read(path / "cpuset.mems.effective") == "1"


def test_kubelet_can_still_change_the_cpus_of_the_parent_of_a_pod(tree):
    for group in (SLICE, SERVICE):
        tree.hierarchy.write(group, Settings(CPUSet.parse("0-5")))
    tree.hierarchy.write(SERVICE / "inner", FIRST_NODE)
    tree.hierarchy.write(SERVICE, Settings(CPUSet.parse("0-3")))
    tree.kernel.write(tree.kernel.root / SLICE / "cpuset.cpus", "0-7")
    assert tree.says(SLICE, "cpuset.cpus.effective") == "0-7"


def test_host_isolation_restricts_a_slice_whose_service_has_a_cpuset(tree, tmp_path):
    tree.hierarchy.write(SERVICE, Settings(CPUSet.parse("0-3")))
    host = HostSettings(tmp_path, tree.kernel.root, tree.kernel)
    host.write(host.read_setting((IsolationTarget.SERVICES, SLICE.name)), CPUSet.parse("0,3-7"))
    assert (tree.says(SERVICE), tree.says(SERVICE, "cpuset.cpus.effective")) == ("0-3", "0,3")
