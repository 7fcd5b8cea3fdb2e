"""The decision logs of earlier releases still replay, even if rejection messages are now worded differently."""

import json

import pytest

from pinfold import __version__
from pinfold.commands.cli import main
from pinfold.tools.replay import admission
from pinfold.tools.replay.runner import Context, answer
from tests.tools.replay.recordings import FIXTURES, differences, read_records, redacted


@pytest.mark.parametrize(
    ("version", "rejection", "records"),
    [
        ("0.1.0", "cpu: asked 20;", 2),
        ("0.2.0", "TopologyAffinityError", 4),
        ("0.3.0", "TopologyAffinityError", 4),
        ("0.4.0", "UnexpectedAdmissionError", 5),
        ("0.5.0", "TopologyAffinityError", 5),
        ("0.6.0", "TopologyAffinityError", 5),
        ("0.8.0", "TopologyAffinityError", 7),
        ("0.9.0", "TopologyAffinityError", 7),
        ("0.10.0", "TopologyAffinityError", 7),
        ("0.11.0", "resize-deferred", 10),
    ],
)
def test_decision_log_of_each_release_replays_without_differences(capsys, version, rejection, records):
    log = FIXTURES / f"decision-log-{version}.jsonl"
    assert rejection in log.read_text()
    with pytest.raises(SystemExit) as exited:
        main(["replay", "--check", str(log)])
    output = capsys.readouterr()
    assert exited.value.code == 0
    assert f"{records} ok, 0 differ" in output.out + output.err


def test_decision_log_with_divided_cpus_replays(capsys):
    """A later release may place a pod with devices better, which `--check` reports as a difference."""
    log = FIXTURES / "decision-log-0.7.0.jsonl"
    assert '"divides_cpus":true' in log.read_text()
    with pytest.raises(SystemExit) as exited:
        main(["replay", str(log)])
    assert exited.value.code == 0
    results = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [result["id"] for result in results] == [json.loads(line)["id"] for line in log.read_text().splitlines()]
    assert [result for result in results if "output" not in result] == []


@pytest.mark.parametrize(
    ("version", "named"),
    [
        ("0.1.0", "0.6.0 or earlier"),
        ("0.6.0", "0.6.0 or earlier"),
        ("0.8.0", "0.7.0 or 0.8.0"),
        ("0.9.0", "0.9.0"),
        ("0.10.0", "0.10.0"),
    ],
)
def test_difference_names_the_release_although_its_log_does_not(version, named):
    machine, record, *_ = redacted(read_records(FIXTURES / f"decision-log-{version}.jsonl"))
    record["want"]["ops"][0]["admitted"] ^= True
    (difference,) = differences([machine, record])
    assert difference.endswith(f"(written by pinfold {named}, replayed by {__version__})")


def test_rejection_with_other_details_in_its_message_still_matches():
    text = (FIXTURES / "decision-log-0.10.0.jsonl").read_text()
    for old, count in (("Topology locality: ", 0), ("Resources cannot", 1)):
        changed = text.replace(old, f"{old}reworded ", 1)
        assert changed != text
        assert len(differences(list(map(json.loads, changed.splitlines())))) == count


def test_check_of_an_earlier_log_encodes_the_allocations_of_all_pods_only_once(monkeypatch):
    encode, states = admission.encode_grants, []
    monkeypatch.setattr(admission, "encode_grants", lambda grants: states.append(grants) or encode(grants))
    records, context = read_records(FIXTURES / "decision-log-0.10.0.jsonl"), Context(is_checking=True)
    assert all("output" in answer(record, context) for record in records)
    assert len(states) == sum("before" in record["input"] for record in records)
