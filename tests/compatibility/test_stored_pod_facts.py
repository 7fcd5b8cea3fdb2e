"""The facts that releases up to 0.9.0 stored as annotations of a pod become fields, and no annotation can set them."""

import json
from dataclasses import replace

import pytest

from pinfold.checkpoints.formats import state as state_file
from pinfold.commands.cli import main
from pinfold.model.pod import CPU_PREFERENCES, NO_FACTS, AgentFacts
from pinfold.occupancy.annotations.allocation_details import decode_allocation_details
from pinfold.pods.formats.pods import decode_pod, encode_pod
from pinfold.pods.formats.stored_pods import decode_logged_pod, decode_stored_pod, encode_stored_pod
from pinfold.policies.pods.cpu_preferences import granted_preferences, requested_preferences
from pinfold.tools.support_bundle.redaction import Redaction
from tests.comparison.report import convert_to_schema_3
from tests.compatibility.stored import FACT_ANNOTATIONS, FIXTURES, assert_nothing_lost
from tests.tools.replay.recordings import redacted

STORED = FIXTURES / "stored-0.9.0/facts"
NO_DEVICE = "there is no network interface, block device or PCI device with this name"
NEAR = AgentFacts("one-thread-per-core,near=eth1,numa-node=1", device_numa_node=1)


def read_state(directory):
    return state_file.decode((STORED / directory / "pinfold_state").read_bytes())


@pytest.mark.parametrize(
    ("directory", "uid", "facts", "annotations"),
    [
        ("host", "near", NEAR, {CPU_PREFERENCES}),
        ("host", "lost", AgentFacts("near=eth0,numa-node=0", device_numa_error=NO_DEVICE), {CPU_PREFERENCES}),
        ("host", "own", NO_FACTS, {"pinfold.dev/claimed-cpu", "pinfold.dev/device-numa-node"}),
        ("kubernetes", "claimed", AgentFacts(has_claimed_cpu=True), set()),
        ("kubernetes", "own", NO_FACTS, {"pinfold.dev/device-numa-node"}),
    ],
)
def test_annotations_of_the_agent_become_facts_and_those_of_the_user_stay(directory, uid, facts, annotations):
    pod = read_state(directory).pods[uid].pod
    assert (pod.facts, set(pod.annotations)) == (facts, annotations)


def test_waiting_resize_keeps_its_facts():
    assert read_state("host").pods["near"].resize.desired.facts == NEAR


@pytest.mark.parametrize("directory", ["host", "kubernetes"])
def test_state_survives_the_current_schema_and_the_conversion_for_the_comparison(directory):
    state = read_state(directory)
    saved = state_file.encode(state)
    assert state_file.decode(saved) == state
    converted = convert_to_schema_3(saved.decode())
    assert '"facts"' not in converted
    assert state_file.decode(converted.encode()) == state
    original = (STORED / directory / "pinfold_state").read_bytes()
    assert_nothing_lost(json.loads(original.splitlines()[1]), json.loads(saved.splitlines()[1]))


def test_decision_log_has_the_node_of_a_device_or_the_error():
    record = json.loads((STORED / "decisions.jsonl").read_text().splitlines()[1])
    assert {op["pod"]["metadata"]["name"]: decode_logged_pod(op["pod"]).facts for op in record["input"]["ops"]} == {
        "near": AgentFacts(device_numa_node=1),
        "lost": AgentFacts(device_numa_node=0),
        "own": AgentFacts("one-thread-per-core"),  # 0.9.0 logged the user's text, which an admission does not read
        "rejected": AgentFacts(device_numa_error="it is a virtual device without hardware"),
    }


def test_error_in_place_of_the_node_is_read_as_the_error():
    """0.4.0 had no annotation for the error."""
    annotations = {CPU_PREFERENCES: "near=eth9", "pinfold.dev/device-numa-node": NO_DEVICE}
    pod = decode_logged_pod({"metadata": {"name": "a", "annotations": annotations}})
    assert pod.facts == AgentFacts(device_numa_error=NO_DEVICE)


def test_user_cannot_set_a_fact():
    real = read_state("host").pods["near"].pod
    document = encode_stored_pod(real)
    document["metadata"]["annotations"] |= dict.fromkeys(FACT_ANNOTATIONS.values(), "1")
    document["metadata"]["annotations"][FACT_ANNOTATIONS["granted_preferences"]] = "whole-cores"
    pod = decode_pod(document)
    for each in (pod, decode_stored_pod(encode_stored_pod(pod)), decode_logged_pod(encode_stored_pod(pod.as_asked))):
        assert each.facts == NO_FACTS
        assert (bool(granted_preferences(each)), requested_preferences(each).numa_node) == (False, None)
    assert decode_logged_pod(encode_stored_pod(replace(pod, facts=NEAR).as_asked)).facts == NEAR
    assert "facts" not in encode_pod(real)


@pytest.mark.parametrize("is_redacted", [False, True])
def test_decision_log_replays_with_the_node_of_a_device(capsys, tmp_path, is_redacted):
    records = map(json.loads, (STORED / "decisions.jsonl").read_text().splitlines())
    if is_redacted:
        records = redacted(records)
    (log := tmp_path / "log.jsonl").write_text("".join(f"{json.dumps(each)}\n" for each in records))
    with pytest.raises(SystemExit) as exited:
        main(["replay", "--check", str(log)])
    assert (exited.value.code, "2 ok, 0 differ" in "".join(capsys.readouterr())) == (0, True)


def test_redacted_state_has_the_granted_preferences_without_the_name_of_the_device():
    pod = Redaction(b"salt").pod(read_state("host").pods["near"].pod)
    assert pod.facts == replace(NEAR, granted_preferences="one-thread-per-core,near=device,numa-node=1")


def test_published_record_of_an_earlier_agent_has_its_facts():
    """0.9.0 published a waiting pod in the form of its state file."""
    records = json.loads((STORED / "host/pinfold_state").read_text().splitlines()[1])["pods"]
    annotation = json.loads((STORED.parent / "kubernetes/allocation-details.json").read_text()) | {"waiting": records}
    near = decode_allocation_details(json.dumps(annotation)).waiting["near"]
    assert (near.pod.facts, near.resize.desired.facts) == (NEAR, NEAR)
