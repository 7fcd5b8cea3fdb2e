"""The contents of an observation, and when the loop skips observing."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.inbox import Inbox
from pinfold.daemon.loop import Daemon
from pinfold.daemon.loop_io import LoopInputs, LoopOutputs
from pinfold.daemon.observe.devices import DeviceWatch
from pinfold.daemon.observe.observer import InputCollector, PodSources
from pinfold.daemon.publish.publisher import Publisher
from pinfold.enforcement.cgroups.enforcer import NoOpEnforcer
from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.model.queue import QUEUE_LABEL
from pinfold.pods.desired import DesiredPod
from pinfold.pods.sources.listed_pods import MAX_DELETED, PodCache
from pinfold.pods.sources.manifests import ManifestListing
from pinfold.pods.sources.source import PodSourceRunner
from pinfold.reconcile.observation import ReconciliationScope
from pinfold.status.node_view import NodeSnapshots
from pinfold.status.series import Counters
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.servers.health import HealthChecks
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.harness.state_managers import started
from tests.support.kube.servers import pod


class UnreadableEnforcer(Enforcement):
    """An enforcement backend whose cgroups cannot be read."""

    def find_running_containers(self, uid: str) -> tuple[str, ...]:
        raise CgroupError(Path("pod") / uid, "cannot be read")


def test_failed_observation_is_retried(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        health_checks = HealthChecks()
        observer = InputCollector(
            state_manager,
            UnreadableEnforcer(enforcer=NoOpEnforcer()),
            PodSources((), health_checks),
            DeviceWatch(state_manager),
            health_checks,
            lambda: 0.0,
            BoundedCalls(),
        )
        listing = ManifestListing((DesiredPod(named("a", guaranteed("2")), fingerprint="one"),))
        for _ in range(2):
            decisions = state_manager.reconcile(observer.collect_inputs(listing))
            observer.end_iteration(made_decisions=bool(decisions))
        assert observer.is_unchanged(listing)
        with pytest.raises(CgroupError):
            observer.collect_inputs(ManifestListing())
        assert not observer.is_unchanged(listing)


def test_only_changed_pods_are_reconciled(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        checks, enforcement = HealthChecks(), Enforcement(enforcer=NoOpEnforcer())
        observer = InputCollector(
            state_manager,
            enforcement,
            PodSources((), checks),
            DeviceWatch(state_manager),
            checks,
            float,
            BoundedCalls(),
        )
        kept, deleted, added = (DesiredPod(named(name, guaranteed("1"))) for name in "abc")
        state_manager.reconcile(observer.collect_inputs(ManifestListing((kept, deleted))))
        seen = observer.collect_inputs(ManifestListing((kept, added)))
        assert ReconciliationScope.of(state_manager.managers, state_manager.state, seen) is seen.scope
        assert (seen.scope.wanted, seen.scope.uids) == ([added], [deleted.pod.uid])


def test_pods_are_admitted_in_the_order_of_their_bindings() -> None:
    """The scheduler extender has checked them in that order. The kubelet's list has only their creation times."""
    older, newer, unwatched = pod("older", 1), pod("newer", 2), pod("unwatched", 0)
    static = pod("static", 3, metadata={"annotations": {"kubernetes.io/config.source": "file"}})
    caches = [PodCache("kubelet"), PodCache("apiserver")]
    caches[0].replace([older, newer, unwatched, static])
    for each in (newer, older, {**newer, "status": {"phase": "Pending"}}):
        caches[1].put(each)
    runners = [PodSourceRunner(each.source, lambda: 1.0, lambda: None) for each in caches]
    for runner, cache in zip(runners, caches, strict=True):
        runner.publish(cache.build_source_view(1.0))
    wanted = PodSources(runners, HealthChecks()).poll().wanted
    assert [each.pod.name for each in wanted] == ["static", "newer", "older", "unwatched"]


def test_pod_is_finishing_as_soon_as_the_watch_shows_its_deletion() -> None:
    """A preempted pod can end, and its successor can be bound, between two polls of the kubelet."""
    caches = [PodCache("kubelet"), PodCache("apiserver")]
    runners = [PodSourceRunner(each.source, lambda: 1.0, lambda: None) for each in caches]
    caches[0].replace([pod("victim"), pod("other")])
    caches[1].replace([pod("victim", metadata={"deletionTimestamp": "2026-01-01T00:01:00Z"}), pod("other")])
    for runner, cache in zip(runners, caches, strict=True):
        runner.publish(cache.build_source_view(1.0))
    assert PodSources(runners, HealthChecks()).poll().finishing == {"uid-victim"}


def test_deleted_pod_does_not_return_while_a_polled_source_still_lists_it() -> None:
    watched, polled = PodCache("apiserver"), PodCache("kubelet")
    feeds = [PodSourceRunner(name, lambda: 3600.0, lambda: None) for name in ("kubelet", "apiserver")]
    sources, old = PodSources(feeds, HealthChecks()), pod("old", cpu="1")
    polled.put(old)
    feeds[0].publish(polled.build_source_view(0.0))
    assert len(sources.poll().wanted) == 1
    for uid in (old["metadata"]["uid"], *map(str, range(MAX_DELETED + 1))):
        watched.mark_deleted(uid)
        feeds[1].publish(watched.build_source_view(0.0))
        assert not sources.poll().wanted


class WatchedNode:
    """A daemon with one watched source, stepped by the test."""

    def __init__(self, state_manager) -> None:
        self.state_manager, self.observations = state_manager, 0
        self.pods, self.feed = PodCache("apiserver"), PodSourceRunner("apiserver", lambda: 3600.0, lambda: None)
        checks = HealthChecks()
        publisher = Publisher(state_manager, checks, NodeSnapshots(), lambda answers: None)
        self.daemon = Daemon(
            Inbox(),
            state_manager,
            Enforcement(enforcer=NoOpEnforcer()),
            LoopInputs(sources=PodSources([self.feed], checks), unix_clock=self._clock),
            LoopOutputs(publisher=publisher, health_checks=checks, counters=Counters()),
        )

    def _clock(self) -> float:
        self.observations += 1  # every observation reads the time
        return 0.0

    def update_triggers_reconcile(self, obj) -> bool:
        before = self.observations
        self.pods.put(obj)
        self.feed.publish(self.pods.build_source_view(0.0))
        self.daemon.run_once()
        return self.observations > before


def container(**fields):
    return {"containerStatuses": [{"name": "main", "state": {"running": {}}, **fields}]}


@pytest.fixture
def watched(tmp_path: Path) -> Iterator[WatchedNode]:
    """An idle node with the running pod db."""
    with started(tmp_path) as state_manager:
        node = WatchedNode(state_manager)
        node.feed.start(node.daemon.inbox.notify)
        try:
            assert node.update_triggers_reconcile(pod("db", cpu="1", status=container()))
            node.daemon.run_first_iteration()
            yield node
        finally:
            node.feed.stop()


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("update", "decides"),
    [
        ({"metadata": {"annotations": {"example.com/note": "x"}}}, False),
        ({"metadata": {"labels": {"version": "2"}}}, False),
        ({"metadata": {"resourceVersion": "9", "finalizers": ["example.com/keep"]}}, False),
        ({"metadata": {"generation": 2}}, True),  # the pod's annotation names the verified generation
        ({"status": container(ready=True) | {"conditions": [{"type": "Ready", "status": "True"}]}}, False),
        ({"status": container() | {"podIP": "192.0.2.1"}}, False),
        ({"cpu": "2"}, True),
        ({"metadata": {"labels": {QUEUE_LABEL: "2"}}}, True),
        ({"metadata": {"deletionTimestamp": "2026-01-02T00:00:00Z"}}, True),
        ({"status": container(containerID=f"containerd://{1:064x}")}, True),
        ({"status": container(state={"waiting": {}})}, True),
        ({"status": container() | {"phase": "Failed"}}, True),
    ],
    ids=str,
)
def test_only_relevant_pod_update_triggers_reconcile(watched: WatchedNode, update, decides: bool) -> None:
    assert watched.update_triggers_reconcile(pod("db", **{"cpu": "1", "status": container(), **update})) is decides
