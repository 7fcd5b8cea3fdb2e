"""The `pods` source against healthy and misbehaving kubelet Pods API servers."""

import json
import os
import queue
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest

from pinfold.model.state import ResizeState
from pinfold.pods.sources import listed_pods
from pinfold.pods.sources import pods_api as pods_socket
from pinfold.pods.sources.kubelet import KubeletSource
from pinfold.pods.sources.pods_api import MAX_POD_BYTES, PodsAPISettings, PodsAPISource, PodsError, probe_pods_api
from pinfold.pods.sources.source import PodSourceRunner
from pinfold.proto import pods_v1alpha1_pb2 as v1alpha1
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.servers.loop import ServingLoop
from tests.harness.shared import SHARED
from tests.harness.threads import woken
from tests.harness.waiting import wait_until
from tests.pods.sources.pods_service import (
    SYNCED,
    Event,
    Events,
    Kubelet,
    added,
    deleted,
    follow,
    modified,
    pod_bytes,
    scripted_stream,
    serving,
)
from tests.support.kube.servers import pod, pod_list, served

A, B, C = pod("a", 1, "2"), pod("b", 2), pod("c", 3)
CUT = grpc.StatusCode.UNAVAILABLE


@contextmanager
def watching(path: Path, timeout: float = 10.0) -> Iterator[PodSourceRunner]:
    with ServingLoop() as loop:
        feed = PodsAPISource(PodsAPISettings(path, timeout), loop).feed
        feed.start(lambda: None)
        try:
            yield feed
        finally:
            feed.stop()


@contextmanager
def running_source(directory: Path, kubelet: Kubelet, timeout: float = 10.0) -> Iterator[PodSourceRunner]:
    """Run a source against this fake kubelet."""
    with serving(directory / "pods.sock", kubelet), watching(directory / "pods.sock", timeout) as feed:
        yield feed


def pod_names(feed: PodSourceRunner) -> list[str]:
    return [each.pod.name for each in feed.view().wanted]


def wait_for_pod_names(feed: PodSourceRunner, *wanted: str) -> None:
    wait_until(lambda: pod_names(feed) == list(wanted), feed.view)


def wait_for_source_error(feed: PodSourceRunner, text: str) -> None:
    wait_until(lambda: text in feed.view().fault, feed.view)


def kubelet_with_pods(*pods: Any) -> Kubelet:
    return Kubelet(pods={each["metadata"]["uid"]: each for each in pods})


def test_watch_stream_provides_both_initial_list_and_changes(tmp_path: Path) -> None:
    kubelet = kubelet_with_pods(A, B)
    with running_source(tmp_path, kubelet) as feed:
        wait_for_pod_names(feed, "a", "b")
        assert (feed.view().synced, feed.view().fault, feed.view().problems) == (True, "", ())
        kubelet.add(C)
        wait_for_pod_names(feed, "a", "b", "c")
        kubelet.remove("uid-b")
        wait_for_pod_names(feed, "a", "c")
        kubelet.add(pod("a", 1, "2", status={"phase": "Succeeded"}))
        wait_until(lambda: feed.view().wanted[0].terminal)
        assert (kubelet.watched, kubelet.asked) == (1, [])


def test_empty_pod_list_is_valid(tmp_path: Path) -> None:
    with running_source(tmp_path, Kubelet()) as feed:
        wait_until(lambda: feed.view().synced)
        assert feed.view().wanted == ()


def test_initial_pod_list_is_applied_only_when_complete(tmp_path: Path) -> None:
    rest: Events = queue.SimpleQueue()

    def slowly(context: grpc.ServicerContext) -> Iterator[Event]:
        yield added(A)
        yield from follow(rest, context)

    with running_source(tmp_path, Kubelet(slowly)) as feed:
        rest.put(added(B))
        time.sleep(0.1)
        assert (feed.view().synced, feed.view().wanted) == (False, ())
        rest.put(SYNCED)
        wait_for_pod_names(feed, "a", "b")


def test_interrupted_relist_removes_no_pods(tmp_path: Path) -> None:
    first = scripted_stream(added(A), added(B), SYNCED, then=CUT, text="shutting down")
    half = scripted_stream(added(A), then=CUT, text="half")
    gate: Events = queue.SimpleQueue()

    def late(context: grpc.ServicerContext) -> Iterator[Event]:
        yield from follow(gate, context)

    with running_source(tmp_path, Kubelet(first, half, late)) as feed:
        wait_for_source_error(feed, "half")
        assert pod_names(feed) == ["a", "b"]
        assert feed.view().is_stale
        for event in (added(A), added(C), SYNCED):
            gate.put(event)
        wait_for_pod_names(feed, "a", "c")
        assert not feed.view().is_stale


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_pods_match_kubelet_after_any_event_sequence(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    kubelet = Kubelet()
    with running_source(tmp_path, kubelet) as feed:
        for step in range(300):
            name = f"p{rng.randrange(12)}"
            match rng.choice(["add", "add", "remove", "repeat", "late", "garbage"]):
                case "add":
                    kubelet.add(pod(name, step, str(1 + step % 3)))
                case "remove" if f"uid-{name}" in kubelet.pods:
                    kubelet.remove(f"uid-{name}")
                case "repeat" if f"uid-{name}" in kubelet.pods:
                    kubelet.tell(modified(kubelet.pods[f"uid-{name}"]))
                case "late" if f"uid-{name}" not in kubelet.pods:
                    kubelet.tell(modified(pod(name)))
                case "garbage":
                    kubelet.tell(Event(type=rng.choice([1, 2, 3]), pod=rng.randbytes(20)))  # type: ignore[arg-type]
            if step in (100, 200):
                kubelet.cut()
        kubelet.cut()  # a last whole list: what the garbage had said of a pod was lost with it
        wanted = {uid: each["metadata"]["creationTimestamp"] for uid, each in kubelet.pods.items()}

        def held() -> tuple[dict[str, str], tuple[str, ...], bool]:
            view = feed.view()
            return {each.pod.uid: each.pod.creation_timestamp for each in view.wanted}, view.problems, view.is_stale

        wait_until(lambda: held() == (wanted, (), False), held)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("code", "text", "said"),
    [
        ("FAILED_PRECONDITION", "Kubelet is initializing", "has not synced its pods yet"),
        ("RESOURCE_EXHAUSTED", "rejected by rate limit", "100 calls per second"),
        ("RESOURCE_EXHAUSTED", "watch client channel closed", "100 events behind"),
        ("UNAVAILABLE", "the connection is draining", "restarting"),
        ("UNIMPLEMENTED", "unknown method WatchPods", "featureGates: {PodsAPI: true}"),
        ("INTERNAL", "error marshalling initial watch event pod", "keep their allocations"),
        ("UNKNOWN", "", "keep their allocations"),
    ],
)
def test_error_is_reported_with_hint_and_cleared_by_retry(tmp_path: Path, code: str, text: str, said: str) -> None:
    kubelet = Kubelet(
        scripted_stream(added(A), SYNCED, then=grpc.StatusCode[code], text=text),
        scripted_stream(then=grpc.StatusCode[code], text=text),
        pods={"uid-b": B},
    )
    with running_source(tmp_path, kubelet) as feed:
        wait_for_source_error(feed, f"{code}: {text}")
        assert said in feed.view().fault
        assert pod_names(feed) == ["a"]
        wait_for_pod_names(feed, "b")
        assert feed.view().fault == ""


def test_missing_service_reports_required_feature_gate(tmp_path: Path) -> None:
    with serving(tmp_path / "pods.sock", None), watching(tmp_path / "pods.sock") as feed:
        wait_for_source_error(feed, "UNIMPLEMENTED")
        assert "PodsAPI" in feed.view().fault
        assert not feed.view().synced


def test_duplicate_events_change_nothing(tmp_path: Path) -> None:
    kubelet = Kubelet(
        scripted_stream(added(A), added(A), added(B), SYNCED, added(A), SYNCED, modified(B), deleted(C), added(C))
    )
    with running_source(tmp_path, kubelet) as feed:
        wait_for_pod_names(feed, "a", "b", "c")
        assert kubelet.watched == 1


def test_deferred_resize_shows_desired_size(tmp_path: Path) -> None:
    """Recorded from kubelet 1.36.2: the list and GetPod have the desired size, but a change event has the allocated one."""
    kubelet = kubelet_with_pods(A, B)
    pending = {"type": "PodResizePending", "status": "True", "reason": "Deferred", "message": "not enough cpu"}
    main = {"name": "main", "allocatedResources": {"cpu": "2", "memory": "64Mi"}}
    status = {"conditions": [pending], "containerStatuses": [main]}
    with running_source(tmp_path, kubelet) as feed:
        wait_for_pod_names(feed, "a", "b")
        kubelet.pods["uid-a"] = pod("a", 1, "4", status=status)
        kubelet.tell(modified(pod("a", 1, "2", status=status)))
        wait_until(lambda: feed.view().wanted[0].resize.state is ResizeState.DEFERRED, feed.view)
        waiting = feed.view().wanted[0].resize.desired
        assert waiting is not None
        assert str(waiting.containers[0].resources.requests["cpu"]) == "4"
        assert kubelet.asked == ["uid-a"]


def test_update_after_deletion_does_not_restore_pod(tmp_path: Path) -> None:
    kubelet = kubelet_with_pods(A, B)
    with running_source(tmp_path, kubelet) as feed:
        wait_for_pod_names(feed, "a", "b")
        kubelet.remove("uid-a")
        kubelet.tell(modified(A))
        kubelet.add(C)
        wait_for_pod_names(feed, "b", "c")
        assert kubelet.asked == ["uid-a"]


def test_update_of_unknown_pod_adds_it(tmp_path: Path) -> None:
    kubelet = kubelet_with_pods(A)
    with running_source(tmp_path, kubelet) as feed:
        wait_for_pod_names(feed, "a")
        kubelet.pods["uid-b"] = B
        kubelet.tell(modified(B))
        wait_for_pod_names(feed, "a", "b")


def test_unknown_event_type_triggers_relist(tmp_path: Path) -> None:
    later = Event(type=9, pod=pod_bytes(B))  # type: ignore[arg-type] # what a later release may bring
    kubelet = Kubelet(scripted_stream(added(A), SYNCED, later), pods={"uid-c": C})
    with running_source(tmp_path, kubelet) as feed:
        wait_for_source_error(feed, "unknown type 9")
        assert pod_names(feed) == ["a"]
        wait_for_pod_names(feed, "c")


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"{}", "2 bytes are not a core/v1 Pod"),
        (b"", "has no uid"),
        (
            pod_bytes({"metadata": {"name": "a", "namespace": "default"}}),
            "pod default/a: the pod in a watch event has no uid",
        ),
    ],
    ids=["no message", "empty", "no uid"],
)
def test_undecodable_pod_is_reported_without_removing_known_pods(tmp_path: Path, data: bytes, said: str) -> None:
    bad = Event(type=v1alpha1.ADDED, pod=data)
    whole = scripted_stream(added(A), SYNCED, then=CUT)
    kubelet = Kubelet(
        whole, scripted_stream(bad, added(B), SYNCED), pods={}
    )  # `a` is not listed, but may be the unreadable one
    with running_source(tmp_path, kubelet) as feed:
        wait_for_pod_names(feed, "a", "b")
        assert said in feed.view().problems[0]
        assert feed.view().fault == ""


@pytest.mark.parametrize("kind", ["ADDED", "MODIFIED", "DELETED"])
def test_undecodable_event_is_reported_and_removes_no_pod(tmp_path: Path, kind: str) -> None:
    bad = Event(type=v1alpha1.EventType.Value(kind), pod=b"\xff")
    with running_source(tmp_path, Kubelet(scripted_stream(added(A), added(B), SYNCED, bad, added(C)))) as feed:
        wait_for_pod_names(feed, "a", "b", "c")
        assert len(feed.view().problems) == 1


def test_invalid_pod_update_does_not_block_other_updates(tmp_path: Path) -> None:
    broken = pod("a", 1, "two")
    with running_source(tmp_path, Kubelet(scripted_stream(added(A), SYNCED, modified(broken), added(B)))) as feed:
        wait_for_pod_names(feed, "a", "b")
        (problem,) = feed.view().problems
        assert "invalid quantity 'two'" in problem
        assert "the pod's last valid version is used" in problem


@pytest.mark.long(light=True)
def test_rejects_oversized_message(tmp_path: Path) -> None:
    huge = pod("b", metadata={"annotations": {"x": "x" * (MAX_POD_BYTES + 1)}})
    with running_source(
        tmp_path, Kubelet(scripted_stream(added(A), SYNCED, added(huge)), scripted_stream(added(A), SYNCED))
    ) as feed:
        wait_for_source_error(feed, "RESOURCE_EXHAUSTED")
        assert pod_names(feed) == ["a"]


def test_rejects_too_many_pods(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listed_pods, "MAX_LISTED_PODS", 2)
    with running_source(
        tmp_path, Kubelet(scripted_stream(added(A), SYNCED, then=CUT), scripted_stream(added(A), added(B), added(C)))
    ) as feed:
        wait_for_source_error(feed, "more than 2 pods")
        assert pod_names(feed) == ["a"]


def test_incomplete_initial_list_times_out(tmp_path: Path) -> None:
    kubelet = Kubelet(scripted_stream(added(A)), pods={"uid-b": B})
    with running_source(tmp_path, kubelet, timeout=0.3) as feed:
        wait_for_source_error(feed, "timed out after 0.3 s waiting for the initial pod list")
        wait_for_pod_names(feed, "b")


def test_idle_kubelet_is_healthy_while_stream_is_open(tmp_path: Path) -> None:
    kubelet = Kubelet(pods={"uid-a": A})
    with running_source(tmp_path, kubelet) as feed:
        wait_for_pod_names(feed, "a")
        before = feed.view()
        wait_until(lambda: feed.view().heard > before.heard + 0.1)
        assert feed.view().wanted is before.wanted
        kubelet.watches.append(scripted_stream(then=CUT, text="gone"))
        kubelet.cut()
        wait_for_source_error(feed, "the kubelet closed the pod watch")
        lost = feed.view()
        assert before.heard + 0.1 < lost.heard  # its age counts from the end of the stream, not from the last event
        wait_for_source_error(feed, "gone")
        assert feed.view().heard == lost.heard


def test_no_thread_wakes_between_events(tmp_path: Path) -> None:
    kubelet = kubelet_with_pods(A)
    with running_source(tmp_path, kubelet) as feed:
        wait_for_pod_names(feed, "a")
        assert (woken("source-pods", 0.7), woken("serving", 0.7)) == (0, 0)
        kubelet.add(B)
        wait_for_pod_names(feed, "a", "b")


def test_source_can_stop_while_waiting_for_initial_list(tmp_path: Path) -> None:
    kubelet = Kubelet(scripted_stream(added(A)))
    with running_source(tmp_path, kubelet, timeout=3600.0) as feed:
        wait_until(lambda: kubelet.watched == 1)
        feed.stop()
        assert "source-pods" not in {thread.name for thread in threading.enumerate()}


STANDS_STILL = """
import sys, time
from pathlib import Path
from tests.pods.sources.pods_service import Kubelet, serving
from tests.support.kube.servers import pod
with serving(Path(sys.argv[1]), Kubelet(pods={"uid-a": pod("a")})):
    print("serves", flush=True)
    time.sleep(60)
"""


@pytest.mark.long(light=True)
def test_keepalive_detects_frozen_kubelet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pods_socket, "KEEPALIVE_SECONDS", 1)
    monkeypatch.setattr(pods_socket, "PING_TIMEOUT_SECONDS", 1)
    path = tmp_path / "pods.sock"
    command = [sys.executable, "-c", STANDS_STILL, str(path)]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        try:
            with watching(path, timeout=1.0) as feed:
                wait_for_pod_names(feed, "a")
                process.send_signal(signal.SIGSTOP)
                wait_until(lambda: feed.view().is_stale, feed.view)
                assert pod_names(feed) == ["a"]
                process.send_signal(signal.SIGCONT)
                wait_until(lambda: not feed.view().is_stale, feed.view)
        finally:
            process.kill()


def test_reconnects_to_restarted_kubelet_on_new_socket(tmp_path: Path) -> None:
    path = tmp_path / "pods.sock"
    with serving(path, kubelet_with_pods(A)), watching(path) as feed:
        wait_for_pod_names(feed, "a")
        path.unlink()
        with serving(path, kubelet_with_pods(A, B)):
            assert pod_names(feed) == ["a"]  # the old one still stands
    with watching(path) as feed:
        with serving(path, kubelet_with_pods(A)):
            wait_for_pod_names(feed, "a")
        wait_until(lambda: feed.view().is_stale, feed.view)
        assert pod_names(feed) == ["a"]
        with serving(path, kubelet_with_pods(A, B)):
            wait_for_pod_names(feed, "a", "b")
            assert not feed.view().is_stale


def test_source_stops_immediately_in_every_state(tmp_path: Path) -> None:
    path = tmp_path / "pods.sock"
    with serving(path, Kubelet(scripted_stream(added(A)))), watching(path):
        time.sleep(0.1)  # in the middle of the list
    with serving(path, kubelet_with_pods(A)), watching(path) as feed:
        wait_for_pod_names(feed, "a")
    with watching(path) as feed:
        wait_for_source_error(feed, "no such socket")


# --- the socket ---


def test_missing_socket_hint_names_the_feature_gate(tmp_path: Path) -> None:
    with pytest.raises(PodsError, match="no such socket") as found:
        probe_pods_api(tmp_path / "none", 1.0)
    assert "featureGates: {PodsAPI: true}" in found.value.hint


def test_rejects_regular_file_as_socket(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(PodsError, match="is not a socket"):
        probe_pods_api(tmp_path / "file", 1.0)


def test_reports_socket_without_server(tmp_path: Path) -> None:
    path = tmp_path / "pods.sock"
    subprocess.run(
        [sys.executable, "-c", f"import socket; socket.socket(socket.AF_UNIX).bind({str(path)!r})"], check=True
    )
    with pytest.raises(PodsError, match="UNAVAILABLE"):
        probe_pods_api(path, 5.0)


@pytest.mark.real
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a socket away")
def test_rejects_socket_owned_by_another_user(tmp_path: Path) -> None:
    path = tmp_path / "pods.sock"
    with serving(path, kubelet_with_pods(A)):
        assert probe_pods_api(path, 5.0) == 1
        os.chown(path, 12345, -1)
        with pytest.raises(PodsError, match="owned by user 12345, not by root"):
            probe_pods_api(path, 5.0)
        with watching(path) as feed:
            wait_for_source_error(feed, "owned by user 12345")
            assert not feed.view().synced


def test_failed_probe_suggests_pods_api_feature_gate(tmp_path: Path) -> None:
    with serving(tmp_path / "pods.sock", None), pytest.raises(PodsError, match="UNIMPLEMENTED") as found:
        probe_pods_api(tmp_path / "pods.sock", 5.0)
    assert "PodsAPI" in found.value.hint


# --- the same pods ---


@pytest.mark.shared
@pytest.mark.parametrize("capture", ["host-v1-2cpu", "host-v1-with-apiserver", "vm-v2-2numa-smt"])
def test_pods_api_matches_http_endpoint_of_real_kubelet(shared_dir: Path, tmp_path: Path, capture: str) -> None:
    listed = json.loads((SHARED / "samples/kubelet" / capture / "pods.json").read_text())
    with served(lambda asked, to: to.json(pod_list(*listed["items"]))) as part:
        source = KubeletSource(ConnectionSettings(part.url)).feed
        source.start(lambda: None)
        with running_source(tmp_path, kubelet_with_pods(*listed["items"])) as feed:
            wait_until(lambda: feed.view().synced and source.view().synced)
            theirs = source.view()
            assert theirs.wanted
            assert [replace(each, source="kubelet") for each in feed.view().wanted] == list(theirs.wanted)
            assert (feed.view().instances, feed.view().running) == (theirs.instances, theirs.running)
        source.stop()
