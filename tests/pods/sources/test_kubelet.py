"""The `kubelet` source against slow, oversized, invalid and recorded /pods responses."""

import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from pinfold.config.resolve.sources import build_pod_sources
from pinfold.config.schema import Config
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.pod import LOAD_BALANCING, PREFER_ISOLATED
from pinfold.pods.sources import kubelet as kubelet_source
from pinfold.pods.sources.kubelet import KubeletSource
from pinfold.pods.sources.source import PodSourceRunner
from pinfold.support.kube.access import ConnectionSettings
from tests.harness.shared import SHARED
from tests.harness.waiting import TIMEOUT_SECONDS, wait_until
from tests.support.kube.servers import Answer, Asked, RunningHTTPServer, certificate, pod, pod_list, served


@contextmanager
def running_source(
    *answers: Callable[[Answer], None], period: float = 0.02, timeout_seconds: float = TIMEOUT_SECONDS
) -> Iterator[tuple[PodSourceRunner, RunningHTTPServer]]:
    """Run a source and a kubelet that sends these responses in order, repeating the last one."""
    left = list(answers)

    def answer(asked: Asked, to: Answer) -> None:
        (left.pop(0) if len(left) > 1 else left[0])(to)

    with served(answer) as part:
        source = KubeletSource(ConnectionSettings(part.url, timeout_seconds=timeout_seconds), period).feed
        source.start(lambda: None)
        try:
            yield source, part
        finally:
            source.stop()


def pod_list_response(*pods: object) -> Callable[[Answer], None]:
    return lambda to: to.json(pod_list(*pods))


def pod_names(source: PodSourceRunner) -> list[str]:
    return [each.pod.name for each in source.view().wanted]


def test_tracks_added_and_removed_pods() -> None:
    with running_source(
        pod_list_response(pod("a")), pod_list_response(pod("b", 2), pod("a")), pod_list_response(pod("b", 2))
    ) as (source, part):
        wait_until(lambda: pod_names(source) == ["b"])
        assert {asked.path for asked in part.asked} == {"/pods"}


def test_kubelet_outage_terminates_no_pod(tmp_path: Path) -> None:
    with running_source(pod_list_response(pod("a")), lambda to: to.raw(b"busy", 500)) as (source, _):
        wait_until(lambda: bool(source.view().fault))
        assert source.view().is_stale
        assert pod_names(source) == ["a"]


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    "bad",
    [
        lambda to: to.raw(b'{"kind": "PodList", "items": ['),
        lambda to: to.raw(b"[" * 100_000),
        lambda to: to.json({"kind": "NodeList", "items": []}),
        lambda to: to.json({"kind": "PodList", "items": {"a": 1}}),
        lambda to: to.raw(b"\xff\xfe"),
        lambda to: to.json(pod_list(*[{}] * 5000)),
    ],
    ids=["cut", "deep", "other kind", "no list", "no text", "too many"],
)
def test_invalid_pod_list_terminates_no_pod(bad: Callable[[Answer], None]) -> None:
    with running_source(pod_list_response(pod("a")), bad) as (source, _):
        wait_until(lambda: bool(source.view().fault))
        assert pod_names(source) == ["a"]


def test_known_pods_are_kept_if_a_listed_pod_has_no_uid() -> None:
    nameless = {"metadata": {"name": "a", "namespace": "default"}}
    with running_source(pod_list_response(pod("a")), pod_list_response(nameless, pod("b"))) as (source, _):
        wait_until(lambda: pod_names(source) == ["a", "b"])
        assert "has no uid" in source.view().problems[0]


def test_oversized_response_is_not_read_fully(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kubelet_source, "MAX_BYTES", 10_000)
    with running_source(pod_list_response(pod("a")), lambda to: to.raw(b" " * 20_000)) as (source, _):
        wait_until(lambda: "response exceeds 10000 bytes" in source.view().fault)


def test_slow_kubelet_times_out_and_is_retried() -> None:
    has_recovered = threading.Event()

    def slow(to: Answer) -> None:
        name = "a" if has_recovered.is_set() else "late"
        has_recovered.wait(TIMEOUT_SECONDS)
        pod_list_response(pod(name))(to)

    with running_source(slow, timeout_seconds=0.5) as (source, _):
        wait_until(lambda: "timed out after 0.5 s" in source.view().fault)
        has_recovered.set()
        wait_until(lambda: pod_names(source) == ["a"])


def test_unchanged_response_updates_only_last_contact_time() -> None:
    with running_source(pod_list_response(pod("a"))) as (source, part):
        wait_until(lambda: bool(source.view().wanted))
        before = source.view()
        part.until(lambda: len(part.asked) > 4)
        wait_until(lambda: source.view().heard > before.heard)
        assert source.view().wanted is before.wanted


def test_reordered_pod_list_is_not_a_change() -> None:
    """A real kubelet sends compact JSON, with the pods in a different order each time."""

    def compact(*pods: dict[str, object]) -> Callable[[Answer], None]:
        items = [{key: each[key] for key in ("metadata", "spec", "status")} for each in pods]
        body = {"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}
        return lambda to: to.raw(json.dumps(body, separators=(",", ":")).encode() + b"\n")

    a, b, c = pod("a"), pod("b"), pod("c")
    with running_source(compact(a, b, c), compact(b, c, a), compact(c, a, b)) as (source, part):
        wait_until(lambda: pod_names(source) == ["a", "b", "c"])
        first = source.view().wanted
        part.until(lambda: len(part.asked) > 5)
        assert source.view().wanted is first


def test_pod_list_from_another_node_is_reported_and_removes_no_pod() -> None:
    other = pod("x")
    other["spec"]["nodeName"] = "n2"
    with running_source(pod_list_response(pod("a")), pod_list_response(other)) as (source, _):
        wait_until(lambda: "the node name in the pod list changed from n1 to n2" in source.view().fault, source.view)
        assert pod_names(source) == ["a"]


def test_connects_to_loopback_kubelet_with_self_signed_certificate(tmp_path: Path) -> None:
    tls = certificate(tmp_path, address="10.0.0.7")
    with served(lambda asked, to: to.json(pod_list(pod("a"))), tls) as part:
        source = KubeletSource(ConnectionSettings(part.url, insecure_skip_verify=True), 0.02).feed
        source.start(lambda: None)
        try:
            wait_until(lambda: pod_names(source) == ["a"])
        finally:
            source.stop()


@pytest.mark.shared
@pytest.mark.parametrize("capture", ["host-v1-2cpu", "host-v1-with-apiserver", "vm-v2-2numa-smt"])
def test_parses_response_of_real_kubelet(shared_dir: Path, capture: str) -> None:
    body = (SHARED / "samples/kubelet" / capture / "pods.json").read_bytes()
    items = json.loads(body)["items"]
    with running_source(lambda to: to.raw(body)) as (source, _):
        wait_until(lambda: source.view().synced)
        view = source.view()
        assert not view.problems
        assert sorted(each.pod.name for each in view.wanted) == sorted(item["metadata"]["name"] for item in items)
        for item in items:
            for status in item["status"].get("containerStatuses", ()):
                found = status.get("containerID", "").partition("://")[2]
                if found:
                    uid = item["metadata"]["uid"]
                    assert view.instances[found] == ContainerCgroup(uid, status["name"])


def test_unresponsive_server_does_not_delay_shutdown() -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        port = server.getsockname()[1]
        waiting = [socket.socket() for _ in range(3)]  # fill the backlog: further connections wait
        for each in waiting:
            each.setblocking(False)
            each.connect_ex(("127.0.0.1", port))
        source = KubeletSource(ConnectionSettings(f"http://127.0.0.1:{port}", timeout_seconds=60.0), 0.02).feed
        source.start(lambda: None)
        started = time.monotonic()
        source.stop()
        assert time.monotonic() - started < 30.0  # an upper bound for a busy machine, far below the time-out
        for each in waiting:
            each.close()


def test_response_is_rejected_by_its_content_length() -> None:
    def headers_only(to: Answer) -> None:
        to.announce(kubelet_source.MAX_BYTES + 1)

    with running_source(pod_list_response(pod("a")), headers_only) as (source, _):
        wait_until(lambda: "response exceeds" in source.view().fault)
        assert pod_names(source) == ["a"]


def test_response_without_a_content_length_is_rejected_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    def chunked(to: Answer) -> None:
        to.open()
        to.send(pod_list(*(pod(f"p{each}") for each in range(100))))
        to.end()

    monkeypatch.setattr(kubelet_source, "MAX_BYTES", 10_000)
    with running_source(pod_list_response(pod("a")), chunked) as (source, _):
        wait_until(lambda: "response exceeds 10000 bytes" in source.view().fault)
        assert pod_names(source) == ["a"]


@pytest.mark.parametrize(
    ("limit", "value", "fault"),
    [
        ("pinfold.pods.sources.listed_pods.MAX_LISTED_PODS", 1, "more than 1 pods"),
        ("pinfold.support.kube.list_reader.MAX_OBJECT_BYTES", 1000, "an object exceeds 1000 bytes"),
        ("pinfold.support.kube.objects.MAX_VALUES", 100, "an object has more than 100 values"),
    ],
)
def test_list_above_a_limit_terminates_no_pod(
    monkeypatch: pytest.MonkeyPatch, limit: str, value: int, fault: str
) -> None:
    monkeypatch.setattr(limit, value)
    large = pod("c", metadata={"finalizers": ["f"] * 1000}, status={"phase": "Failed"})
    with running_source(pod_list_response(pod("a")), pod_list_response(pod("b"), large)) as (source, _):
        wait_until(lambda: fault in source.view().fault)
        assert pod_names(source) == ["a"]


def test_only_changed_pods_are_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    decoded, decode = [], kubelet_source.decode_object
    monkeypatch.setattr(kubelet_source, "decode_object", lambda *given: decoded.append(given) or decode(*given))
    with running_source(pod_list_response(pod("a")), pod_list_response(pod("b"), pod("a"))) as (source, part):
        part.until(lambda: len(part.asked) > 3)
        assert (pod_names(source), len(decoded)) == (["a", "b"], 2)


def test_only_the_labels_and_annotations_that_the_agent_reads_are_kept() -> None:
    labels = {"team/queue": "q", "priorityClassName": "high"}
    keys = (
        "pod-group-name",
        "gpu-memory",
        "pinfold.dev/unplaced",
        "kubernetes.io/config.source",
        "cpu-shared.crio.io/app",
    )
    annotations = dict.fromkeys(
        (*keys, PREFER_ISOLATED, LOAD_BALANCING, "target.workload.openshift.io/management"), "1"
    )
    listed = pod("a", metadata={"labels": labels | {"app": "a"}, "annotations": annotations | {"note": "n"}})
    with served(lambda asked, to: to.json(pod_list(listed))) as part:
        config = Config.model_validate(
            {"sources": {"kubelet": {"url": part.url}}, "reports": {"queueLabel": "team/queue"}}
        )
        (source,) = build_pod_sources(config, None)
        source.start(lambda: None)
        try:
            wait_until(lambda: pod_names(source) == ["a"])
        finally:
            source.stop()
    (kept,) = source.view().wanted
    assert (kept.pod.labels, kept.pod.annotations) == (labels, annotations)
