"""Tests of listing and watching cluster objects, against a scripted API server."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from pinfold.model.pod import Pod
from pinfold.parts.queues.accountant.object_loading import ClusterObjectCache
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.support.kube.access import ConnectionSettings
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.clusters import pod, pod_group, queue
from tests.parts.queues.accountant.scripted_cluster import KINDS, Cluster, stored
from tests.support.kube.servers import Answer, Asked, RunningHTTPServer, served


@contextmanager
def watching_cluster(cluster: Cluster, *, pods: bool = False) -> Iterator[tuple[ClusterObjectCache, RunningHTTPServer]]:
    with served(cluster.answer) as part:
        found = ClusterObjectCache(ConnectionSettings(part.url), pods=pods)
        found.start()
        try:
            yield found, part
        finally:
            for kind in KINDS:
                cluster.stream(kind).put(None)
            found.stop()


def read(found: ClusterObjectCache, part: RunningHTTPServer) -> QueueObjects:
    # The cache does not wait for the lists of slices and claims, which would later count as changes.
    wait_until(lambda: not any("not responded" in str(watch.cached_objects().others) for watch in found._watches))
    part.until(found.has_changed)
    objects = found.read()
    assert objects is not None
    return objects


def test_objects_are_listed_and_then_watched() -> None:
    cluster = Cluster()
    cluster.items = {
        "queues": [stored(queue("leaf", cpu_limit=1000), "q1")],
        "podgroups": [stored(pod_group("pg", "leaf"), "g1")],
    }
    with watching_cluster(cluster) as (found, part):
        objects = read(found, part)
        assert [(each.name, each.limit.cpu) for each in objects.queues] == [("leaf", 1000)]
        assert objects.pod_groups[0].queue == "leaf"
        assert not found.has_changed()
        cluster.stream("queues").put({"type": "MODIFIED", "object": stored(queue("leaf", cpu_limit=2000), "q1", 11)})
        assert read(found, part).queues[0].limit.cpu == 2000
        cluster.stream("podgroups").put({"type": "DELETED", "object": stored(pod_group("pg", "leaf"), "g1", 12)})
        assert not read(found, part).pod_groups
        assert not any(asked.path.endswith("/pods") for asked in part.asked)


def test_closed_watch_resumes_from_last_resource_version() -> None:
    cluster = Cluster()
    cluster.items = {"queues": [stored(queue("leaf"), "q1")]}
    with watching_cluster(cluster) as (found, part):
        read(found, part)
        cluster.stream("queues").put({"type": "BOOKMARK", "object": {"metadata": {"resourceVersion": "42"}}})
        cluster.stream("queues").put(None)
        part.until(lambda: any(asked.query.get("resourceVersion") == "42" for asked in part.asked))
        assert sum(asked.path.endswith("/queues") and not asked.watch for asked in part.asked) == 1


def test_watch_error_triggers_relist() -> None:
    cluster = Cluster()
    with watching_cluster(cluster) as (found, part):
        read(found, part)
        cluster.items = {"queues": [stored(queue("new"), "q2")]}
        cluster.stream("queues").put({"type": "ERROR", "object": {"code": 410, "message": "too old"}})
        cluster.stream("queues").put(None)
        assert [each.name for each in read(found, part).queues] == ["new"]


@pytest.mark.long(light=True)
def test_unreachable_server_is_reported_and_cache_is_preserved() -> None:
    cluster = Cluster()
    cluster.items = {"queues": [stored(queue("leaf"), "q1")]}
    with watching_cluster(cluster) as (found, part):
        read(found, part)
        cluster.refusing.set()
        cluster.stream("queues").put(None)
        part.until(lambda: "Queue" in found.watch_errors())
        objects = found.read()
        assert objects is not None
        assert [each.name for each in objects.queues] == ["leaf"]
        cluster.refusing.clear()
        part.until(lambda: not found.watch_errors())


def test_undecodable_update_retains_last_valid_object() -> None:
    cluster = Cluster()
    cluster.items = {"queues": [stored(queue("leaf", cpu_limit=1000), "q1")]}
    with watching_cluster(cluster) as (found, part):
        read(found, part)
        broken = stored(queue("leaf"), "q1", 11)
        broken["spec"]["resources"]["cpu"]["limit"] = "much"
        cluster.stream("queues").put({"type": "MODIFIED", "object": broken})
        cluster.stream("queues").put({"type": "ADDED", "object": stored(queue("other"), "q2", 12)})
        part.until(lambda: any(known.name == "other" for known in read_all(found)))  # events are applied in order
        assert [(known.name, known.limit.cpu) for known in read_all(found)] == [("leaf", 1000), ("other", -1)]


def test_watch_ignores_update_that_changes_only_resource_version() -> None:
    cluster = Cluster()
    cluster.items = {"queues": [stored(queue("leaf"), "q1")]}
    with watching_cluster(cluster) as (found, part):
        read(found, part)
        cluster.stream("queues").put({"type": "MODIFIED", "object": stored(queue("leaf"), "q1", 42)})
        cluster.stream("queues").put(None)
        part.until(lambda: any(asked.query.get("resourceVersion") == "42" for asked in part.asked))
        assert not found.has_changed()


def test_only_changed_pods_are_returned() -> None:
    cluster = Cluster()
    cluster.items = {"pods": [stored(pod(name, "1"), name) for name in ("p1", "p2")]}
    with watching_cluster(cluster, pods=True) as (found, part):
        read(found, part)
        first = found.pop_pod_changes()
        assert first is not None
        assert sorted(first) == ["p1", "p2"]
        assert found.pop_pod_changes() == {}
        cluster.stream("pods").put({"type": "DELETED", "object": stored(pod("p1", "1"), "p1", 11)})
        cluster.stream("pods").put({"type": "MODIFIED", "object": stored(pod("p2", "1"), "p2", 12)})
        cluster.stream("pods").put({"type": "ADDED", "object": stored(pod("p3", "3"), "p3", 13)})
        part.until(found.has_changed)
        told = dict[str, Pod | None]()

        def received_all_changes() -> bool:
            told.update(found.pop_pod_changes() or {})
            return "p3" in told

        part.until(received_all_changes)
        assert told.keys() == {"p1", "p3"}, "the event about p2 changed nothing"
        assert told["p1"] is None
        found.read()
        assert not found.has_changed()
        found.requeue_pod_changes(told)
        assert found.has_changed()
        assert found.pop_pod_changes() == told


def test_relist_returns_only_pods_that_changed() -> None:
    cluster = Cluster()
    cluster.items = {"pods": [stored(pod(name, "1"), name) for name in ("p1", "p2", "p3")]}
    with watching_cluster(cluster, pods=True) as (found, part):
        read(found, part)
        found.pop_pod_changes()
        cluster.items = {"pods": [stored(pod("p2", "1"), "p2", 20), stored(pod("p3", "3"), "p3", 21)]}
        cluster.stream("pods").put({"type": "ERROR", "object": {"code": 410, "message": "too old"}})
        cluster.stream("pods").put(None)
        part.until(found.has_changed)
        assert (found.pop_pod_changes() or {}).keys() == {"p1", "p3"}


def test_read_returns_none_until_all_kinds_are_listed() -> None:
    cluster = Cluster()
    cluster.refusing.set()
    with watching_cluster(cluster) as (found, part):
        part.until(lambda: len(part.asked) >= 4)
        assert not found.has_changed()
        assert found.read() is None


class ExpiringWatchCluster(Cluster):
    """An API server whose first watch of queues expires."""

    def __init__(self, inside: bool) -> None:
        super().__init__()
        self.inside, self.expired = inside, False

    def answer(self, asked: Asked, answer: Answer) -> None:
        if self.kind(asked.path) != "queues" or self.expired or not asked.watch:
            super().answer(asked, answer)
        elif self.inside:
            self.expire()
            answer.open()
            answer.send({"type": "ERROR", "object": {"kind": "Status", "code": 410, "message": "too old"}})
            answer.end()
        else:
            self.expire()
            answer.json({"kind": "Status", "message": "too old"}, 410)

    def expire(self) -> None:
        self.items["queues"].append(stored(queue("b"), "2", 5))
        self.expired = True


@pytest.mark.parametrize("inside", [False, True], ids=["as the answer", "in the stream"])
def test_expired_watch_triggers_immediate_relist(inside: bool) -> None:
    cluster = ExpiringWatchCluster(inside)
    cluster.items["queues"] = [stored(queue("a"), "1")]
    with watching_cluster(cluster) as (found, part):
        read(found, part)
        part.until(lambda: len(read_all(found)) == 2)
        assert not found.watch_errors(), "an expired watch is not an error"


def read_all(found: ClusterObjectCache) -> tuple[Any, ...]:
    objects = found.read()
    return () if objects is None else objects.queues


def test_failing_watch_reports_time_since_last_sync() -> None:
    cluster = Cluster()
    with watching_cluster(cluster) as (found, part):
        read(found, part)
        part.until(lambda: found.seconds_since_sync() == 0)
        cluster.refusing.set()
        cluster.stream("pods").put(None)
        cluster.stream("podgroups").put(None)
        part.until(lambda: found.seconds_since_sync() > 0.3)
        cluster.refusing.clear()
        part.until(lambda: found.seconds_since_sync() == 0)


def test_changing_queue_label_key_triggers_relist() -> None:
    cluster = Cluster()
    labelled = pod("p", "1")
    labelled["metadata"]["labels"] = {"team/queue": "leaf", "other": "x"}
    config = {"metadata": {"name": "kai-config"}, "spec": {"global": {"queueLabelKey": "team/queue"}}}
    cluster.items = {"queues": [stored(queue("leaf"), "q1")], "pods": [stored(labelled, "p1")]}
    with watching_cluster(cluster, pods=True) as (found, part):
        read(found, part)
        (known,) = (found.pop_pod_changes() or {}).values()
        assert known is not None
        assert not known.labels
        cluster.items["pods"] = []
        cluster.stream("configs").put({"type": "ADDED", "object": stored(config, "c1", 11)})
        part.until(lambda: found.has_changed() and found.read() is not None)
        assert found.pop_pod_changes() == {"p1": None}  # deleted in the meantime
