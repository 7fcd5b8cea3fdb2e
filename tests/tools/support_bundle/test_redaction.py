"""Tests for redacting names in a support bundle while preserving all numbers."""

import json
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given

from pinfold.checkpoints.formats.state import decode, encode
from pinfold.model.pod import LOAD_BALANCING, PREFER_ISOLATED, ContainerStatus, Pod, PodCondition, PodStatus
from pinfold.model.state import Affinity, PodProblem, PodRecord, Resize, State
from pinfold.tools.support_bundle.decisions import redact_record
from pinfold.tools.support_bundle.redaction import REDACTED, Redaction
from tests.harness.pods import guaranteed
from tests.harness.states import EPOCH, states

UUID = "0f1e2d3c-4b5a-6978-8796-a5b4c3d2e1f0"
SECRETS = ("payroll", "treasury", "auditor", "hush")


def secret_pod(uid: str = UUID) -> Pod:
    return Pod(
        uid,
        "payroll",
        "treasury",
        containers=(guaranteed("2", name="auditor"),),
        ephemeral_containers=("auditor",),
        labels={"team": "hush"},
        annotations={"hush": "hush"},
        node_name="hush",
        status=PodStatus(
            conditions=(PodCondition("Ready", "False", "hush", "hush"),),
            container_statuses=(ContainerStatus("auditor"),),
            message="treasury/payroll waits",
        ),
    )


def secret_state() -> State:
    record = PodRecord(
        secret_pod(),
        resize=Resize(message="payroll waits", error="auditor fails", desired=secret_pod(), actual=secret_pod()),
        affinities={"auditor": Affinity(1, True)},
        unplaced=PodProblem("Reason", "container auditor of treasury/payroll"),
        degraded=PodProblem("Reason", "payroll."),
    )
    return State(EPOCH, pods={UUID: record}, manifest_uids={"treasury/payroll": UUID})


def redaction() -> Redaction:
    return Redaction(b"one archive")


def test_redacted_state_contains_no_original_names() -> None:
    text = encode(redaction().state(secret_state())).decode()
    assert [secret for secret in SECRETS if secret in text] == []
    assert UUID in text  # a random UUID reveals nothing


def test_non_uuid_uid_is_redacted() -> None:
    assert redaction().uid(UUID) == UUID
    assert redaction().uid("payroll-7").startswith("uid-")
    assert (redaction().uid(""), redaction().name("", "pod")) == ("", "")


def test_pseudonyms_are_stable_within_bundle_and_differ_between_bundles() -> None:
    one, next_one = redaction(), Redaction(b"the next one")
    assert one.name("payroll", "pod") == one.name("payroll", "pod") == redaction().name("payroll", "pod")
    assert one.name("payroll", "pod") != next_one.name("payroll", "pod")
    assert one.full_name("treasury/payroll") == f"{one.name('treasury', 'ns')}/{one.name('payroll', 'pod')}"


def test_only_whole_known_names_are_redacted_in_messages() -> None:
    hidden = redaction()
    pod, container = hidden.name("payroll", "pod"), hidden.name("cpu", "c")
    assert (
        hidden.text("payroll, payroll-2: cpu") == f"{pod}, payroll-2: cpu"
    )  # a common word is preserved, even if it is also a name
    assert container.startswith("c-")


@pytest.mark.long
@given(states)
def test_redaction_preserves_numbers_in_state(state: State) -> None:
    hidden = decode(encode(redaction().state(state)))
    assert len(hidden.pods) == len(state.pods)
    assert (hidden.generation, hidden.policy, hidden.grants.memory.machine) == (
        state.generation,
        state.policy,
        state.grants.memory.machine,
    )
    for before, after in zip(state.pods.values(), hidden.pods.values(), strict=True):
        assert (after.phase, after.resize.state, after.admitted_seconds) == (
            before.phase,
            before.resize.state,
            before.admitted_seconds,
        )
    held = [sorted(map(str, sets.values())) for sets in state.grants.cpu.entries.values()]
    assert [sorted(map(str, sets.values())) for sets in hidden.grants.cpu.entries.values()] == held
    assert list(hidden.grants.cpu.pod_entries.values()) == list(state.grants.cpu.pod_entries.values())
    assert list(hidden.grants.memory.pod_entries.values()) == list(state.grants.memory.pod_entries.values())


def status() -> dict[str, Any]:
    named = {"namespace": "treasury", "name": "payroll"}
    held = [{"pod": "treasury/payroll", "cpus": "1-2"}]
    return {
        "ready": True,
        "pods": [
            {
                **named,
                "uid": "payroll-7",
                "containers": [{"name": "auditor", "cpus": "1-2", "whyShared": "container auditor has no cpu limit"}],
                "whyShared": "container auditor has no cpu limit",
                "resizeHint": "recreate payroll",
                "unplaced": "auditor waits",
                "degraded": None,
                "conditions": [{"type": "T", "message": "payroll is refused"}],
            }
        ],
        "refused": [{**named, "reason": "R", "message": "treasury/payroll", "hint": "end payroll"}],
        "numa": [{"node": 0, "held": held, "memory": [{"type": "memory", "held": held}]}],
        "hostIsolation": {
            "parts": {"services": {"exempt": ["cgroup payroll.service"], "failed": {"cgroup hush.slice": "denied"}}}
        },
        "problems": ["/etc/pods/payroll.yaml: hush"],
        "problemDetails": [{"kind": "cpuConflict", "pods": ["treasury/payroll"]}],
        "drift": ["container auditor: 1 instead of 1-2"],
    }


def test_status_redaction_preserves_structure_and_numbers() -> None:
    hidden = redaction().status(status())
    assert [secret for secret in SECRETS if secret in json.dumps(hidden)] == []
    [pod] = hidden["pods"]
    assert pod["containers"][0]["cpus"] == hidden["numa"][0]["held"][0]["cpus"] == "1-2"
    assert (pod["degraded"], hidden["problems"], hidden["ready"]) == (None, [REDACTED], True)
    assert hidden["numa"][0]["memory"][0]["held"][0]["pod"] == f"{pod['namespace']}/{pod['name']}"
    assert hidden["refused"][0]["message"] == f"{pod['namespace']}/{pod['name']}"
    assert hidden["drift"] == [f"container {pod['containers'][0]['name']}: 1 instead of 1-2"]


@pytest.mark.parametrize(
    ("config", "hidden"),
    [
        ({"server": "https://hush"}, {"server": REDACTED}),
        ({"a": {"url": "x", "port": 1}}, {"a": {"url": REDACTED, "port": 1}}),
        ({"name": "", "host": None, "directory": "/var"}, {"name": "", "host": None, "directory": "/var"}),
        ({"address": 7}, {"address": 7}),
    ],
)
def test_redacts_server_addresses_in_config(config: dict[str, Any], hidden: dict[str, Any]) -> None:
    assert redaction().config(config) == hidden


def test_non_admission_records_are_unchanged() -> None:
    machine = {"kind": "topology", "id": "m", "input": {"cpus": []}, "want": {}}
    assert redact_record(redaction(), machine) is machine


def test_redacts_rejection_messages_in_records() -> None:
    pod = {"metadata": {"name": "payroll", "uid": "payroll-7"}, "spec": {"initContainers": [{"name": "auditor"}]}}
    record = {
        "kind": "admission",
        "input": {"ops": [{"op": "admit", "pod": pod}, {"op": "remove", "uid": "payroll-7"}, {"op": "reconcile"}]},
        "want": {"ops": [{"admitted": False, "message": "pod payroll: auditor"}, {}, {}]},
    }
    hidden = redact_record(redaction(), record)
    assert [secret for secret in SECRETS if secret in json.dumps(hidden)] == []
    admit, remove, reconcile = hidden["input"]["ops"]
    assert remove["uid"] == admit["pod"]["metadata"]["uid"]
    assert reconcile == {"op": "reconcile"}


def test_redacts_container_names_in_recorded_devices() -> None:
    pod = {"metadata": {"name": "payroll", "uid": "payroll-7"}, "spec": {"containers": [{"name": "auditor"}]}}
    held = {"example.com/gpu": [[1]]}
    devices = {"containers": {"auditor": held}, "allocatable": {"example.com/gpu": [[0], [1]]}}
    op = {"op": "admit", "pod": pod, "second": True, "devices": devices}
    op["claimedDevices"] = [{"driver": "gpu.example.com", "name": "payroll", "numa": 1, "containers": ["auditor"]}]
    hidden = redact_record(
        redaction(), {"kind": "admission", "input": {"ops": [op]}, "want": {"ops": [{"admitted": True}]}}
    )
    assert [secret for secret in SECRETS if secret in json.dumps(hidden)] == []
    (admit,) = hidden["input"]["ops"]
    (container,) = admit["pod"]["spec"]["containers"]
    assert admit["devices"] == {**devices, "containers": {container["name"]: held}}


def test_isolated_cpu_annotation_uses_redacted_container_name() -> None:
    pod = Redaction(b"key").pod(replace(secret_pod(), annotations={f"{LOAD_BALANCING}/auditor": "disable"}))
    assert pod.annotations == {f"{PREFER_ISOLATED}/container.{pod.containers[0].name}": "true"}


def test_redacted_record_keeps_isolated_cpu_annotation() -> None:
    metadata = {"name": "payroll", "annotations": {f"{LOAD_BALANCING}/auditor": "disable"}}
    op = {"op": "admit", "pod": {"metadata": metadata, "spec": {"containers": [{"name": "auditor"}]}}}
    hidden = redact_record(
        redaction(), {"kind": "admission", "input": {"ops": [op]}, "want": {"ops": [{"admitted": True}]}}
    )
    pod = hidden["input"]["ops"][0]["pod"]
    name = pod["spec"]["containers"][0]["name"]
    assert pod["metadata"]["annotations"] == {f"{PREFER_ISOLATED}/container.{name}": "true"}


def test_name_of_a_missing_pod_group_is_redacted():
    assert "payroll" not in Redaction(b"key").text("PodGroup payroll does not exist, or has no spec.queue")
