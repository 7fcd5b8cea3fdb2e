"""The `apiserver` source against failing and misbehaving API servers."""

import itertools
import json
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from pinfold.pods.sources import apiserver, listed_pods
from pinfold.pods.sources.apiserver import MAX_PAGE_BYTES, APIServerSource, is_pause_due
from pinfold.pods.sources.source import PodSourceRunner
from pinfold.support.kube.access import AccessConfigError, AccessError, ConnectionSettings
from pinfold.support.kube.list_watch import WatchTimeouts
from pinfold.support.process.worker import LONGEST_WAIT_SECONDS, backoff_seconds
from tests.harness.shared import SHARED
from tests.harness.waiting import wait_until
from tests.support.kube.servers import (
    Answer,
    Asked,
    RunningHTTPServer,
    bookmark,
    certificate,
    event,
    pod,
    pod_list,
    served,
)

Watch = Callable[[Answer, str], None]  # the stream, the resourceVersion that was asked for


@contextmanager
def running_source(
    lists: list[object], watches: list[Watch], tls: tuple[Path, Path] | None = None, node: str = "n1", **access: Any
) -> Iterator[tuple[PodSourceRunner, RunningHTTPServer]]:
    """Run a source and a server that sends these responses in order, then keeps the last watch open."""
    release = threading.Event()

    def answer(asked: Asked, to: Answer) -> None:
        turns = watches if asked.watch else lists
        if not turns:
            if asked.watch:
                to.open()
            release.wait()
        elif asked.watch:
            watches.pop(0)(to, asked.query["resourceVersion"])
        else:
            listed = lists.pop(0)
            listed(to, "") if callable(listed) else to.json(listed)

    with served(answer, tls) as part:
        source = APIServerSource(ConnectionSettings(part.url, **access), node, WatchTimeouts(60.0, 1.0)).feed
        source.start(lambda: None)
        try:
            yield source, part
        finally:
            source.stop()
            release.set()


def pod_names(source: PodSourceRunner) -> list[str]:
    return [each.pod.name for each in source.view().wanted]


def watch_response(*events: object, end: bool = True) -> Watch:
    def watch(to: Answer, version: str) -> None:
        to.open()
        to.send(*events)
        if end:
            to.end()

    return watch


def error_response(status: int, **headers: str) -> Callable[[Answer, str], None]:
    return lambda to, version: to.json({"kind": "Status", "message": f"no: {status}"}, status, **headers)


def count_list_requests(part: RunningHTTPServer) -> int:
    return sum(not asked.watch for asked in part.asked)


def test_source_lists_once_then_watches_pods_of_own_node() -> None:
    change = watch_response(event("ADDED", pod("b", 12)), event("DELETED", pod("a", 13)), end=False)
    with running_source([pod_list(pod("a", 9), version=10)], [change]) as (source, part):
        wait_until(lambda: pod_names(source) == ["b"])
        first, second, *_ = part.asked
        assert first.query == {"fieldSelector": "spec.nodeName=n1", "limit": "250"}
        assert (second.query["resourceVersion"], second.query["allowWatchBookmarks"]) == ("10", "true")
        assert second.query["fieldSelector"] == "spec.nodeName=n1"
        assert count_list_requests(part) == 1
        assert source.view().wanted[0].source == "apiserver"


@pytest.mark.parametrize(
    ("idle_seconds", "seconds_since_pause", "expected"),
    [(0.01, 5.0, True), (1.0, 5.0, False), (0.0002, 5.0, False), (0.01, 0.011, False)],
    ids=["a burst", "a single event", "a backlog", "right after a pause"],
)
def test_watch_pauses_only_in_a_burst(idle_seconds, seconds_since_pause, expected):
    assert is_pause_due(idle_seconds, seconds_since_pause) is expected


def test_watch_pauses_after_shared_pods_only_and_keeps_the_order(monkeypatch):
    shared = {"qosClass": "BestEffort"}
    pods = [pod("z", 2, status=shared), pod("y", 3, status=shared), pod("x", 4, "1"), pod("w", 5, status=shared)]
    paused_after, start = [], threading.Event()

    def watch(to, version):
        start.wait()
        watch_response(*(event("ADDED", each) for each in pods), end=False)(to, version)

    with running_source([pod_list()], [watch]) as (source, _):
        clock = SimpleNamespace(  # the events seem to arrive 15 ms apart
            monotonic=itertools.count(0.0, 0.015).__next__, sleep=lambda _: paused_after.append(pod_names(source))
        )
        monkeypatch.setattr(apiserver, "time", clock)
        start.set()
        wait_until(lambda: len(paused_after) == 2)
    assert paused_after == [["z", "y"], ["z", "y", "x", "w"]]


def test_source_is_unsynced_before_first_list() -> None:
    with running_source([error_response(500)], []) as (source, part):
        part.until(lambda: len(part.asked) > 1)
        view = source.view()
        assert view.is_stale
        assert not view.synced
        assert "HTTP 500: no: 500" in view.fault


def test_closed_watch_resumes_from_last_version_without_relist() -> None:
    watches = [
        watch_response(event("ADDED", pod("b", 12))),
        watch_response(bookmark(40)),
        watch_response(event("ADDED", pod("c", 41))),
    ]
    with running_source([pod_list(pod("a", 9), version=10)], watches) as (source, part):
        part.until(lambda: len(part.asked) == 5)
        assert [asked.query["resourceVersion"] for asked in part.asked if asked.watch] == ["10", "12", "40", "41"]
        assert pod_names(source) == ["a", "b", "c"]
        assert count_list_requests(part) == 1


def test_truncated_event_is_neither_lost_nor_duplicated() -> None:
    def cut(to: Answer, version: str) -> None:
        to.open()
        to.send(event("ADDED", pod("b", 12)))
        to.send_raw(json.dumps(event("DELETED", pod("a", 13))).encode()[:40])

    again = watch_response(event("DELETED", pod("a", 13)), end=False)
    with running_source([pod_list(pod("a", 9), version=10)], [cut, again]) as (source, part):
        wait_until(lambda: pod_names(source) == ["b"])
        assert [asked.query["resourceVersion"] for asked in part.asked if asked.watch][:2] == ["10", "12"]


def test_repeated_and_late_events_change_nothing() -> None:
    stale = [event("ADDED", pod("a", 9)), event("DELETED", pod("b", 11)), event("MODIFIED", pod("gone", 5))]
    watch = watch_response(event("ADDED", pod("b", 12)), *stale, event("ADDED", pod("c", 13)), end=False)
    with running_source([pod_list(pod("a", 9), version=10)], [watch]) as (source, _):
        wait_until(lambda: "c" in pod_names(source))
        assert pod_names(source) == ["a", "b", "c"]


@pytest.mark.parametrize(
    "gone",
    [
        error_response(410),
        error_response(504),
        watch_response(event("ERROR", {"kind": "Status", "code": 410, "message": "too old resource version"})),
        watch_response(event("ERROR", {"kind": "Status", "code": 500, "message": "RequestWatchProgress is disabled"})),
        watch_response({"type": "ADDED"}),
        watch_response(event("ADDED", {"kind": "Pod"})),
        watch_response(event("SURPRISE", pod("x", 99))),
    ],
    ids=["410", "504", "410 in the stream", "500 in the stream", "no object", "no version", "unknown type"],
)
def test_relists_when_watch_cannot_resume(gone: Watch) -> None:
    lists: list[object] = [pod_list(pod("a", 9), version=10), pod_list(pod("b", 30), version=50)]
    with running_source(lists, [gone]) as (source, part):
        wait_until(lambda: pod_names(source) == ["b"])
        part.until(lambda: part.asked[-1].query.get("resourceVersion") == "50")
        wait_until(lambda: not source.view().fault)


def test_pods_are_kept_while_failing_watch_is_retried() -> None:
    bad = [error_response(500), error_response(429, Retry_After="1"), lambda to, version: to.raw(b"<html>", 200)]
    with running_source([pod_list(pod("a", 9), version=10)], list(bad)) as (source, part):
        part.until(lambda: not source.view().fault and len(part.asked) == 5)
        assert pod_names(source) == ["a"]
        assert count_list_requests(part) == 1


def test_server_outage_is_reported_and_removes_no_pod() -> None:
    with running_source([pod_list(pod("a", 9), version=10)], [error_response(503)]) as (source, _):
        wait_until(lambda: bool(source.view().fault))
        view = source.view()
        assert view.is_stale
        assert [each.pod.name for each in view.wanted] == ["a"]
        assert "known pods keep their allocations" in view.fault


def test_token_file_is_reread_for_every_request(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("old\n")
    tls = certificate(tmp_path)

    def rotates(to: Answer, version: str) -> None:
        token.write_text("new\n")
        error_response(401)(to, version)

    with running_source([rotates, pod_list(pod("a"))], [], tls, token_file=token, ca_file=tls[0]) as (source, part):
        wait_until(lambda: pod_names(source) == ["a"])
        assert [asked.token for asked in part.asked][:2] == ["old", "new"]


def test_rejects_untrusted_certificate_without_sending_token(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    ours, theirs = certificate(tmp_path), certificate(tmp_path / "other")
    token = tmp_path / "token"
    token.write_text("secret")
    with running_source([pod_list()], [], theirs, token_file=token, ca_file=ours[0]) as (source, part):
        wait_until(lambda: bool(source.view().fault))
        assert "certificate" in source.view().fault
        assert "caFile" in source.view().fault
        assert not part.asked
        assert "secret" not in source.view().fault


def test_rejects_certificate_with_hostname_mismatch(tmp_path: Path) -> None:
    tls = certificate(tmp_path, address="127.0.0.9")
    with running_source([pod_list()], [], tls, ca_file=tls[0]) as (source, _):
        wait_until(lambda: bool(source.view().fault))
        assert "not valid for '127.0.0.1'" in source.view().fault


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"url": "http://10.0.0.1:8080"}, "plain HTTP is allowed only"),
        ({"url": "http://127.0.0.1", "token_file": Path("t")}, "cannot be sent over plain HTTP"),
        ({"url": "https://10.0.0.1", "insecure_skip_verify": True}, "TLS verification can be disabled only"),
        ({"url": "ftp://10.0.0.1"}, "not a valid server URL"),
        ({"url": "https://"}, "not a valid server URL"),
    ],
)
def test_rejects_insecure_addresses(values: dict[str, Any], expected: str) -> None:
    with pytest.raises(AccessConfigError, match=expected):
        ConnectionSettings(**values)


def test_merges_pages_of_a_list() -> None:
    pages: list[object] = [pod_list(pod("a"), more="t1", version=7), pod_list(pod("b", 2), more="t2", version=7)]
    with running_source([*pages, pod_list(pod("c", 3), version=7)], []) as (source, part):
        wait_until(lambda: pod_names(source) == ["a", "b", "c"])
        assert [asked.query.get("continue") for asked in part.asked[:3]] == [None, "t1", "t2"]


def test_invalid_page_terminates_no_pod() -> None:
    lists: list[object] = [pod_list(pod("a"), version=10), {"kind": "Status"}, pod_list(version=20)]
    with running_source(lists, [error_response(410)]) as (source, _):
        wait_until(lambda: "not a PodList" in source.view().fault)
        assert pod_names(source) == ["a"]
        wait_until(lambda: pod_names(source) == [])


def test_undecodable_pod_update_falls_back_to_last_valid_version() -> None:
    broken = pod("a", 12)
    broken["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "many"}}
    watch = watch_response(event("MODIFIED", broken), event("ADDED", {**pod("b", 13), "spec": 5}), end=False)
    with running_source([pod_list(pod("a", 9, "2"), version=10)], [watch]) as (source, _):
        wait_until(lambda: len(source.view().problems) == 2)
        assert pod_names(source) == ["a"]
        assert "cpu" in source.view().problems[0]
        assert "the pod's last valid version is used" in source.view().problems[0]


def test_ignores_pod_of_another_node() -> None:
    foreign = pod("b", 12, "2")
    foreign["spec"]["nodeName"] = "n2"
    with running_source([pod_list(pod("a", 9), foreign, version=13)], []) as (source, _):
        wait_until(lambda: source.view().synced)
        assert pod_names(source) == ["a"]
        assert "is bound to node n2" in source.view().problems[0]


@pytest.mark.parametrize("phase", ["Succeeded", "Failed"])
def test_finished_pods_do_not_count_toward_the_limit(monkeypatch: pytest.MonkeyPatch, phase: str) -> None:
    monkeypatch.setattr(listed_pods, "MAX_PODS", 2)
    old = [pod(f"old-{each}", status={"phase": phase}) for each in range(5)]
    more = watch_response(event("ADDED", pod("last", 11, status={"phase": phase})), event("ADDED", pod("b", 12)))
    too_many = watch_response(event("ADDED", pod("c", 13)))
    with running_source([pod_list(*old, pod("a"), version=10)], [more, too_many]) as (source, _):
        wait_until(lambda: "more than 2 unfinished pods" in str(source.view()))
        assert [each.pod.name for each in source.view().wanted if not each.terminal] == ["a", "b"]


@pytest.mark.parametrize("is_listed", [False, True])
def test_containers_of_listed_and_added_pods_count_toward_the_limit(
    monkeypatch: pytest.MonkeyPatch, is_listed: bool
) -> None:
    monkeypatch.setattr(listed_pods, "MAX_CONTAINERS", 2)
    cache = listed_pods.PodCache("apiserver")
    cache.replace([pod("a"), pod("gone"), pod("done", status={"phase": "Failed"})])
    cache.mark_deleted("uid-gone")
    cache.put(pod("b"))
    with pytest.raises(AccessError, match="more than 2 containers"):
        cache.replace(map(pod, "abc")) if is_listed else cache.put(pod("c"))
    assert [each.pod.name for each in cache.build_source_view(0).wanted] == ["a", "done", "b"]


@pytest.mark.long(light=True)
def test_aborts_oversized_event() -> None:
    def endless(to: Answer, version: str) -> None:
        to.open()
        for _ in range(21):
            to.send_raw(b"x" * (1 << 20))

    with running_source([pod_list(pod("a"), version=10)], [endless]) as (source, _):
        wait_until(lambda: "response line exceeds" in source.view().fault)
        assert pod_names(source) == ["a"]


def test_hung_watch_is_reopened_after_a_list() -> None:
    def hangs(to: Answer, version: str) -> None:
        to.open()
        threading.Event().wait(20)

    def answer(asked: Asked, to: Answer) -> None:
        hangs(to, "") if asked.watch else to.json(pod_list(pod("a"), version=10))

    with served(answer) as part:
        source = APIServerSource(ConnectionSettings(part.url), "n1", WatchTimeouts(0.2, 0.1)).feed
        source.start(lambda: None)
        try:
            part.until(lambda: sum(asked.watch for asked in part.asked) > 1)
            assert [asked.watch for asked in part.asked[:4]] == [False, True, False, True]
        finally:
            source.stop()


def test_backoff_grows_with_jitter_and_honors_retry_after() -> None:
    rng = random.Random(1)
    waits = [backoff_seconds(failures, rng) for failures in range(20)]
    assert all(0.25 * 2**n <= wait <= 0.5 * 2**n for n, wait in enumerate(waits[:6]))
    assert max(waits) <= LONGEST_WAIT_SECONDS
    assert len(set(waits)) == 20
    assert backoff_seconds(0, rng, 30.0) == 30.0


@pytest.mark.shared
def test_processes_recorded_watch_from_real_cluster(shared_dir: Path) -> None:
    stream = json.loads((SHARED / "samples/kubelet/host-v1-resize/watch-stream.json").read_text())
    first = int(stream[0]["object"]["metadata"]["resourceVersion"])
    events = [{"type": each["type"], "object": each["object"]} for each in stream]
    last: dict[str, str] = {}
    for each in events:
        if each["type"] == "DELETED":
            last.pop(each["object"]["metadata"]["uid"], None)
        elif each["type"] != "BOOKMARK":
            last[each["object"]["metadata"]["uid"]] = each["object"]["metadata"]["name"]
    with running_source([pod_list(version=first - 1)], [watch_response(*events, end=False)], node="feas-node") as (
        source,
        _,
    ):
        wait_until(lambda: sorted(pod_names(source)) == sorted(last.values()), lambda: (pod_names(source), last))
        assert not source.view().problems


def test_oversized_page_is_rejected_unread_and_terminates_no_pod() -> None:
    def answer(asked: Asked, to: Answer) -> None:
        if asked.watch:
            to.json({}, 410)
        elif len(part.asked) == 1:
            to.json(pod_list(pod("a"), version=10))
        else:
            to.announce(MAX_PAGE_BYTES + 1)

    with served(answer) as part:
        source = APIServerSource(ConnectionSettings(part.url), "n1").feed
        source.start(lambda: None)
        try:
            wait_until(lambda: "response exceeds" in source.view().fault)
            assert pod_names(source) == ["a"]
        finally:
            source.stop()
