"""A manifest pod's priority class holds it to its queue's quota."""

import pytest

from pinfold.model.queue import PriorityClass
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from tests.parts.teams.queued_host import LABEL, QueuedHost, queue

HIGH = PriorityClass("high", 1000)


@pytest.fixture
def host(tmp_path):
    host = QueuedHost(tmp_path, queue("prod", 2), reclaim=False)
    host.start()
    yield host
    host.kill()


def set_classes(host, *classes):
    host.service.apply_object_changes(QueueObjects(queues=host.queues, priority_classes=classes))
    host.call("look")


def count_non_preemptible(host):
    return host.service.get_shard_view().shares["prod"].allocated_non_preemptible.cpu / 1000


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("known", "fields"),
    [
        (HIGH, {"priorityClassName": "high"}),
        (HIGH, {"priorityClassName": "inference"}),
        (HIGH, {"metadata": {"labels": {LABEL: "prod", "priorityClassName": "high"}}}),
        (PriorityClass("usual", 100, global_default=True), {}),
    ],
    ids=["class", "built-in", "label", "default"],
)
def test_admission_explain_resize_and_totals_agree(host, known, fields):
    set_classes(host, known)
    host.put("db", "prod", 3, **fields)
    large = (host.folder / "manifests/db.json").read_text()
    assert host.reasons() == {"db": "OverQueue"}
    assert not host.call("explain", manifest=large)["pods"][0]["json"]["admitted"]
    host.put("db", "prod", 2, **fields)
    assert not host.call("explain", manifest=large)["pods"][0]["json"]["admitted"]
    host.put("db", "prod", 3, **fields)
    assert (host.sizes(), count_non_preemptible(host)) == ({"db": 2}, 2)
    assert host.access.problems() == []


def test_running_pod_stays_when_its_class_appears_and_keeps_its_quota_when_that_is_deleted(host):
    host.put("db", "prod", 3, priorityClassName="high")
    assert "PriorityClass high does not exist" in host.access.problems()[0]
    set_classes(host, HIGH)
    assert (host.sizes(), host.reasons(), count_non_preemptible(host)) == ({"db": 3}, {}, 3)
    assert "running beyond" in host.access.problems()[0]
    set_classes(host)
    assert count_non_preemptible(host) == 3


def test_label_overrides_the_class_and_a_bare_priority_gets_a_warning(host):
    host.put("labeled", "prod", 3, "preemptible", priorityClassName="inference")
    host.put("bare", "prod", 3, priority=1000)
    (problem,) = host.access.problems()
    assert problem.startswith("pod default/bare: spec.priority without a class")
    assert host.reasons() == {}


@pytest.mark.parametrize("fields", [{"priorityClassName": "high"}, {}], ids=["named", "default"])
def test_running_pod_keeps_its_priority_when_another_default_replaces_its_class(host, fields):
    set_classes(host, PriorityClass("high", 1000, global_default=True))
    host.put("db", "prod", 2, **fields)
    set_classes(host, PriorityClass("low", 1, global_default=True))
    assert count_non_preemptible(host) == 2


def test_pin_that_is_edited_to_another_class_is_checked_against_the_quota(host):
    set_classes(host, HIGH)
    host.put("pin.db", "prod", 3, priorityClassName="train")
    host.put("pin.db", "prod", 3, priorityClassName="high")
    assert (host.sizes(), host.reasons(), count_non_preemptible(host)) == ({"pin.db": 3}, {"pin.db": "OverQueue"}, 0)
    edited = (host.folder / "manifests/pin.db.json").read_text()
    assert not host.call("explain", manifest=edited)["pods"][0]["json"]["admitted"]
    host.queues = (queue("prod", 3),)
    set_classes(host, HIGH)
    assert (host.reasons(), count_non_preemptible(host)) == ({}, 3)
