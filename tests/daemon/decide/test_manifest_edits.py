"""An edit of a running manifest pod does what it says."""

import itertools
import random

import pytest

from pinfold.commands.status import format_node_status
from pinfold.pods.formats.manifests import decode_manifests
from pinfold.tools.doctor.node_requirements import check_agent_problems, check_pods
from tests.parts.teams.queued_host import QueuedHost, queue

PREFERENCES = "pinfold.dev/cpu-preferences"
SPELLINGS = (None, {}, {"tier": "gold"}, {"tier": None}, {"tier": "", "team": None, "app": "db"})


@pytest.fixture
def host(tmp_path):
    host = QueuedHost(tmp_path, queue("small", limit=2), queue("large", limit=4), reclaim=False)
    host.start()
    yield host
    host.kill()


def admission(host):
    return host.state.pods["db"].admitted_seconds, host.state.grants


def is_terminating(host):
    return host.state.pods["db"].phase == "terminating"


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("field", ["labels", "annotations"])
def test_metadata_changes_in_place_and_the_stored_fingerprint_stays_that_of_the_file(host, field):
    host.put("db", "", 2, runs=True)
    before = admission(host)
    for entries in itertools.chain(*itertools.combinations(SPELLINGS, 2)):
        host.put("db", "", 2, metadata={field: entries})
        record = host.state.pods["db"]
        assert (admission(host), is_terminating(host), host.reasons()) == (before, False, {})
        assert set(getattr(record.pod, field)) == set(entries or ())
        (manifest,) = decode_manifests((host.folder / "manifests/db.json").read_bytes(), "").pods
        assert record.fingerprint == manifest.fingerprint


def test_label_that_is_edited_while_the_agent_is_down_keeps_the_pod_and_its_preferences(host):
    annotations = {"annotations": {PREFERENCES: "whole-cores"}}
    host.put("db", "", 2, metadata=annotations)
    before = admission(host)
    host.write("db", "large", 2, metadata=annotations)
    host.restart()
    assert admission(host) == before
    assert host.call("status")["pods"][0]["cpuPreferences"]


def test_new_queue_is_checked_and_the_move_follows_when_it_has_room(host):
    host.put("other", "small", 1)
    host.put("db", "large", 2, runs=True)
    cpus = host.granted()["db"]
    host.put("db", "small", 2)
    assert list(host.state.pods["db"].pod.labels.values()) == ["large"]
    (problem,) = host.call("status")["problems"]
    assert problem.startswith("pod default/db keeps running unchanged")
    host.delete("other")
    assert list(host.state.pods["db"].pod.labels.values()) == ["small"]
    assert (host.granted()["db"], host.call("status")["problems"]) == (cpus, [])
    host.put("other", "small", 1)
    assert host.reasons() == {"other": "OverQueue"}


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    "edit",
    [None, {"hostname": "x"}, {"metadata": {"annotations": {PREFERENCES: "whole-cores"}}}],
    ids=["removed", "spec", "preferences"],
)
def test_restoring_the_manifest_cancels_the_termination(host, edit):
    host.put("db", "large", 2, runs=True)
    before = admission(host)
    if edit is None:
        host.delete("db")
    else:
        host.put("db", "large", 2, **edit)
    assert is_terminating(host)
    host.restart()
    host.put("db", "large", 2)
    assert (admission(host), is_terminating(host), host.reasons()) == (before, False, {})
    host.put("db", "large", 3)
    assert host.sizes() == {"db": 3}


def test_pod_that_is_deleted_and_created_with_another_size_is_recreated(host):
    host.put("db", "large", 2, runs=True)
    host.delete("db")
    host.put("db", "large", "500m")
    assert is_terminating(host)
    host.workloads.running.clear()
    host.run()
    assert host.sizes() == {"db": 0.5}


@pytest.mark.long(light=True)
@pytest.mark.parametrize("seed", range(8))
def test_after_any_edits_a_running_pod_follows_its_manifest_or_status_says_why(host, seed):
    rng = random.Random(seed)
    host.put("db", "large", 1, runs=True)
    admitted_seconds = admission(host)[0]
    for _ in range(25):
        name, cpu = rng.choice(["", "small", "large"]), rng.randint(1, 3)
        spec = rng.choice([{}, {}, {}, {"hostname": "x"}])
        rng.choice([host.restart, host.run, host.run, lambda: host.delete("db")])()
        host.put("db", name, cpu, metadata={"annotations": rng.choice(SPELLINGS[:3])}, **spec)
        status = host.call("status")
        actual = "".join(host.state.pods["db"].pod.labels.values()), host.sizes()["db"]
        follows = actual == (name, cpu) and not spec and not is_terminating(host)
        assert follows != bool(status["problems"] or status["refused"] or status["pods"][0]["resizeMessage"])
        assert not is_terminating(host) or spec or cpu != actual[1]
        assert actual != ("small", 3)
        assert admission(host)[0] == admitted_seconds


@pytest.mark.parametrize("fail_open", [True, False])
def test_missing_pod_group_follows_fail_open(tmp_path, fail_open):
    host = QueuedHost(tmp_path, queue("small", limit=2), reclaim=False, fail_open=fail_open)
    host.start()
    host.put("db", "", 3, metadata={"annotations": {"pod-group-name": "missing"}})
    assert ("db" in host.sizes()) == fail_open
    assert "PodGroup missing does not exist" in host.access.problems()[0]
    host.kill()


def test_pod_beyond_a_lowered_limit_can_become_preemptible(host):
    host.put("db", "large", 3, "non-preemptible")
    host.set_queues(queue("large", limit=2))
    host.put("db", "large", 3, "preemptible")
    assert (host.reasons(), host.sizes()) == ({}, {"db": 3})
    host.put("db", "large", 4, "preemptible")
    assert host.sizes() == {"db": 3}


def test_rejected_move_is_shown_once_and_advises_to_shrink_first(host):
    host.put("db", "large", 3)
    host.put("db", "small", 2)
    status = host.call("status")
    findings = [*check_agent_problems(status), *check_pods(status)]
    for text in ("\n".join(format_node_status(status)), str(findings)):
        assert (text.count("exceeds limit"), text.count("resize it first")) == (1, 1)


def test_unrelated_problem_does_not_hide_that_a_pod_waits_for_its_predecessor(host):
    host.put("db", "", 2, runs=True)
    host.put("db", "", 2, second_cpu=1)
    manifest = host.folder / "manifests/db.json"
    manifest.with_name("second-copy.json").write_text(manifest.read_text())
    host.run()
    text = "\n".join(format_node_status(host.call("status")))
    assert "second-copy.json" in text
    assert "waiting for the previous pod" in text
