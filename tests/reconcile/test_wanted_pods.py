"""Tests of the desired pods: their UIDs, and which manifest wins if two share a UID or a name."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import permutations
from typing import Any

import pytest

from pinfold.model.pod import Pod
from pinfold.model.state import Epoch, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation, Plan
from pinfold.reconcile.wanted_pods import MissingPods, ending, with_uids
from tests.harness.nodes import named, node
from tests.harness.pods import amounts, app, guaranteed
from tests.policies.cpu_machines import regular
from tests.reconcile.reconciling import A, B, Node, pod_without_uid

MANAGERS = node(regular(8))
ROOM = NodeCapacity(amounts("cpu=8 memory=64Gi pods=10"), amounts("cpu=7 memory=64Gi pods=10"))
START = State(Epoch(1, "here"), grants=fresh(MANAGERS))


def reconcile(state: State, wanted: Sequence[DesiredPod]) -> Plan:
    return decide(MANAGERS, ROOM, state, Observation(wanted, fresh_uids=["x", "y", "z"]), {}, retry=True)


def manifest_pod(name: str, uid: str, fingerprint: str, cpu: str = "") -> DesiredPod:
    pod = named(name, guaranteed(cpu) if cpu else app())
    return DesiredPod(replace(pod, uid=uid), "manifests", fingerprint)


ONE_UID = (manifest_pod("web", "same", "1", "2"), manifest_pod("db", "same", "2", "3"))
ONE_NAME = (manifest_pod("web", "", "1", "2"), manifest_pod("web", "", "2", "3"), manifest_pod("web", "", "3"))
NAME_AND_UID = (manifest_pod("web", "a", "1", "2"), manifest_pod("web", "b", "1", "2"), manifest_pod("web", "a", "2"))


@pytest.mark.parametrize(
    ("here", "claims"),
    [
        pytest.param(here, claims, id=f"{text}, {here} is here")
        for text, claims in (("one uid", ONE_UID), ("one name", ONE_NAME), ("both", NAME_AND_UID))
        for here in range(len(claims))
    ],
)
def test_admitted_pod_is_kept_regardless_of_list_order(here: int, claims: Sequence[DesiredPod]) -> None:
    first = reconcile(START, [claims[here]])
    (record,) = first.state.pods.values()
    for order in permutations(claims):
        after = reconcile(first.state, order)
        assert after.state.grants == first.state.grants
        assert {uid: each.pod for uid, each in after.state.pods.items()} == {record.pod.uid: record.pod}
        assert not ending(first.state, order)
        assert reconcile(after.state, order).state is after.state


def test_duplicate_uid_is_rejected_until_first_pod_is_gone() -> None:
    web, db = ONE_UID
    state = reconcile(START, [web]).state
    refused = reconcile(state, [db, web]).refused
    assert list(refused) == ["default/db"]
    assert "has the same uid as pod default/web" in refused["default/db"].message
    after = reconcile(state, [db])
    assert names(after) == ["default/db"]


def test_manifest_without_uid_keeps_generated_uid() -> None:
    here = Node()
    assert here.reconcile(pod_without_uid("web"), fresh_uids=["u1"]) == "admitted web"
    assert here.reconcile(pod_without_uid("web"), fresh_uids=["u2"]) == ""
    assert list(here.state.pods) == ["u1"]


def test_pods_not_listed_by_any_source_are_terminated() -> None:
    """The pods of an unreachable source stay desired, as does a listed pod without a record."""
    here = Node()
    here.reconcile(A, DesiredPod(B, "apiserver"))
    assert ending(here.state, []) == {"a", "b"}
    assert ending(here.state, [], frozenset({"apiserver"})) == {"a"}
    assert ending(here.state, [DesiredPod(A)]) == {"b"}
    unknown = replace(here.state, pods={"b": here.state.pods["b"]})
    assert ending(unknown, [DesiredPod(B, "apiserver")]) == {"a"}
    assert ending(unknown, [DesiredPod(A), DesiredPod(B, "apiserver")]) == set()


def test_manifest_gets_no_uid_when_pregenerated_uids_run_out() -> None:
    wanted = [DesiredPod(pod_without_uid(name)) for name in ("one", "two", "three")]
    assert [each.pod.uid for each in with_uids(START, wanted, ["x"])] == ["x", "", ""]


def names(plan: Plan) -> list[str]:
    pods: list[Pod] = [record.pod for record in plan.state.pods.values()]
    return [pod.namespaced_name for pod in pods]


def kubelet_pod(name: str, uid: str = "", **life: Any) -> DesiredPod:
    deleted = life.pop("deleted", "")
    return DesiredPod(replace(named(name, app()), uid=uid or name, deletion_timestamp=deleted), "kubelet", **life)


RUNS = kubelet_pod("a", running="app")


@pytest.mark.parametrize(
    ("last", "now", "alive"),
    [
        pytest.param(RUNS, (), "a", id="an empty list"),
        pytest.param(RUNS, (kubelet_pod("b"),), "a", id="a list without it"),
        pytest.param(kubelet_pod("a"), (), "a", id="a pod whose containers may have started since"),
        pytest.param(kubelet_pod("a", terminal=True), (), "", id="it had terminated"),
        pytest.param(kubelet_pod("a", deleted="2026-01-01T00:00:00Z"), (), "", id="it was deleted and had stopped"),
        pytest.param(
            kubelet_pod("a", deleted="2026-01-01T00:00:00Z", running="app"),
            (),
            "a",
            id="it was deleted and still running",
        ),
        pytest.param(RUNS, (kubelet_pod("a", "new"),), "", id="its successor is listed"),
        pytest.param(replace(RUNS, source="manifests"), (), "", id="its manifest was removed"),
    ],
)
def test_pod_missing_from_kubelet_list_counts_as_alive_for_grace_period(
    last: DesiredPod, now: Sequence[DesiredPod], alive: str
) -> None:
    state = reconcile(START, [last if not last.terminal else RUNS]).state
    missing = MissingPods()
    assert not missing.alive(state, [last], ending(state, [last]), {}, 0.0)
    for seconds in (5.0, 10.0, 24.0):
        assert " ".join(missing.alive(state, now, ending(state, now), {}, seconds)) == alive
    assert not missing.alive(state, now, ending(state, now), {}, 25.0)


def test_pod_is_considered_gone_after_three_kubelet_responses_omit_it() -> None:
    state = reconcile(START, [RUNS]).state
    missing = MissingPods()
    for heard, seconds, alive in (
        (60.0, 60.0, {"a"}),
        (60.0, 100.0, {"a"}),
        (120.0, 120.0, {"a"}),
        (180.0, 180.0, set()),
    ):
        assert missing.alive(state, (), ending(state, ()), {"kubelet": heard}, seconds) == alive


def test_grace_period_restarts_when_pod_is_listed_again() -> None:
    state = reconcile(START, [RUNS]).state
    missing = MissingPods()
    for wanted, seconds, alive in (((), 0.0, {"a"}), ((RUNS,), 15.0, set()), ((), 16.0, {"a"}), ((), 35.0, {"a"})):
        assert missing.alive(state, wanted, ending(state, wanted), {}, seconds) == alive
