"""Kubelet pod cgroups on a scripted kernel: new containers are pinned immediately, and offline CPUs are never written."""

import time
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePosixPath

import pytest

from pinfold.daemon.enforce.passes import Enforcement
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.cgroup_names import ContainerCgroup, Driver
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from pinfold.model.state import CPUState, Grants, PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.pods.sources.source import SourceView
from tests.daemon.loops import looping
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.harness.cgroup_paths import pod_cgroup
from tests.harness.state_managers import started
from tests.harness.states import EPOCH
from tests.harness.waiting import wait_until
from tests.policies.nodes import machine, pod

DB = pod("db", cpu="2")
KEY = ContainerCgroup("db", "app")
FIRST, SECOND = "a" * 64, "b" * 64


@dataclass
class Node:
    """A scripted kernel, a kubelet's cgroups, and a pod source that reports the running containers."""

    kernel: ScriptedV2
    hierarchy: Hierarchy
    enforcement: Enforcement
    name: str = "kubelet"
    instances: dict[str, ContainerCgroup] = field(default_factory=dict)

    def view(self) -> SourceView:
        return SourceView((DesiredPod(DB, "kubelet"),), synced=True, instances=dict(self.instances), heard=1.0)

    def start_container(self, container_id: str, key: ContainerCgroup = KEY) -> None:
        self.hierarchy.create(self.group(container_id, key))

    def group(self, container_id: str, key: ContainerCgroup = KEY) -> PurePosixPath:
        return pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, key.pod) / container_id

    def cpus(self, container_id: str, key: ContainerCgroup = KEY) -> str:
        return self.kernel.read(self.kernel.root / self.group(container_id, key) / "cpuset.cpus.effective")


@pytest.fixture
def node(tmp_path: Path) -> Node:
    kernel = ScriptedV2(tmp_path / "cgroup")
    hierarchy = detect_hierarchy(kernel.root, kernel)
    kubelet = KubeletCgroups(hierarchy)
    enforcer = CgroupEnforcer(hierarchy, kubelet.find, time.monotonic)
    return Node(kernel, hierarchy, Enforcement(enforcer=enforcer, hierarchy=hierarchy, kubelet=kubelet))


def test_restarted_container_is_pinned_when_its_new_id_is_reported(tmp_path: Path, node: Node) -> None:
    node.start_container(FIRST)
    node.instances = {FIRST: KEY}
    with started(tmp_path / "state") as state_manager, looping(state_manager, node.enforcement, node) as daemon:
        own = str(state_manager.state.grants.cpu.entries["db"]["app"])
        assert node.cpus(FIRST) == own
        for container_id in (SECOND, "c" * 64):  # a crash loop
            node.start_container(container_id)
            assert node.cpus(container_id) != own
            node.instances = {container_id: KEY}
            daemon.inbox.notify()
            assert wait_until(lambda container_id=container_id: node.cpus(container_id) == own)


ONLINE, OFFLINE = machine({0: "0-3", 1: "4-7"}), machine({0: "0-3", 1: "4,6-7"})
HELD = State(
    EPOCH,
    grants=Grants(CPUState(CPUSet.parse("0-3,6-7"), {"db": {"app": CPUSet.parse("4-5")}})),
    pods={"db": PodRecord(DB, source="kubelet")},
)


def test_pinning_one_container_leaves_other_containers_unchanged(node: Node) -> None:
    web = ContainerCgroup("web", "app")
    node.start_container(FIRST)
    node.start_container(SECOND, web)
    node.enforcement.set_kubelet_containers({SECOND: web})
    node.enforcement.pin_container(EnforcementTarget(HELD, ONLINE), FIRST, KEY)
    assert node.cpus(FIRST) == "4-5"
    assert node.cpus(SECOND, web) == "0-7", "the next period does the others"


def test_offline_cpus_are_not_written_or_reported_as_drift(node: Node) -> None:
    web = ContainerCgroup("web", "app")
    node.start_container(FIRST)
    node.start_container(SECOND, web)
    node.enforcement.set_kubelet_containers({FIRST: KEY, SECOND: web})
    node.kernel.online = CPUSet.parse("0-4,6-7")
    first = node.enforcement.apply(EnforcementTarget(HELD, OFFLINE))
    assert (first.faults, node.cpus(FIRST), node.cpus(SECOND, web)) == ({}, "4", "0-3,6-7")
    node.kernel.writes.clear()
    again = node.enforcement.apply(EnforcementTarget(HELD, OFFLINE))
    assert (again.written, again.drift, again.faults, node.kernel.writes) == (0, (), {}, [])
    node.kernel.online = CPUSet.parse("0-7")
    node.enforcement.apply(EnforcementTarget(HELD, ONLINE))
    assert node.cpus(FIRST) == "4-5"


def test_container_falls_back_to_shared_pool_when_all_assigned_cpus_are_offline(node: Node) -> None:
    node.start_container(FIRST)
    node.enforcement.set_kubelet_containers({FIRST: KEY})
    node.kernel.online = CPUSet.parse("0-3,6-7")
    held = replace(HELD, grants=Grants(CPUState(CPUSet.parse("0-3,6-7"), {"db": {"app": CPUSet.parse("4-5")}})))
    assert not node.enforcement.apply(EnforcementTarget(held, machine({0: "0-3", 1: "6-7"}))).faults
    assert node.cpus(FIRST) == "0-3,6-7"


WEB = ContainerCgroup("web", "app")
RECORDS = {uid: PodRecord(pod(uid, cpu="2"), source="kubelet") for uid in ("db", "web")}


def with_exclusive_cpus(**cpus: str) -> State:
    """Return a state with these pods. The records and the shared pool do not depend on who has which of the CPUs 4-7."""
    entries = {uid: {"app": CPUSet.parse(each)} for uid, each in cpus.items()}
    return replace(HELD, grants=Grants(CPUState(CPUSet.parse("0-3"), entries)), pods=RECORDS)


@pytest.fixture
def two_pods(node: Node) -> Node:
    node.start_container(FIRST)
    node.start_container(SECOND, WEB)
    node.enforcement.set_kubelet_containers({FIRST: KEY, SECOND: WEB})
    return node


def test_partial_pass_visits_a_pod_whose_allocation_alone_has_changed(two_pods: Node) -> None:
    for db, web in (("4-5", "6-7"), ("6-7", "4-5")):
        target = EnforcementTarget(with_exclusive_cpus(db=db, web=web), ONLINE)
        assert not two_pods.enforcement.apply(target, only_changes=True).faults
        assert (two_pods.cpus(FIRST), two_pods.cpus(SECOND, WEB)) == (db, web)


def test_partial_pass_retries_a_failed_cgroup_and_reports_it_until_it_is_written(two_pods: Node) -> None:
    target = EnforcementTarget(with_exclusive_cpus(db="4-5", web="6-7"), ONLINE)

    def apply_partially() -> set[str]:
        return {key.pod for key in two_pods.enforcement.apply(target, only_changes=True).faults}

    two_pods.kernel.read_only = two_pods.kernel.root / two_pods.group(FIRST)
    assert [apply_partially() for _ in range(3)] == [{"db"}] * 3
    assert two_pods.cpus(FIRST) != "4-5"
    assert two_pods.cpus(SECOND, WEB) == "6-7"
    two_pods.kernel.read_only = None
    assert apply_partially() == set()
    assert two_pods.cpus(FIRST) == "4-5"
