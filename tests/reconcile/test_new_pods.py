"""Tests of desired pods that are not admitted yet: retries, UIDs, and the logging of rejections."""

import sys
from collections.abc import Sequence
from dataclasses import replace
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.explain.rules.waiting import WaitingPods
from pinfold.model.pod import ContainerStatus, Pod, PodStatus
from pinfold.model.quantity import Quantity
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.grants import fresh, refit
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular
from tests.reconcile.reconciling import ROOM, A, B, C, Node, pod_without_uid

SMALL = NodeCapacity({}, {**ROOM.allocatable, "memory": Quantity.of(8 << 30), "pods": Quantity.of(3)})
CPUS = named("x", guaranteed("6"))  # leaves no exclusive CPUs for the waiting pod
MEMORY = named("y", app("memory=8Gi"))  # leaves no memory for it
MANY = tuple(named(name, app()) for name in "pqr")  # leaves no pod slot for it
# by the rejection reason that they cause
OTHERS = {"UnexpectedAdmissionError": (CPUS,), "OutOfmemory": (MEMORY,), "OutOfpods": MANY}


def small_node() -> Node:
    return Node(room=SMALL)


def decisions_about(happened: str, name: str) -> list[str]:
    """Return the decisions about one pod, such as ["refused c"]."""
    return [each for each in happened.split(", ") if each.endswith(f" {name}")]


def test_rejected_pod_is_retried_when_resources_are_released() -> None:
    here = Node()
    here.reconcile(A, B, C)
    assert here.reconcile(B, C) == "released a, admitted c"
    assert here.cpus == "b/app=3-6 c/app=1-2,7 shared=0"
    assert here.refused == {}


def test_rejected_pod_is_retried_when_request_or_config_changes() -> None:
    here = Node()
    here.reconcile(A, B, C)
    assert here.reconcile(A, B, replace(C, containers=(guaranteed("1"),))) == "admitted c"
    other = Node()
    other.reconcile(A, B, C)
    other.managers = node(regular(16))
    other.state = replace(other.state, grants=refit(other.managers, other.state.grants))
    assert other.reconcile(A, B, C, retry=True) == "admitted c"


def test_rejection_is_logged_again_only_if_pod_or_reason_changes() -> None:
    """The amounts in the message change as other pods come and go; that is shown, but not logged again."""
    here = Node()
    here.reconcile(A, B, C)
    before = here.refused["default/c"].message
    assert here.reconcile(A, B, C, retry=True) == ""
    smaller = named("s", guaranteed("1"))
    assert here.reconcile(A, B, smaller, C, retry=True) == "admitted s"
    assert here.refused["default/c"].message != before
    assert here.reconcile(A, B, smaller, replace(C, containers=(guaranteed("4"),))) == "refused c"


def test_replacement_pod_waits_until_predecessor_terminates() -> None:
    here = Node()
    here.reconcile(A)
    other = replace(named("a", guaranteed("4")), uid="other")
    assert here.reconcile(other, alive=frozenset({("a", "app")})) == "terminating a, waiting a"
    assert here.reconcile(other) == "released a, admitted a"
    assert here.cpus == "other/app=1-4 shared=0,5-7"


def test_pod_recreated_after_rejection_is_evaluated_immediately() -> None:
    here = Node()
    here.reconcile(A, B, C)
    assert here.reconcile(A, B, replace(C, uid="other")) == "refused c"
    assert here.refused["default/c"].pod.uid == "other"


def test_replacement_pod_is_admitted_after_predecessor_terminates() -> None:
    here = Node()
    here.reconcile(A)
    other = replace(named("a", guaranteed("4")), uid="other")
    here.reconcile(other, alive=frozenset({("a", "app")}))
    refused = here.refused["default/a"]
    assert (refused.reason, refused.message) == (
        "Waiting",
        "waiting for the previous pod with the same name to terminate (uid a)",
    )
    here.state = replace(here.state, pods={}, manifest_uids={}, grants=fresh(here.managers))  # not by a reconciliation
    assert here.reconcile(other) == "admitted a"


def test_pods_with_same_uid_are_distinguished_by_name() -> None:
    here = Node()
    twin = replace(named("b", guaranteed("1")), uid="a")
    assert here.reconcile(A, twin) == "admitted a, refused b"
    assert here.refused["default/b"].reason == "DuplicateUID"
    assert here.reconcile(A, twin) == "", "said once"


@pytest.mark.parametrize(
    "before",
    [
        pytest.param(DesiredPod(C, terminal=True), id="is in a terminal phase"),
        pytest.param(DesiredPod(replace(C, uid="other")), id="waits for another one of its name"),
        pytest.param(DesiredPod(replace(B, uid="a")), id="has the uid of another"),
        pytest.param(DesiredPod(A), id="is here"),
        pytest.param(DesiredPod(replace(A, uid="heir")), id="waits for its predecessor"),
    ],
)
def test_skipped_pod_does_not_block_pods_listed_after_it(before: DesiredPod) -> None:
    here = Node()
    first = (A, named("x", guaranteed("3")), C)
    assert here.reconcile(*first) == "admitted a, admitted x, refused c"
    later = named("later", guaranteed("2"))
    assert "admitted later" in here.reconcile(*first, before, later, alive=frozenset({("a", "app"), ("x", "app")}))


def test_rejected_pod_is_not_retried_without_changes() -> None:
    here = Node()
    here.reconcile(A, B, C)
    before = here.refused["default/c"]
    here.managers = node(regular(16))
    here.state = replace(here.state, grants=refit(here.managers, here.state.grants))
    assert here.reconcile(A, B, C) == ""
    assert here.refused["default/c"] is before
    seen = Observation([DesiredPod(A), DesiredPod(B), DesiredPod(C)])
    assert decide(here.managers, here.node, here.state, seen, here.refused).refused["default/c"] is before


def test_alternating_rejection_reasons_are_logged_once_each() -> None:
    here = small_node()
    heard = []
    for reason in [*OTHERS] * 4:
        heard.append(len(decisions_about(here.reconcile(*OTHERS[reason], C), "c")))
        assert here.refused["default/c"].reason == reason
    assert heard == [1, 1, 1, *[0] * 9]


def test_unchanged_rejection_does_not_notify_watchers() -> None:
    here = small_node()
    here.reconcile(CPUS, C)
    before = here.refused
    assert here.reconcile(CPUS, C, retry=True) == ""
    assert here.refused == before


def test_rejection_is_logged_again_after_pod_was_admitted_or_removed() -> None:
    here = small_node()
    assert decisions_about(here.reconcile(CPUS, C), "c") == ["refused c"]
    assert decisions_about(here.reconcile(C), "c") == ["admitted c"]
    assert decisions_about(here.reconcile(), "c") == ["released c"]
    here.reconcile(CPUS)
    assert decisions_about(here.reconcile(CPUS, C), "c") == ["refused c"]
    here.reconcile(CPUS)
    assert decisions_about(here.reconcile(CPUS, C), "c") == ["refused c"]


@pytest.mark.parametrize(
    ("change", "news"),
    [
        pytest.param({"containers": (guaranteed("4"),)}, True, id="other sizes"),
        pytest.param({"uid": "other"}, True, id="another pod of that name"),
        pytest.param({"priority": 7}, True, id="another priority"),
        pytest.param({"labels": {"app": "web"}}, False, id="labels"),
        pytest.param({"annotations": {"note": "hello"}}, False, id="annotations"),
        pytest.param({"status": PodStatus(container_statuses=(ContainerStatus("app"),))}, False, id="its status"),
    ],
)
def test_rejection_is_logged_again_when_pod_spec_or_uid_changes(change: dict[str, object], *, news: bool) -> None:
    here = small_node()
    here.reconcile(CPUS, C)
    here.reconcile(MEMORY, C)
    changed = replace(C, **change)  # type: ignore[arg-type]
    assert decisions_about(here.reconcile(CPUS, changed, retry=True), "c") == (["refused c"] if news else [])
    assert decisions_about(here.reconcile(MEMORY, changed, retry=True), "c") == (["refused c"] if news else [])


def test_rejected_manifest_keeps_its_uid() -> None:
    here = Node()
    assert here.reconcile(A, B, pod_without_uid("c", "3"), fresh_uids=["u1"]) == "admitted a, admitted b, refused c"
    assert here.reconcile(A, B, pod_without_uid("c", "3"), fresh_uids=["u2"], retry=True) == ""
    assert here.refused["default/c"].pod.uid == "u1"
    assert here.reconcile(B, pod_without_uid("c", "3"), fresh_uids=["u3"]) == "released a, admitted c"
    assert "u1" in here.state.pods


def test_rejected_manifest_gets_new_uid_when_edited() -> None:
    here = Node()
    here.reconcile(A, B, pod_without_uid("c", "3"), fresh_uids=["u1"])
    assert here.reconcile(A, B, pod_without_uid("c", "4"), fresh_uids=["u2"]) == "refused c"
    assert here.refused["default/c"].pod.uid == "u2"


def test_two_rejected_manifests_with_same_name_get_different_uids() -> None:
    here = Node()
    twins = [pod_without_uid("c", "3"), pod_without_uid("c", "3")]
    here.reconcile(A, B, *twins, fresh_uids=["u1", "u2"])
    assert here.reconcile(B, *twins, fresh_uids=["u3", "u4"]) == "released a, admitted c, waiting c"
    assert here.refused["default/c"].pod.uid == "u3"


def test_replacement_pod_does_not_reuse_uid_of_predecessor() -> None:
    here = Node()
    here.reconcile(DesiredPod(pod_without_uid("c"), fingerprint="one"), fresh_uids=["u1"])
    edited = DesiredPod(pod_without_uid("c"), fingerprint="two")
    assert here.reconcile(edited, alive=frozenset({("u1", "app")}), fresh_uids=["u2"]) == "terminating c, waiting c"
    assert here.reconcile(edited, fresh_uids=["u3"]) == "released c, admitted c"
    assert list(here.state.pods) == ["u3"]


def test_only_first_pod_with_duplicate_name_is_evaluated() -> None:
    """Otherwise the two rejections would alternate, and be logged in every reconciliation."""
    here = Node()
    other = replace(C, uid="other")
    assert here.reconcile(A, B, C, other) == "admitted a, admitted b, refused c"
    assert here.reconcile(A, B, C, other, retry=True) == ""
    assert here.refused["default/c"].pod is C


def test_duplicate_replacement_pods_log_only_one_waiting_message() -> None:
    here = Node()
    here.reconcile(A)
    alive = frozenset({("a", "app")})
    heirs = [replace(A, uid="heir"), replace(A, uid="other heir")]
    assert here.reconcile(*heirs, alive=alive) == "terminating a, waiting a"
    assert here.reconcile(*heirs, alive=alive) == ""


def test_duplicate_uid_rejection_preserves_earlier_rejection_reason() -> None:
    here = Node()
    twin = replace(C, uid="a")
    assert here.reconcile(A, B, C, twin) == "admitted a, admitted b, refused c"
    assert here.reconcile(A, B, C, twin, retry=True) == ""
    assert here.refused["default/c"].reason == "UnexpectedAdmissionError"


@given(
    st.lists(
        st.tuples(st.sampled_from([(), *OTHERS.values()]), st.sampled_from(["", "3", "7"]), st.booleans()),
        max_size=12,
    )
)
def test_each_rejection_reason_is_logged_once_during_pod_churn(
    iterations: Sequence[tuple[tuple[Pod, ...], str, bool]],
) -> None:
    """In each reconciliation the pod is either absent or requests some CPUs; its manifest has no UID."""
    here = small_node()
    told: dict[str, set[str]] = {}  # requested CPUs -> the reasons logged for this pod
    for number, (others, cpus, retry) in enumerate(iterations):
        wanted = [*others, *([pod_without_uid("c", cpus)] if cpus else [])]
        happened = decisions_about(here.reconcile(*wanted, fresh_uids=[f"u{number}"], retry=retry), "c")
        told = {asked: reasons for asked, reasons in told.items() if asked == cpus}
        now = here.refused.get("default/c")
        if now is None:
            told.clear()
            assert not any(each.startswith("refused") for each in happened)
            continue
        news = now.reason not in told.setdefault(cpus, set())
        assert ("refused c" in happened) is news
        told[cpus].add(now.reason)
        assert now.reason == admit_pod(snapshot_of(here.managers, SMALL, here.state), now.pod).reason
        assert now.earlier_reasons <= told[cpus] <= OTHERS.keys()


def test_rejection_hint_names_terminating_pod_that_will_free_resources() -> None:
    here = Node()
    here.reconcile(A, B)
    here.reconcile(B, alive=frozenset({("a", "app")}))
    assert here.reconcile(B, C, alive=frozenset({("a", "app")})) == "refused c"
    waiting = WaitingPods(here.managers, SMALL, here.state, Observation(), here.refused)
    assert (
        waiting.advised["default/c"].hint == "wait: default/a is already terminating, which will free enough resources"
    )


@pytest.mark.long(light=True)
@pytest.mark.parametrize("source", ["manifests", "apiserver"])
def test_work_of_admitting_a_list_is_proportional_to_its_length(source: str) -> None:
    def count_calls(size: int) -> int:
        here, calls = Node(), count()
        here.reconcile(DesiredPod(A, source))
        grown = named("a", guaranteed("8"))  # more than the node has
        pods = [named(f"p{n}", guaranteed("1") if n % 8 == 0 else app("cpu=10m")) for n in range(size)]
        previous = sys.getprofile()
        sys.setprofile(lambda *_: next(calls))
        try:
            here.reconcile(*(DesiredPod(each, source) for each in (grown, *pods)))
        finally:
            sys.setprofile(previous)
        assert len(here.state.pods) + len(here.refused) == size + 1
        return next(calls)

    assert count_calls(512) < 4.4 * count_calls(128)
