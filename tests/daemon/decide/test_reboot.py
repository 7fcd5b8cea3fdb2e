"""Allocations after a reboot: no pod has processes yet, so they are kept until the kubelet's pod list is complete."""

import time
from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.daemon.enforce.passes import Enforcement
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.pods.desired import DesiredPod
from pinfold.pods.sources.source import SourceView
from pinfold.reconcile.completeness import SETTLE_SECONDS
from tests.daemon.simulation import Simulation
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.policies.nodes import pod


def api_server_pod(uid, cpu, day):
    return replace(pod(uid, cpu=cpu), creation_timestamp=f"2026-01-{day:02}T00:00:00Z")


def static_pod(uid, cpu):
    return replace(pod(uid, cpu=cpu), annotations={"kubernetes.io/config.source": "file"})


ETCD, A, B, C = (
    static_pod("etcd", "1"),
    api_server_pod("a", "2", 1),
    api_server_pod("b", "2", 2),
    api_server_pod("c", "2", 3),
)


class Source:
    def __init__(self, name):
        self.name, self.current = name, SourceView()

    def view(self):
        return self.current


class Node(Simulation):
    """A node whose kernel shows no processes."""

    def __init__(self, folder: Path, *names: str) -> None:
        super().__init__(folder)
        self.sources = [Source(name) for name in names]
        self.kernel = ScriptedV2(folder / "cgroup")
        self.start()
        for name in names:
            self.lists(ETCD, A, B, C, source=name)
        self.before = self.granted()
        assert len(self.before) == 4

    def build_enforcement(self):
        hierarchy = detect_hierarchy(self.kernel.root, self.kernel)
        return Enforcement(enforcer=CgroupEnforcer(hierarchy, dict, time.monotonic), hierarchy=hierarchy)

    def lists(self, *pods, source="", after=0.0, terminal=(), **fields):
        """Publish a response that arrives `after` seconds from now."""
        (found,) = (each for each in self.sources if each.name == (source or self.sources[0].name))
        wanted = tuple(DesiredPod(each, found.name, terminal=each in terminal) for each in pods)
        found.current = SourceView(wanted, synced=True, heard=time.monotonic() + after, **fields)
        self.notify()

    def reboot(self):
        for source in self.sources:
            source.current = SourceView()
        self.restart()

    def lost(self):
        return sorted(uid for uid, cpus in self.before.items() if self.granted().get(uid) != cpus)


@pytest.fixture(params=["kubelet", "pods"])
def node(tmp_path, request):
    node = Node(tmp_path, request.param)
    node.reboot()
    yield node
    node.kill()


def test_allocations_are_kept_while_the_api_server_is_down_for_minutes(node):
    for pods in ((), (ETCD,)):
        node.lists(*pods)
        node.lists(*pods, after=600)
        assert node.lost() == []
        node.reboot()  # or only the agent restarts
    node.lists(ETCD, A, B, C)
    assert node.lost() == []


def test_incomplete_pod_list_releases_nothing(node):
    for count in range(5):
        node.lists(*(ETCD, A, B, C)[:count])
        assert node.lost() == []


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("day", [3, 4])
def test_pod_deleted_during_reboot_does_not_block_new_pod(node, day):
    node.lists(ETCD, A, B, api_server_pod("new", "2", day))
    assert (node.lost(), node.granted()["new"]) == (["c"], node.before["c"])


def test_missing_pod_is_released_as_soon_as_kubelet_lists_a_newer_pod(node):
    node.lists(ETCD, A, C)
    assert node.lost() == ["b"]


def test_newest_pod_is_released_if_still_missing_after_settle_period(node):
    node.lists(ETCD, A, B)
    assert node.lost() == []
    node.lists(ETCD, A, B, after=SETTLE_SECONDS)
    assert node.lost() == ["c"]


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("listed", "after", "lost"),
    [
        pytest.param([static_pod("other", "500m")], 0, [], id="more may follow"),
        pytest.param([static_pod("other", "500m")], SETTLE_SECONDS, ["etcd"], id="none has followed"),
        pytest.param([replace(ETCD, uid="edited")], 0, ["etcd"], id="its manifest was edited"),
        pytest.param([A], 0, ["etcd"], id="files are read before the API server"),
    ],
)
def test_missing_static_pod_is_released_only_when_list_is_complete(node, listed, after, lost):
    node.lists(*listed)
    node.lists(*listed, after=after)
    assert node.lost() == lost


def test_allocations_are_kept_if_kubelet_restarts_before_starting_pods(node):
    node.lists(ETCD, A, B, C)
    node.lists(ETCD, A, B, C, fault="connection refused")
    node.lists()
    assert node.lost() == []


def test_all_pods_are_released_when_kubelet_pod_list_becomes_empty(node):
    node.lists(ETCD, A, B, C)
    node.lists()
    assert node.granted() == {}


def test_pod_missing_from_api_server_is_released_unless_static(tmp_path):
    node = Node(tmp_path, "kubelet", "apiserver")
    node.reboot()
    node.lists(source="kubelet")
    node.lists(A, source="apiserver")
    assert node.lost() == ["b", "c"]
    node.kill()


@pytest.mark.parametrize("end", ["finished", "deleted"])
def test_termination_seen_by_api_server_watch_frees_cpus_immediately(tmp_path, end):
    node = Node(tmp_path, "kubelet", "apiserver")
    new = api_server_pod("new", "2", 4)
    if end == "finished":
        node.lists(ETCD, A, B, C, new, source="apiserver", terminal=(ETCD, C))  # a mirror pod may be outdated
    else:
        node.lists(A, B, new, source="apiserver", deleted=frozenset({"c", "etcd"}))
    assert (node.lost(), node.granted()["new"]) == (["c"], node.before["c"])
    node.kill()


def test_outdated_mirror_pod_does_not_block_the_edited_static_pod(tmp_path):
    node = Node(tmp_path, "kubelet", "apiserver")
    node.lists(ETCD, A, B, C, source="apiserver", fault="connection refused")
    node.lists(replace(ETCD, uid="edited"), A, B, C, source="kubelet")
    assert (node.lost(), node.granted()["edited"]) == (["etcd"], node.before["etcd"])
    node.kill()
