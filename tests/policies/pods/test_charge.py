"""Tests of what a pod with an unfinished resize is charged, against new pods and against other resizes."""

from dataclasses import replace

import pytest

from pinfold.explain.display.explanation import explain
from pinfold.model.pod import Pod
from pinfold.model.state import PodRecord, Resize, ResizeState
from pinfold.pods.desired import DesiredPod
from pinfold.policies.pods.charge import pod_with_admission_requests
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.policies.resize.state import effective_requests
from pinfold.reconcile.observation import Observation, Plan
from tests.harness.nodes import named, node
from tests.harness.pods import app, sized, spelt
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import Node, capacity, said
from tests.tools.replay.recordings import decide_round, differences, list_events, to_records


def pod(name: str, requests: str) -> Pod:
    return named(name, app(requests))


@pytest.fixture
def host() -> Node:
    host = Node(node(regular(16)), capacity("cpu=15 memory=32Gi"))
    host.want(pod("cache", "cpu=4 memory=28Gi"), pod("batch", "cpu=6 memory=1Gi"))
    return host


@pytest.fixture
def deferred(host: Node) -> Node:
    assert "resize-deferred" in said(host.want(pod("cache", "cpu=12 memory=2Gi")))
    return host


@pytest.mark.parametrize(
    ("requests", "reason", "held", "withdrawing_helps"),
    [("memory=28Gi", "OutOfmemory", "26 GiB of memory", False), ("cpu=1", "OutOfcpu", "8 CPUs", True)],
)
def test_rejection_names_deferred_resize_that_reserves_the_resources(
    deferred: Node, requests: str, reason: str, held: str, withdrawing_helps: bool
) -> None:
    (refused,) = deferred.want(pod("new", requests))
    assert refused.reason == reason
    assert refused.message.endswith(f"; held by the deferred resize of default/cache ({held})")
    told = explain(snapshot_of(deferred.managers, deferred.node, deferred.state), pod("new", requests)).encoded
    assert ("withdraw the deferred resize" in told["hint"]) is withdrawing_helps
    assert told["message"] == refused.message


def test_pod_is_admitted_if_it_fits_alongside_deferred_resize(deferred: Node) -> None:
    assert said(deferred.want(pod("new", "memory=3Gi"))) == ["admitted"]


def test_rejection_omits_unrelated_resize(host: Node) -> None:
    host.want(pod("cache", "cpu=12 memory=28Gi"))
    (refused,) = host.want(pod("new", "memory=4Gi"))
    assert (refused.reason, "resize" in refused.message) == ("OutOfmemory", False)


def test_explain_output_mentions_resize_of_running_pod(deferred: Node) -> None:
    text = explain(snapshot_of(deferred.managers, deferred.node, deferred.state), deferred.record("cache").pod).text
    assert "\n  resize deferred: needs " in text


@pytest.mark.parametrize("edit", ["cpu=4 memory=28Gi", "cpu=99 memory=28Gi", "cpu=4 memory=32Gi"])
def test_rejected_pod_is_retried_when_resize_releases_its_reservation(deferred: Node, edit: str) -> None:
    assert said(deferred.want(pod("new", "cpu=1"))) == ["refused"]
    assert "admitted" in said(deferred.want(pod("cache", edit)))


def test_a_deferred_resize_does_not_block_another_resize(deferred: Node) -> None:
    assert "resize-started" in said(deferred.want(pod("batch", "cpu=7 memory=1Gi")))


@pytest.mark.parametrize(("name", "outcome"), [("new", "admitted"), ("batch", "resize-started")])
def test_memory_stays_reserved_until_scale_down_is_applied(host: Node, name: str, outcome: str) -> None:
    host.want(pod("cache", "cpu=4 memory=2Gi"))
    host.kernel({"cache": "memory usage exceeds the limit"})
    *_, waits = host.want(pod(name, "cpu=1 memory=20Gi"))
    assert "held by the unfinished resize of default/cache (26 GiB of memory)" in waits.message
    host.kernel()
    assert said(host.reconcile(retry=True)) == [outcome]


def test_resizing_pod_is_charged_largest_request_of_each_container() -> None:
    def two(first: str, second: str) -> Pod:
        return named("p", app(first, name="a"), app(second, name="b"))

    resize = Resize(
        ResizeState.DEFERRED, desired=two("cpu=1 memory=1Gi", "cpu=5"), actual=two("cpu=1 memory=9Gi", "cpu=1")
    )
    record = PodRecord(two("cpu=3 memory=2Gi", "cpu=1"), resize=resize)
    assert spelt(pod_requests(pod_with_admission_requests(record), SizingOptions())) == "cpu=8 memory=9Gi"


def test_added_pod_level_requests_do_not_hide_container_requests() -> None:
    desired = replace(pod("p", "cpu=1 memory=1Gi"), resources=sized("cpu=12 memory=2Gi"))
    record = PodRecord(pod("p", "cpu=1 memory=28Gi"), resize=Resize(ResizeState.DEFERRED, desired=desired))
    assert spelt(pod_requests(pod_with_admission_requests(record), SizingOptions())) == "cpu=12 memory=28Gi"
    assert spelt(effective_requests(record)) == "cpu=12 memory=28Gi"


def test_rejection_caused_by_resize_is_reproduced_by_replay(deferred: Node) -> None:
    seen = Observation([DesiredPod(each) for each in (*deferred.wanted.values(), pod("new", "cpu=1"))])
    records = to_records([decide_round(deferred.managers, deferred.node, Plan(deferred.state), seen)])
    assert (list_events(records), differences(records)) == (["refused"], [])
