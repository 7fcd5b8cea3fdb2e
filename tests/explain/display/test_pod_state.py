"""`pinfold explain POD` begins with the pod's state. The node has 7 and 8 assignable CPUs in two NUMA nodes."""

from dataclasses import replace

import pytest

from pinfold.explain.display.explanation import explain_each
from pinfold.model.pod import Pod
from pinfold.model.state import PodProblem, Resize, ResizeState
from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.observation import RejectedPod
from pinfold.reconcile.queue_gate import AWAITING_QUEUE
from pinfold.status.node_view import NodeView
from tests.harness.nodes import named
from tests.harness.pods import app
from tests.harness.snapshots import snapshot_of
from tests.status.views import empty_view, exclusive, with_pods

DB = exclusive("db", 4)


def with_record(view: NodeView, pod: Pod, /, **changes: object) -> NodeView:
    record = replace(view.state.pods[pod.uid], **changes)
    return replace(view, state=replace(view.state, pods={**view.state.pods, pod.uid: record}))


def with_deferred_resize() -> NodeView:
    """Return a node on which `db` waits to grow from 4 to 7 CPUs, and has the one free CPU of NUMA node 0 set aside."""
    view = with_pods(empty_view(), DB, exclusive("web", 2))
    return with_record(view, DB, resize=Resize(ResizeState.DEFERRED, message="no room", desired=exclusive("db", 7)))


def test_deferred_resize_has_its_sizes_and_then_its_reason() -> None:
    found = with_deferred_resize().explain(DB)
    lines = found.text.splitlines()
    assert lines[:2] == ["pod default/db  Guaranteed, resize deferred (cpu 4 -> 7)", "  resize deferred: no room"]
    assert "  cpu: requests 7 exclusive CPUs, and has 4 CPUs" in lines
    assert found.text.count("no room") == 1
    assert (found.encoded["admitted"], found.encoded["resize"], found.encoded["state"]) == (
        True,
        None,
        "resize deferred",
    )
    assert (found.encoded["notes"], found.encoded["resources"][0]["asked"]) == (["resize deferred: no room"], 4)


@pytest.mark.parametrize("pod", [DB, exclusive("new", 2)], ids=["the pod itself", "a new pod"])
def test_cpus_that_are_set_aside_are_named(pod: Pod) -> None:
    found = with_deferred_resize().explain(pod)
    assert "NUMA 0: 0 of 7 assignable CPUs free for new pods; set aside for default/db (1 CPU); " in found.text
    assert [each.get("setAside") for each in found.encoded["resources"][0]["nodes"]] == [{"default/db": 1}, None]


def test_manifest_with_the_allocated_size_is_not_called_deferred() -> None:
    view = with_deferred_resize()
    (found,) = explain_each(snapshot_of(view.managers, view.capacity, view.state), [DesiredPod(DB)])
    assert found.text.startswith("pod default/db  Guaranteed, admitted\n")


def test_resize_of_several_containers_names_each() -> None:
    def pair(first: int, second: int) -> Pod:
        sizes = {"a": f"cpu={first} memory=1Gi", "b": f"cpu={second} memory=1Gi"}
        return named("pair", *(app(size, size, name=name) for name, size in sizes.items()))

    view = with_pods(empty_view(), pair(3, 1))
    view = with_record(view, pair(3, 1), resize=Resize(ResizeState.INFEASIBLE, desired=pair(1, 3)))
    heading = view.explain(pair(3, 1)).text.splitlines()[0]
    assert heading.endswith("Guaranteed, resize infeasible (a: cpu 3 -> 1; b: cpu 1 -> 3)")


def test_resize_that_the_kubelet_has_accepted_shows_the_pinned_and_the_granted_size() -> None:
    grown, mark = exclusive("db", 7), PodProblem("ResizeDoesNotFit", "too few CPUs are free")
    view = with_record(with_pods(empty_view(), DB, exclusive("web", 2)), DB, pod=grown, degraded=mark)
    assert view.explain(grown).text.splitlines()[:2] == [
        "pod default/db  Guaranteed, degraded (ResizeDoesNotFit), resize not pinned (cpu 4 -> 7)",
        "  degraded (ResizeDoesNotFit): too few CPUs are free",
    ]


def test_pod_with_unconfined_memory_is_degraded() -> None:
    view = replace(with_pods(empty_view(), DB), widened={DB.uid: PodProblem("MemoryNotConfined", "a neighbor")})
    assert view.explain(DB).text.startswith("pod default/db  Guaranteed, degraded (MemoryNotConfined)\n")


def test_pod_that_fits_but_is_not_admitted_yet_is_waiting() -> None:
    view = replace(
        empty_view(), rejected={"default/db": RejectedPod(DB, AWAITING_QUEUE, "the accountant has not answered")}
    )
    found = view.explain(DB)
    note = "the pod is not admitted yet: the accountant has not answered"
    assert found.text.splitlines()[:3] == ["pod default/db  Guaranteed, waiting", f"  {note}", "  main  waits to start"]
    assert (found.text.count(note), found.encoded["notes"], found.encoded["admitted"]) == (1, [note], True)
