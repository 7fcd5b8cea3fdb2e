"""Rejections stand while a queue cannot be checked, and unchecked pods are problems until a valid queue allows them."""

import json

import pytest

from pinfold.config.load import load
from pinfold.model.state import ResizeState
from tests.mistakes.queue_host import FileHost, queue_object

TEAM, OTHER = queue_object("team"), queue_object("other", 7000, 7000)
VANISHED = TEAM | {"kind": "queue"}


@pytest.fixture
def start(tmp_path):
    hosts = []

    def start_host(*documents, **settings) -> FileHost:
        hosts.append(host := FileHost(tmp_path, **settings))
        host.save(*documents)
        host.start()
        return host

    yield start_host
    hosts[0].kill()


@pytest.mark.long(light=True)
def test_rejected_pod_resize_and_edit_wait_for_a_valid_queue(start):
    host = start(TEAM, OTHER, failOpen=True)
    host.put("db", "team", 3)
    host.put("db", "team", 5)
    host.put("new", "team", 2)
    host.put("moved", "other", 2)
    host.put("moved", "team", 2)
    host.edit(VANISHED, OTHER)
    host.put("new", "taem", 1)
    for _ in range(2):
        assert (host.sizes(), host.reasons()) == ({"db": 3, "moved": 2}, {"new": "OverQueue", "moved": "OverQueue"})
        assert host.state.pods["db"].resize.state is ResizeState.INFEASIBLE
        assert host.state.pods["moved"].pod.labels == {"kai.scheduler/queue": "other"}
        host.restart()
    assert "stands until a valid queue allows it" in host.manager.rejected["default/new"].message
    host.put("db", "team", 4)
    host.put("new", "team", 1)
    host.edit(queue_object("team", 7000, 7000), OTHER)
    assert (host.sizes(), host.problems()) == ({"db": 4, "moved": 2, "new": 1}, "")
    assert json.loads((host.directory / "queue_rejections").read_text())["pods"] == []


def test_pods_that_are_held_back_do_not_exceed_the_limit_of_a_vanished_queue(start):
    host = start(TEAM, failOpen=True)
    for name, cpus in (("own", 2), ("large", 4), ("later", 2), ("last", 2)):
        host.put(name, "team", cpus)
    assert host.reasons()["last"] == "RoomReserved"
    host.edit(VANISHED)
    assert host.sizes() == {"own": 2}
    host.delete("large")
    host.edit(TEAM)
    assert (host.sizes(), host.problems()) == ({"own": 2, "later": 2}, "")


def test_rejection_ends_with_its_pod(start):
    host = start(TEAM, failOpen=True)
    host.put("big", "team", 5)
    host.edit(VANISHED)
    host.delete("big")
    host.put("big", "team", 5)
    assert host.sizes() == {"big": 5}


def test_pod_that_only_fail_open_has_rejected_follows_its_new_value(start):
    host = start(VANISHED)
    host.put("db", "team", 1)
    assert "waiting unchecked: pod default/db" in host.problems()
    host.configure(queues={"failOpen": True})
    host.loaded = load(host.folder / "config.yaml")
    host.restart()
    assert host.sizes() == {"db": 1}


def test_pod_that_was_admitted_unchecked_keeps_running_once_fail_open_is_false(start):
    host = start(VANISHED, failOpen=True)
    host.put("db", "team", 1)
    host.configure(queues={"failOpen": False})
    host.loaded = load(host.folder / "config.yaml")
    host.restart()
    host.put("new", "team", 1)
    assert host.sizes() == {"db": 1}


def test_unchecked_pod_is_a_problem_until_its_queue_allows_it(start):
    host = start(VANISHED, failOpen=True)
    host.put("first", "team", 3)
    host.put("second", "team", 3)
    host.restart()
    assert "running unchecked: pod default/second cannot be checked" in host.problems()
    assert host.views.read()[1].problems[-1].pods == ("default/first", "default/second")
    host.edit(TEAM)
    for _ in range(2):
        assert "allocated 3 cores + growth 3 cores exceeds limit 4 cores" in host.problems()
        assert "delete pods of the queue" in host.problems()
        assert host.sizes() == {"first": 3, "second": 3}
        host.restart()
    host.delete("first")
    assert host.problems() == ""


def test_resize_in_a_queue_that_does_not_exist_follows_fail_open(start):
    host = start(TEAM)
    host.put("db", "team", 2)
    host.edit(OTHER)
    host.put("db", "team", 6)
    assert host.sizes() == {"db": 2}


def test_parent_without_resources_keeps_no_pod_waiting(start):
    host = start({**OTHER, "spec": {}}, queue_object("team", parentQueue="other"))
    host.put("first", "team", 3)
    host.put("second", "team", 3)
    assert host.reasons() == {"second": "OverQueue"}
    host.delete("first")
    assert host.sizes() == {"second": 3}


@pytest.mark.parametrize(
    ("in_queue", "kind", "message"),
    [
        ("Team", "", "did you mean team?"),
        ("other", "", "queue other has child queues"),
        ("team", "Preemptible", "kai.scheduler/preemptibility: 'Preemptible' is ignored; write preemptible or"),
    ],
)
def test_wrong_label_is_a_problem_and_a_warning(start, in_queue, kind, message):
    host = start(OTHER, queue_object("team", parentQueue="other"))
    host.put("db", in_queue, 1, kind)
    assert message in host.problems()
    assert message in "\n".join(host.config_check()[1])


def test_pod_of_a_missing_pod_group_is_a_problem(start):
    host = start(TEAM)
    host.put("db", "", 1, metadata={"annotations": {"pod-group-name": "gang"}})
    assert "PodGroup gang does not exist" in host.problems()


def test_validate_quota_concerns_only_resizes(start):
    host = start(TEAM, validateQuota=False)
    host.put("big", "team", 5)
    host.put("db", "team", 1)
    host.put("db", "team", 5)
    assert (host.sizes(), host.reasons()) == ({"db": 5}, {"big": "OverQueue"})


def test_rejections_that_cannot_be_saved_do_not_stop_the_agent(start):
    host = start(TEAM, failOpen=True)
    host.disk.fault = "full"
    host.put("big", "team", 5)
    assert "queue_rejections: No space left on device" in host.problems()
    host.disk.fault = ""
    host.edit(VANISHED)
    assert (host.reasons(), "queue_rejections" in host.problems()) == ({"big": "OverQueue"}, False)


@pytest.mark.long(light=True)
@pytest.mark.parametrize("content", ["{", "", '{"schema": 2, "pods": []}', '{"schema": 1, "pods": [1]}', None])
def test_unusable_file_is_kept_and_is_a_problem_and_no_rejection_is_lost(start, content):
    host = start(TEAM, failOpen=True)
    host.put("big", "team", 5)
    path, kept = host.directory / "queue_rejections", host.directory / "queue_rejections.damaged"
    path.unlink()
    path.mkdir() if content is None else path.write_text(content)
    host.save(VANISHED)
    for _ in range(2):
        host.restart()
        assert host.reasons() == {"big": "OverQueue"}
        assert f"{path} could not be used" in host.problems()
        assert f"delete {kept}" in host.problems()
    assert kept.is_dir() if content is None else kept.read_text() == content
    host.put("new", "team", 1)  # queues.failOpen applies again
    kept.rename(host.folder / "removed")
    host.call("look")
    assert (host.sizes(), "queue_rejections" in host.problems()) == ({"new": 1}, False)


def test_unusable_file_that_cannot_be_kept_is_not_overwritten(start):
    host = start(TEAM)
    (host.directory / "queue_rejections").write_text("{")
    (host.directory / "queue_rejections.damaged/in-the-way").mkdir(parents=True)
    host.restart()
    host.put("big", "team", 5)
    assert "queue_rejections cannot be used: Expecting" in host.problems()
    assert (host.directory / "queue_rejections").read_text() == "{"


def test_only_an_unread_file_with_objects_is_a_problem(start):
    host = start(TEAM)
    host.file.with_name("notes.txt").write_text("ask before you raise a limit")
    host.file.with_name("generate.sh").write_text("#!/bin/sh\necho 'kind: Queue'")
    host.poll()
    assert host.problems() == ""
    host.file.with_name("other.txt").write_text(json.dumps(OTHER))
    host.poll()
    assert "other.txt: is not read" in host.problems()


@pytest.mark.parametrize(("metadata", "is_problem"), [({}, True), ({"uid": "1"}, False)])
def test_omitted_quota_of_an_exported_queue_is_no_problem(start, metadata, is_problem):
    queue = queue_object("team")
    queue["metadata"] |= metadata
    del queue["spec"]["resources"]["cpu"]["quota"]
    host = start(queue)
    host.poll()
    assert ("quota is not set" in host.problems()) is is_problem
