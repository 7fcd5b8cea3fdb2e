"""What `pinfold replay` shows and checks of a `reconciliation` record. tests/daemon/publish has generated histories."""

import json
from dataclasses import replace

import pytest

from pinfold import __version__
from pinfold.errors import BadInputError
from pinfold.model.devices import NodeDevices
from pinfold.model.pod import Pod
from pinfold.pods.desired import DesiredPod
from pinfold.tools.replay.runner import Context, answer
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE
from tests.tools.replay.recordings import NODE, differences, record_iterations, redacted

RESIZING = node(regular(8), feature_gates=EXCLUSIVE)


def desired(name: str, cpus: str) -> DesiredPod:
    return DesiredPod(named(name, guaranteed(cpus)), fingerprint="one")


@pytest.fixture
def records():
    """A pod is admitted. Then it grows, and another one is admitted in the same round. A third one follows."""
    db, web = desired("db", "4"), desired("web", "1")
    return record_iterations(RESIZING, [[desired("db", "2")], [db, web], [db, web, desired("late", "1")]])


def test_replay_shows_a_resize_and_the_admission_beside_it(records) -> None:
    context = Context()
    output = [answer(record, context) for record in records][2]["output"]
    shown = [(each["event"], each["pod"], each.get("sizes"), each["cpus"]) for each in output["decisions"]]
    assert shown == [
        ("resize-requested", "default/db", {"cpu": "2->4"}, "1-4"),
        ("resize-started", "default/db", {"cpu": "2->4"}, "1-4"),
        ("admitted", "default/web", None, "5"),
    ]
    assert output["changes"]["cpus"] == {"db": {"app": "1-4"}, "web": {"app": "5"}}


@pytest.mark.parametrize(
    ("part", "old", "new", "expected"),
    [
        ("want", '"1-4"', '"1-3,7"', 'changes.cpus.db.app: "1-4", expected "1-3,7"'),
        (
            "want",
            '"resize-started"',
            '"resize-deferred"',
            'decisions: ["resize-started db"], expected ["resize-deferred db"]',
        ),
        ("want", '"db": {"app": "1-4"}, ', "", 'changes.cpus.db: {"app": "1-4"}, expected "(absent)"'),
        ("input", '"cpu": "4"', '"cpu": "3"', 'changes.cpus.db.app: "1-3", expected "1-4"'),
    ],
)
def test_tampered_resize_is_reported(records, part, old, new, expected) -> None:
    records[2][part] = json.loads(json.dumps(records[2][part]).replace(old, new))
    (difference,) = differences(records[:3])
    assert difference.startswith(expected)


def test_difference_does_not_spread_to_later_records(records) -> None:
    text = json.dumps(records[2]["want"]).replace('"app": "5"', '"app": "7"').replace('"0,6-7"', '"0,5-6"')
    records[2]["want"] = json.loads(text)
    records[3]["want"] = json.loads(json.dumps(records[3]["want"]).replace('"6"', '"5"').replace('"0,7"', '"0,6"'))
    assert len(differences(records)) == 1


def test_difference_names_another_version_that_wrote_the_record(records) -> None:
    records[1]["want"]["decisions"] = []
    assert "written by" not in differences(records)[0]
    records[1]["version"] = "0.10.5"
    assert differences(records)[0].endswith(f"(written by pinfold 0.10.5, replayed by {__version__})")


def test_newer_schema_is_neither_replayed_nor_put_into_an_archive(records) -> None:
    records[1]["schema"] += 1
    assert "use the pinfold that wrote the log" in differences(records)[0]
    with pytest.raises(BadInputError, match="newer pinfold"):
        redacted(records)


def test_record_requires_its_predecessor(records) -> None:
    assert "must directly follow" in differences([records[0], records[2]])[0]


def test_record_includes_devices_used_in_decision() -> None:
    asks = app("cpu=2 memory=1Gi example.com/device=1", "cpu=2 memory=1Gi example.com/device=1")
    near = NodeDevices({"gpu": {"app": {"example.com/device": (0b10,)}}}, {"example.com/device": (0b01, 0b10)})
    managers = node(regular(8, sockets=2, numa=2), topology_policy="single-numa-node")
    records = record_iterations(managers, [[DesiredPod(named("gpu", asks), "kubelet")]], devices=near)
    assert records[1]["want"]["changes"]["cpus"] == {"gpu": {"app": "4-5"}}
    assert differences(records) == []


def test_record_omits_labels_foreign_annotations_and_the_manifests_hash() -> None:
    told = Pod("u", "p", labels={"team": "hush"}, annotations={"a": "hush"}, node_name="hush")
    wanted = DesiredPod(replace(told, containers=(guaranteed("1"),)), fingerprint="hush")
    assert "hush" not in json.dumps(record_iterations(NODE, [[wanted]]))
