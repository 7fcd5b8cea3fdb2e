"""On cgroup v2, shared containers follow their parents. The kernel and systemd are fakes; `vm:kubelet` has the real ones."""

import errno
import os
import random
from contextlib import ExitStack

import pytest

from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import ConfiguredRules
from pinfold.errors import AgentError
from pinfold.model.cgroup_names import ContainerCgroup, Driver, KubepodsCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from tests.daemon.scripted_node import iterate
from tests.daemon.systemd_node import BEST_EFFORT, BURSTABLE, KERNELS, OLD_LINUX, SystemdNode, pin_pod
from tests.policies.nodes import machine, managers
from tests.topology.sysfs.sysfs_tree import regular, write_tree

ALL, POOL = "0-7", "0,2-7"


@pytest.fixture
def node(tmp_path):
    node = SystemdNode(tmp_path)
    node.web, node.batch = node.start_pod("web", BURSTABLE), node.start_pod("batch", BEST_EFFORT)
    return node


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("neighbors", [0, 20])
def test_cost_of_a_pinned_pod_does_not_depend_on_its_neighbors(node, neighbors):
    for number in range(neighbors):
        node.start_pod(f"other{number}", (BURSTABLE, BEST_EFFORT)[number % 2])
    with node.running():
        calls, written = pin_pod(node)
        (own,) = node.containers.pop("pinned")
        assert (calls, written) == (3, {node.web.parents[1], node.batch.parents[1], own.parent, own})
        assert {node.effective(group) for (group,) in node.containers.values()} == {POOL}
        assert node.list_unapplied() == []


@pytest.mark.long(light=True)
@pytest.mark.parametrize("linux", KERNELS, ids=str)
def test_pool_change_writes_no_pod_whose_containers_all_have_exclusive_cpus(node, linux):
    node.kernel.linux = linux
    neighbors = [node.start_pod(f"other{number}", app="1") for number in range(4)]
    with node.running():
        calls, written = pin_pod(node)
        assert (calls, written & {group.parent for group in neighbors}) == (3, set())
        for group in neighbors:
            assert CPUSet.parse(node.effective(group.parent)) == CPUSet.parse(f"0,{node.effective(group)}")
        assert node.list_unapplied() == []


def test_debug_container_of_a_fully_pinned_pod_starts_in_the_shared_pool(node):
    with node.running():
        pin_pod(node)
        target = node.manager.snapshot.enforcement_target
    debug = node.cgroup(node.containers["pinned"][0].with_name(f"crio-{'d' * 64}.scope"), tasks=True)
    node.enforcement.pin_container(target, "d" * 64, ContainerCgroup("pinned", "debug"))
    assert node.effective(debug) == POOL


@pytest.mark.long(light=True)
def test_guaranteed_pod_in_the_shared_pool_is_written_but_not_its_containers(node):
    first = node.start_pod("fractions", app="0.5", side="0.2")
    with node.running():
        _, written = pin_pod(node)
    assert (first.parent in written, written & set(node.containers["fractions"])) == (True, set())
    assert node.effective(first) == POOL


@pytest.mark.long(light=True)
def test_upgrade_and_rollback_keep_every_container_in_the_shared_pool(node):
    with node.running(inherits=False):
        pin_pod(node)
    assert node.configured(node.web) == POOL
    with node.running():
        assert [node.configured(group) for group in (node.web, node.web.parent)] == [ALL, ALL]
        assert (node.effective(node.web), node.list_unapplied()) == (POOL, [])
    with node.running(inherits=False):
        assert (node.configured(node.web), node.list_unapplied()) == (POOL, [])


@pytest.mark.sampled(every=2, first=1)
@pytest.mark.parametrize("level", [0, 1, 2], ids=["container", "pod", "QoS class"])
@pytest.mark.parametrize("cpus", ["1", "0-3"])
def test_cpuset_of_another_program_is_reverted_and_reported(node, level, cpus):
    with node.running():
        pin_pod(node)
        node.look()
        node.kernel.write(node.kernel.root / (node.web, *node.web.parents)[level] / "cpuset.cpus", cpus)
        node.look()
        assert (node.effective(node.web), node.list_unapplied()) == (POOL, [])
        assert node.daemon._outputs.publisher.snapshots.read()[1].drift


def test_containers_get_their_own_cpusets_while_their_parent_cannot_be_written(tmp_path, monkeypatch):
    node = SystemdNode(tmp_path)
    node.top = KubepodsCgroup.from_cgroup_root(Driver.CGROUPFS)
    web, batch = node.start_pod("web", BURSTABLE), node.start_pod("batch", BEST_EFFORT)
    write = node.kernel.write

    def reject(path, text):
        if str(path).endswith("burstable/cpuset.cpus"):
            raise OSError(errno.EIO, "I/O error")
        write(path, text)

    with node.running(has_systemd=False):
        with monkeypatch.context() as patch:
            patch.setattr(node.kernel, "write", reject)
            pin_pod(node)
            assert (node.effective(web.parents[1]), node.effective(web)) == (ALL, POOL)
            assert (node.configured(batch), node.list_unapplied()) == ("", [])
        node.look()
        node.look()
        assert (node.configured(web), node.effective(web)) == (ALL, POOL)


def test_containers_keep_the_pool_when_systemd_reverts_a_parent_that_it_has_not_stored(node):
    with node.running():
        node.systemd.refuses = "not now"
        pin_pod(node)
    node.kernel.write(node.kernel.root / node.web.parents[1] / "cpuset.cpus", ALL)
    assert node.effective(node.web) == POOL


@pytest.mark.parametrize(("driver", "configured"), [(Driver.SYSTEMD, POOL), (Driver.CGROUPFS, "")])
def test_without_access_to_systemd_only_the_cgroupfs_driver_allows_inheritance(tmp_path, driver, configured):
    node = SystemdNode(tmp_path)
    node.top = KubepodsCgroup.from_cgroup_root(driver)
    web = node.start_pod("web", BURSTABLE)
    with node.running(has_systemd=False):
        pin_pod(node)
    assert (node.configured(web), node.effective(web)) == (configured, POOL)


def test_cpus_of_a_foreign_partition_do_not_make_shared_containers_unapplied(node):
    with node.running():
        node.kernel.partition(node.cgroup("other.slice"), "7")
        node.look()
        assert (node.effective(node.web), node.list_unapplied()) == ("0-6", [])


def test_container_that_starts_before_its_qos_cgroup_is_written_stays_off_exclusive_cpus(node):
    with node.running():
        pin_pod(node)
        node.kernel.linux = (7, 3)  # can clear a cpuset
        node.kernel.write(node.kernel.root / node.web.parents[1] / "cpuset.cpus", "")  # as after a boot
        target = node.manager.snapshot.enforcement_target
    for _ in range(2):  # the second call, as after a resize, finds the cpusets of the first
        node.enforcement.pin_container(target, node.web.stem.removeprefix("crio-"), ContainerCgroup("web", "app"))
        assert node.effective(node.web) == POOL


def test_starting_container_stays_off_exclusive_cpus_if_its_pods_cgroup_cannot_be_written(tmp_path):
    node = SystemdNode(tmp_path)
    node.top = KubepodsCgroup.from_cgroup_root(Driver.CGROUPFS)
    web = node.start_pod("web", BURSTABLE)
    with node.running(has_systemd=False):
        pin_pod(node)
        target = node.manager.snapshot.enforcement_target
    node.kernel.linux = (7, 3)  # can clear a cpuset
    node.kernel.write(node.kernel.root / web.parents[1] / "cpuset.cpus", "")  # as after a boot
    node.kernel.read_only = node.kernel.root / web.parent
    node.enforcement.pin_container(target, web.stem.removeprefix("crio-"), ContainerCgroup("web", "app"))
    assert (node.effective(web.parent), node.effective(web)) == (ALL, POOL)


@pytest.mark.long(light=True)
def test_agent_that_cannot_write_its_own_cgroup_comes_to_rest_after_a_release(node):
    node.kernel.run(node.web, os.getpid())
    node.kernel.read_only = node.kernel.root / node.web
    with node.running():
        pin_pod(node)
        node.daemon.call("release", {"apply": True})
        assert node.effective(node.web) == ALL
        node.daemon.call("pause", {"on": False})
        node.look()
        node.look()
        target = node.manager.snapshot.enforcement_target
    assert (node.enforcement.plan_writes(target), node.effective(node.web)) == ((), POOL)


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("pod_cpus", "cpus", "mems"),
    [("", "", ""), ("0-1", "1-2", "0"), ("", "1-2", "0")],
    ids=["new pod", "left stuck by an earlier agent", "pinned by a static kubelet"],
)
def test_pod_with_pinned_memory_follows_every_change_on_an_old_kernel(node, pod_cpus, cpus, mems):
    node.kernel.linux = OLD_LINUX
    node.start_pod("db", app="2", side="0.2")
    app, side = node.containers["db"]
    node.cgroup(app.parent, cpus=pod_cpus)
    node.kernel.write(node.kernel.root / app / "cpuset.cpus", cpus)
    node.kernel.write(node.kernel.root / app / "cpuset.mems", mems)

    def check(exclusive, shared):
        iterate(node)
        assert [len(CPUSet.parse(node.effective(group))) for group in (app, side)] == [exclusive, shared]
        assert (node.list_unapplied(), node.daemon.call("status", {})["problems"]) == ([], [])
        node.look()  # systemd loads the cpusets
        node.kernel.writes.clear()
        node.look()
        assert (node.kernel.writes, node.daemon._outputs.publisher.snapshots.read()[1].drift) == ([], ())

    with node.running(managers=managers(machine({0: ALL}), memory_policy="Static")):
        check(2, 6)
        node.start_pod("second", app="2")
        check(2, 4)
        node.end_pod("second")
        check(2, 6)
        node.list_pod("db", app="5", side="0.2")
        check(5, 3)
        assert node.daemon.call("release", {"apply": True})["failed"] == {}
        assert (node.effective(app), node.effective(side)) == (ALL, ALL)


@pytest.mark.long(light=True)
def test_inheritance_adds_no_writes_to_a_pool_change_on_an_old_kernel(node):
    node.kernel.linux = OLD_LINUX
    costs = []
    for inherits in (False, True):  # the first run leaves a cpuset on every cgroup
        with node.running(inherits=inherits):
            calls, _ = pin_pod(node)
            costs.append((calls, len(node.kernel.writes)))
            node.end_pod("pinned")
            node.look()
        node.systemd.properties.clear()
    assert costs[0] == costs[1]
    assert node.kernel.children(node.kernel.root) == ["kubepods.slice"]


def boot_with_four_cpus(node):
    """Return the agent's settings, and a function that brings CPUs 4-7 online without a restart of the kubelet."""
    root = write_tree(node.folder / "machine", regular(cores=4))
    node.cgroup(node.top.path, cpus="0-3")
    settings = {"cpuManagerPolicy": "static", "reservedSystemCPUs": "0", "node": {"root": str(root)}}
    return settings | {"sources": {"manifests": None}}, lambda: write_tree(root, regular(cores=8))


def running_with(node, settings):
    source = ConfiguredRules(Config.model_validate(settings), lambda: Config.model_validate(settings))
    return node.running(managers=source.rules.managers, source=source)


@pytest.mark.long(light=True)
@pytest.mark.parametrize("event", ["hotplug", "reload", "restart"])
def test_new_cpus_are_not_used_until_the_kubelet_adds_them_to_its_cgroup(node, event):
    settings, add_cpus = boot_with_four_cpus(node)
    with ExitStack() as agent:
        agent.enter_context(running_with(node, settings))
        add_cpus()
        if event == "reload":
            node.daemon.call("reload", {})
        elif event == "restart":
            agent.close()
            agent.enter_context(running_with(node, settings))
        node.look()
        assert (str(node.manager.state.grants.cpu.default), node.list_unapplied()) == ("0-3", [])
        (problem,) = node.daemon.call("status", {})["problems"]
        assert "CPUs 4-7, which the kubepods cgroup lacks; restart the kubelet" in problem
        node.cgroup(node.top.path, cpus=ALL)
        node.look()
        assert (node.effective(node.web), node.daemon.call("status", {})["problems"]) == (ALL, [])


@pytest.mark.long(light=True)
def test_new_cpus_are_not_used_after_a_restart_with_a_cgroup_root_that_needs_a_search(tmp_path):
    node = SystemdNode(tmp_path)
    node.top = KubepodsCgroup.from_cgroup_root(Driver.SYSTEMD, "/kubelet")
    node.start_pod("web", BURSTABLE)
    settings, add_cpus = boot_with_four_cpus(node)
    with running_with(node, settings):
        add_cpus()
        node.daemon.call("reload", {})
    with running_with(node, settings):
        assert (str(node.manager.state.grants.cpu.default), node.list_unapplied()) == ("0-3", [])


def test_rejected_reload_does_not_keep_new_cpus_unused(node):
    settings, add_cpus = boot_with_four_cpus(node)
    with running_with(node, settings):
        add_cpus()
        node.look()
        node.cgroup(node.top.path, cpus=ALL)
        settings["reservedSystemCPUs"] = "99"
        with pytest.raises(AgentError, match="99"):
            node.daemon.call("reload", {})
        node.look()
        assert node.effective(node.web) == ALL


def test_new_cpus_can_be_reserved_before_the_kubelet_adds_them(node):
    settings, add_cpus = boot_with_four_cpus(node)
    with running_with(node, settings):
        add_cpus()
        settings["reservedSystemCPUs"] = "0,7"
        node.daemon.call("reload", {})
        assert str(node.manager.state.policy.online) == "0-3,7"


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8))])
@pytest.mark.parametrize("linux", KERNELS, ids=str)
def test_no_write_lets_a_shared_container_enter_exclusive_cpus(node, linux, seed, monkeypatch):
    """Pods come and go, runtimes set cpusets, and systemd fails. Afterwards, each container has exactly its CPUs."""
    node.kernel.linux = linux
    draw, write, intrusions = random.Random(seed), node.kernel.write, []

    def list_expected():
        cpu = node.manager.state.grants.cpu
        for name, groups in list(node.containers.items()):
            for container, group in zip(("app", "side"), groups, strict=False):
                yield group, cpu.entries.get(name, {}).get(container, cpu.default)

    def checked_write(path, text):
        if not str(path).endswith("cpuset.cpus"):
            return write(path, text)
        shared = [group for group, cpus in list_expected() if cpus == node.manager.state.grants.cpu.default]
        before = [CPUSet.parse(node.effective(group)) for group in shared]
        write(path, text)
        for group, held in zip(shared, before, strict=True):
            if (CPUSet.parse(node.effective(group)) - held) & node.manager.state.grants.cpu.held:
                intrusions.append((group.name, str(path), text))
        return None

    with node.running():
        for step in range(14):
            node.systemd.refuses = "not now" if draw.random() < 0.15 else ""
            if len(node.containers) > 3 and draw.random() < 0.4:
                node.end_pod(draw.choice(sorted(node.containers)))
            qos = draw.choice((BURSTABLE, BEST_EFFORT, QOSClass.GUARANTEED, QOSClass.GUARANTEED))
            sizes = draw.choice([{"app": "0.1"}, {"app": "1"}, {"app": "2"}, {"app": "1", "side": "0.2"}])
            group = node.start_pod(f"p{step}", qos, **sizes)
            if draw.random() < 0.3:
                write(node.kernel.root / group / "cpuset.cpus", draw.choice(("0", "0-3", ALL)))
            if step % 3 == 0:
                write(node.kernel.root / group / "cpuset.mems", "0")
            with monkeypatch.context() as patch:
                patch.setattr(node.kernel, "write", checked_write)
                iterate(node)
                assert [group for group, cpus in list_expected() if node.effective(group) != str(cpus)] == []
                if step % 4 == 3:
                    node.look()
                    assert node.list_unapplied() == []
            assert intrusions == []
