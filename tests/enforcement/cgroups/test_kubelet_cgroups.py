"""The runtime is queried only for containers that no pod source lists, and only for a limited time."""

from dataclasses import dataclass, field
from pathlib import Path

import pytest

from pinfold.enforcement.cgroups.errors import RuntimeCallError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.enforcement.cgroups.kubepods import Instances, KubeletCgroups
from pinfold.model.cgroup_names import ContainerCgroup, Driver
from pinfold.model.pod import QOSClass
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.harness.cgroup_paths import pod_cgroup
from tests.harness.runtime_names import Runtime, container_leaf

DB, PAUSE, WEB = "a" * 64, "b" * 64, "c" * 64


@dataclass
class Node:
    """A kubelet's cgroups, a fake runtime that returns `says`, and a clock that advances ten seconds per scan."""

    hierarchy: Hierarchy
    says: dict[str, ContainerCgroup] = field(default_factory=dict)
    down: bool = False
    asked: int = 0
    now: float = 1000.0

    def __post_init__(self) -> None:
        self.cgroups = KubeletCgroups(self.hierarchy, query_runtime=self.ask, clock=lambda: self.now)

    def ask(self) -> Instances:
        self.asked += 1
        if self.down:
            raise RuntimeCallError("runtime.sock", "UNAVAILABLE")
        return dict(self.says)

    def make(self, uid: str, *ids: str) -> None:
        pod = pod_cgroup(Driver.SYSTEMD, QOSClass.GUARANTEED, uid)
        for each in ids:
            self.hierarchy.create(pod / container_leaf(Driver.SYSTEMD, Runtime.CONTAINERD, each))

    def find(self, times: int = 1) -> set[str]:
        """Scan this many times, and return the containers found by the last scan."""
        for _ in range(times):
            self.now += 10
            found = self.cgroups.find()
        return {key.container for key in found if isinstance(key, ContainerCgroup)}

    def asked_in(self, looks: int) -> int:
        before = self.asked
        self.find(looks)
        return self.asked - before


@pytest.fixture
def node(tmp_path: Path) -> Node:
    kernel = ScriptedV2(tmp_path / "cgroup")
    return Node(detect_hierarchy(kernel.root, kernel))


def test_runtime_is_not_queried_again_for_a_known_container(node: Node) -> None:
    node.make("u-1", DB)
    node.says = {DB: ContainerCgroup("u-1", "db")}
    assert node.find() == {"db"}
    assert (node.asked, node.asked_in(20)) == (1, 0)
    node.make("u-2", WEB)
    node.says[WEB] = ContainerCgroup("u-2", "web")
    assert node.find() == {"db", "web"}
    assert node.asked_in(20) == 0


def test_runtime_is_not_queried_for_a_container_in_the_pod_status(node: Node) -> None:
    node.make("u-1", DB)
    node.find()
    node.cgroups.listed = {DB: ContainerCgroup("u-1", "db")}
    assert node.find() == {"db"}
    assert node.asked_in(20) == 0


def test_exited_container_is_forgotten_after_ten_minutes(node: Node) -> None:
    node.make("u-1", DB)
    node.says = {DB: ContainerCgroup("u-1", "db")}
    assert node.find() == {"db"}
    node.says = {}
    assert node.find(60) == set()


def test_pause_container_lookups_stop_after_one_minute(node: Node) -> None:
    node.make("u-1", DB, PAUSE)
    node.says = {DB: ContainerCgroup("u-1", "db")}
    assert node.asked_in(50) == 6
    node.make("u-2", WEB)
    assert node.asked_in(50) == 6


def test_container_is_found_even_if_runtime_lists_it_late(node: Node) -> None:
    node.make("u-1", DB)
    assert node.find(3) == set()
    node.says = {DB: ContainerCgroup("u-1", "db")}
    assert node.find() == {"db"}


def test_known_containers_are_retained_while_runtime_is_unreachable(node: Node) -> None:
    node.make("u-1", DB)
    node.says = {DB: ContainerCgroup("u-1", "db")}
    node.find()
    node.down = True
    node.make("u-2", WEB)
    assert node.find(30) == {"db"}
    node.down, node.says = False, {**node.says, WEB: ContainerCgroup("u-2", "web")}
    assert node.find() == {"db", "web"}


def test_runtime_is_not_queried_during_single_pod_scan(node: Node) -> None:
    node.make("u-1", DB)
    node.says = {DB: ContainerCgroup("u-1", "db")}
    with node.cgroups.restrict_to_pod("u-1"):
        assert node.find() == set()
    assert node.asked == 0
    assert node.find() == {"db"}


@pytest.mark.parametrize("has_nri", [True, False])
def test_pool_change_lists_only_changed_pods_if_nri_reports_the_starts(node: Node, monkeypatch, has_nri) -> None:
    for uid in ("u-1", "u-2", "u-3"):
        node.make(uid, PAUSE)
    node.find()
    node.make("u-1", DB)
    node.make("u-2", WEB)
    node.cgroups.listed = {DB: ContainerCgroup("u-1", "db"), WEB: ContainerCgroup("u-2", "web")}
    node.cgroups.list_announced = lambda: frozenset({DB, WEB} if has_nri else ())
    with node.cgroups.restrict_to_pod("u-1"):  # an earlier pass
        node.find()
    children, listed = node.hierarchy.children, []
    monkeypatch.setattr(node.hierarchy, "children", lambda group: listed.append(group.name) or children(group))
    with node.cgroups.trust_nri({"u-2"}):
        assert node.find() == {"db", "web"}
    assert ("kubepods-podu_3.slice" not in listed) == has_nri
