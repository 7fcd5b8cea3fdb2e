"""Tests that the daemon's decision records replay identically, both as written and redacted."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.checkpoints.formats.state import encode_grants
from pinfold.model.devices import NodeDevices
from pinfold.model.pod import Pod
from pinfold.model.state import Epoch, Grants, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.reconcile.decision_log.records import can_follow, decision_record
from pinfold.reconcile.devices.assigned import DEVICES_AWAITED
from pinfold.reconcile.observation import Decision, DecisionKind
from pinfold.tools.replay import admission
from pinfold.tools.replay.check import Tally, check
from pinfold.tools.replay.runner import Context, answer
from pinfold.tools.support_bundle.redaction import Redaction
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed, sized
from tests.policies.cpu_machines import regular
from tests.tools.replay.recordings import NODE, ROOM, differences, record_iterations

POD_LEVEL = named("whole", guaranteed("1"), app(name="shared"), resources=sized("cpu=3 memory=2Gi", "cpu=3 memory=2Gi"))
PODS = {
    pod.name: pod
    for pod in (
        named("small", guaranteed("1", name="secretive")),
        named("middle", guaranteed("3")),
        named("large", guaranteed("6")),
        named("burst", app("cpu=100m")),
        POD_LEVEL,
    )
}


visits = st.lists(st.lists(st.sampled_from(sorted(PODS)), max_size=4, unique=True), min_size=1, max_size=6)
sources = st.sampled_from(["manifests", "kubelet"])


@given(visits, sources)
def test_any_sequence_of_admissions_and_removals_replays_identically(wanted: list[list[str]], source: str) -> None:
    records = list(record_iterations(NODE, [[DesiredPod(PODS[name], source) for name in names] for names in wanted]))
    assert differences(records) == []


@given(visits, sources)
def test_redacted_records_replay_identically_and_contain_no_names(wanted: list[list[str]], source: str) -> None:
    records = list(record_iterations(NODE, [[DesiredPod(PODS[name], source) for name in names] for names in wanted]))
    redaction = Redaction(b"key")
    hidden = [dict(redaction.record(record)) for record in records]
    assert differences(hidden) == []
    text = json.dumps(hidden)
    assert not [name for name in (*PODS, "secretive") if f'"{name}"' in text]
    assert hidden[0] == records[0]  # a machine has no names


def test_detects_changed_outcome() -> None:
    records = list(record_iterations(NODE, [[DesiredPod(PODS["middle"])]]))
    records[1]["want"]["ops"][0]["pod"]["containers"][0]["assigned_cpus"] = "1-2"
    assert "assigned_cpus" in differences(records)[0]


def test_rejection_with_legacy_message_format_still_matches() -> None:
    strict = node(regular(8, sockets=2, numa=2), topology_policy="single-numa-node")
    records = list(record_iterations(strict, [[DesiredPod(PODS["large"])]]))
    outcome = records[1]["want"]["ops"][0]
    assert outcome["reason"] == "TopologyAffinityError"
    kubelet_message = outcome["message"].partition(": cpu: ")[0]
    outcome["message"] = f"{kubelet_message}: cpu: asked 6; NUMA node 0 has 3 free of 4, NUMA node 1 has 4 free of 4"
    assert differences(records) == []
    outcome["message"] = "another message: cpu: asked 6; NUMA node 0 has 3 free of 4"
    assert len(differences(records)) == 1


def test_incremental_record_requires_previous_record() -> None:
    machine, first, second = record_iterations(
        NODE, [[DesiredPod(PODS["small"])], [DesiredPod(PODS["small"]), DesiredPod(PODS["middle"])]]
    )
    assert second["input"]["follows"] == first["id"]
    assert differences([machine, first, second]) == []
    assert "must directly follow" in differences([machine, second])[0]


def test_late_cpu_allocation_to_running_pod_replays_identically() -> None:
    full = [DesiredPod(PODS["large"], "kubelet"), DesiredPod(PODS["middle"], "kubelet")]
    records = list(record_iterations(NODE, [full, full[1:]]))
    ops = records[-1]["input"]["ops"]
    assert [op["op"] for op in ops] == ["remove", "admit"]
    assert ops[1]["placed"] is True
    assert differences(records) == []


def test_record_includes_devices_used_in_decision() -> None:
    asks = app("cpu=2 memory=1Gi example.com/device=1", "cpu=2 memory=1Gi example.com/device=1")
    near = NodeDevices({"gpu": {"app": {"example.com/device": (0b10,)}}}, {"example.com/device": (0b01, 0b10)})
    managers = node(regular(8, sockets=2, numa=2), topology_policy="single-numa-node")
    records = list(record_iterations(managers, [[DesiredPod(named("gpu", asks), "kubelet")]], devices=near))
    assert records[1]["input"]["ops"][0]["devices"]
    assert records[1]["want"]["ops"][0]["pod"]["containers"][0]["assigned_cpus"] == "4-5"
    assert differences(records) == []


@pytest.mark.parametrize(
    ("decisions", "follows"),
    [
        ([], True),
        ([Decision(DecisionKind.ADMITTED, POD_LEVEL), Decision(DecisionKind.RELEASED, POD_LEVEL)], True),
        ([Decision(DecisionKind.WAITING, POD_LEVEL)], True),
        ([Decision(DecisionKind.WAITING, POD_LEVEL, DEVICES_AWAITED)], False),
        ([Decision(DecisionKind.ADMITTED, POD_LEVEL), Decision(DecisionKind.RESIZE_STARTED, POD_LEVEL)], False),
        ([Decision(DecisionKind.ADOPTED, POD_LEVEL)], False),
    ],
)
def test_incremental_record_can_follow_only_replayable_decisions(decisions: list[Decision], follows: bool) -> None:
    assert can_follow(decisions) is follows


@pytest.mark.parametrize(
    "decision",
    [
        Decision(DecisionKind.TERMINATING, POD_LEVEL),
        Decision(DecisionKind.REFUSED, POD_LEVEL, "Paused"),
        Decision(DecisionKind.REFUSED, POD_LEVEL, "DuplicateUID"),
        Decision(DecisionKind.RESIZE_STARTED, POD_LEVEL),
    ],
)
def test_non_replayable_decisions_produce_no_record(decision: Decision) -> None:
    state = State(Epoch(0, "0" * 16), grants=fresh(NODE))
    assert decision_record("x", "machine", NODE.config, ROOM, state, state, [decision]) is None


def test_record_omits_pod_labels_and_status() -> None:
    told = Pod(
        "u", "p", labels={"team": "hush"}, annotations={"a": "hush"}, node_name="hush", containers=(guaranteed("1"),)
    )
    assert "hush" not in json.dumps(list(record_iterations(NODE, [[DesiredPod(told)]])))


def test_first_record_replays_when_shared_pool_is_not_yet_initialized() -> None:
    machine, record = record_iterations(NODE, [[DesiredPod(PODS["middle"])]])
    record["input"]["before"]["grants"] = encode_grants(Grants())
    assert differences([machine, record]) == []


def test_check_of_an_agents_log_encodes_the_allocations_of_all_pods_only_once(monkeypatch):
    pods = [DesiredPod(named(f"p{number}", app("cpu=1m"))) for number in range(12)]
    records = list(record_iterations(NODE, [pods[:count] for count in range(1, 13)]))
    encode, states = admission.encode_grants, []
    monkeypatch.setattr(admission, "encode_grants", lambda grants: states.append(grants) or encode(grants))
    context, tally = Context(is_checking=True), Tally()
    assert [check(record, answer(record, context), tally) for record in records] == [None] * 13
    assert len(states) == 1
