"""With an accountant inside the agent, queue limits hold for manifest pods and pins, also across restarts."""

import json
from dataclasses import replace

import pytest

from pinfold.model.state import ResizeState
from pinfold.occupancy.formats.report import encode_occupancy
from pinfold.parts.queues.values import ResourceName, ResourceQuantities
from tests.parts.teams.queued_host import QueuedHost, queue

FIXED = "non-preemptible"


@pytest.fixture
def start(tmp_path):
    hosts = []

    def start_host(*queues, **settings) -> QueuedHost:
        hosts.append(host := QueuedHost(tmp_path, *queues, reclaim=False, **settings))
        host.start()
        return host

    yield start_host
    hosts[0].kill()


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("fail_open", [True, False])
@pytest.mark.parametrize(
    ("queues", "kind", "edit", "message"),
    [
        pytest.param([queue("a", 1, 4)], "", {"cpu": 4}, "exceeds limit 4 cores", id="limit"),
        pytest.param([queue("a", 4)], FIXED, {"cpu": 4}, "exceeds quota 4 cores", id="quota"),
        pytest.param([queue("top", -1, 4), queue("a", parent="top")], "", {"cpu": 4}, "queue top, cpu", id="ancestor"),
        pytest.param([queue("a", gib=4)], "", {"cpu": 2, "gib": 4}, "queue a, memory", id="memory"),
    ],
)
def test_edit_made_while_the_agent_was_down_counts_the_restored_pods(start, queues, kind, edit, message, fail_open):
    host = start(*queues, fail_open=fail_open)
    host.put("db", "a", 2, kind)
    host.put("other", "a", 1, kind)
    host.kill()
    host.write("db", "a", kind=kind, **edit)
    host.write("other", "a", 2, kind, gib=2)
    for _ in range(2):
        host.start()
        assert host.sizes() == {"db": 2, "other": 2}
        assert host.state.pods["db"].resize.state is ResizeState.INFEASIBLE
        assert message in host.state.pods["db"].resize.message
        host.kill()
    host.start()


def test_new_pod_gets_the_message_of_a_resize_and_is_retried_when_its_queue_has_room(start):
    host = start(queue("a", 1, 4))
    host.put("db", "a", 2)
    host.put("db", "a", 5)
    host.put("new", "a", 3)
    numbers = "queue a, cpu: allocated 2 cores + growth 3 cores exceeds limit 4 cores; 2 cores more would fit"
    assert host.state.pods["db"].resize.message.endswith(numbers)
    assert host.manager.rejected["default/new"].message.endswith(numbers)
    host.delete("db")
    assert host.sizes() == {"new": 3}


def test_raising_a_limit_admits_what_waits_and_lowering_it_keeps_what_runs(start):
    host = start(queue("a", 1, 2))
    host.put("db", "a", 2)
    host.put("db", "a", 3)
    host.put("new", "a", 1)
    host.set_queues(queue("a", 1, 4))
    assert host.sizes() == {"db": 3, "new": 1}
    host.set_queues(queue("a", 1, 1))
    host.restart()
    assert host.sizes() == {"db": 3, "new": 1}
    host.put("db", "a", 2)
    assert host.sizes() == {"db": 2, "new": 1}


def test_pods_that_arrive_together_cannot_spend_the_same_headroom(start):
    host = start(queue("a", 1, 4))
    for name in "xyz":
        host.write(name, "a", 2)
    host.run()
    assert (host.sizes(), host.reasons()) == ({"x": 2, "y": 2}, {"z": "OverQueue"})


def test_deferred_resize_keeps_its_headroom(start):
    host = start(queue("a", 1, 4))
    host.put("free", "", 4)
    host.put("db", "a", 2)
    host.put("db", "a", 4)
    host.put("new", "a", "100m")
    assert (host.state.pods["db"].resize.state, host.reasons()) == (ResizeState.DEFERRED, {"new": "OverQueue"})


@pytest.mark.parametrize(("version", "reasons"), [("1.36", {"new": "OverQueue"}), ("1.37", {})])
def test_queue_counts_a_deferred_swap_as_the_node_reports_it(start, version, reasons):
    host = start(queue("a", 1, 4))
    host.sighup(kubeletVersion=version)
    host.put("free", "", "100m", gib=9)
    host.put("db", "a", "1500m", second_cpu="500m")
    host.put("db", "a", "500m", second_cpu="1500m", gib=4)
    assert host.state.pods["db"].resize.state is ResizeState.DEFERRED
    host.put("new", "a", "1500m", gib=0)
    if version == "1.37":  # the swap has not reserved 3 CPUs of the queue, so growing to them is checked
        host.put("db", "a", "1500m", second_cpu="1500m", gib=4)
        assert host.state.pods["db"].resize.reason == "OverQueue"
    assert host.reasons() == reasons


def test_edit_that_recreates_a_pod_beyond_its_limit_keeps_the_pod_running(start):
    host = start(queue("a", 1, 4), queue("small", 1, 1))
    host.put("db", "a", 2)
    admitted = host.state.pods["db"]
    host.put("db", "small", 2)
    assert host.state.pods["db"] == admitted
    assert "keeps running unchanged" in host.views.read()[1].problems[0]
    host.set_queues(queue("a", 1, 4), queue("small", 1, 2))
    assert host.state.pods["db"].pod.labels == {"kai.scheduler/queue": "small"}


@pytest.mark.parametrize(("target", "kind"), [("small", "preemptible"), ("a", FIXED)])
def test_pin_changes_its_queue_or_preemptibility_only_if_it_fits(start, target, kind):
    host = start(queue("a", 1, 4), queue("small", 1, 1))
    host.put("pin.db", "a", 2, "preemptible")
    labels = host.state.pods["pin.db"].pod.labels
    host.put("pin.db", target, 2, kind)
    assert (host.state.pods["pin.db"].pod.labels, host.reasons()) == (labels, {"pin.db": "OverQueue"})
    host.set_queues(queue("a", 2, 2), queue("small", 1, 2))
    assert (set(host.state.pods["pin.db"].pod.labels.values()), host.reasons()) == ({target, kind}, {})


def test_gpu_fractions_count_against_the_limit(start):
    host = start(replace(queue("a"), limit=ResourceQuantities(-1, -1, 1)))
    for name in "xyz":
        host.put(name, "a", 1, metadata={"annotations": {"gpu-fraction": "0.5"}})
    assert list(host.sizes()) == ["x", "y"]
    assert "gpu limit 1 GPU" in host.manager.rejected["default/z"].message


def test_rejection_by_an_omitted_limit_says_so(start):
    host = start(queue("a", gib=0, unset_limits=frozenset({ResourceName.MEMORY})))
    host.put("db", "a", 1)
    assert "the limit is not set" in host.manager.rejected["default/db"].hint


@pytest.mark.parametrize("fail_open", [True, False])
def test_pod_whose_queue_does_not_exist_follows_fail_open(start, fail_open, caplog):
    host = start(queue("a"), fail_open=fail_open)
    host.put("typo", "b", 1)
    host.put("free", "", 1)
    assert list(host.sizes()) == ["typo"] * fail_open + ["free"]
    (warning,) = (each for each in caplog.records if each.levelname == "WARNING")
    assert "the pod's queue b does not exist" in warning.facts["message"]


def test_waiting_pod_is_a_pending_job_of_its_queue(start):
    host = start(queue("a", 4), queue("b", 3))
    host.put("big", "b", 6)
    assert json.loads(encode_occupancy(host.reports[-1]))["schema"] == 1
    host.put("waits", "a", 3)
    host.put("unqueued", "", 3)
    report = json.loads(encode_occupancy(host.reports[-1]))
    assert (report["schema"], list(report["pods"]), report["totals"]["cpu"]) == (2, ["big"], "6")
    assert [(each["name"], each["queue"], each["requested"]["cpu"]) for each in report["pending"]] == [
        ("waits", "a", "3")
    ]
    share = host.service.get_shard_view().shares["a"]
    assert (share.allocated.cpu, share.request.cpu, share.fair_share.cpu) == (0, 3000, 3000)
    assert [job.name for job in host.service.get_activity().pending_jobs] == ["default/waits"]
    host.delete("waits")
    assert (host.service.get_shard_view().shares["a"].request.cpu, host.service.get_activity().pending_jobs) == (0, ())


@pytest.mark.long(light=True)
def test_waiting_pods_are_admitted_in_queue_order(start):
    host = start(queue("low", 7, priority=1), queue("high", 7, priority=2), queue("over", 1, priority=3))
    host.put("full", "", 7)
    for name, in_queue, priority in (
        ("a", "over", 0),
        ("b", "low", 0),
        ("z", "high", 0),
        ("d", "high", 0),
        ("e", "high", 9),
    ):
        host.put(name, in_queue, 2, priority=priority)
    host.delete("full")
    assert list(host.sizes()) == ["e", "z", "d"]


def test_equal_queues_take_turns(start):
    host = start(queue("a", 4), queue("b", 4))
    host.put("full", "", 7)
    for name in ("a1", "a2", "a3", "a4", "b1", "b2", "b3", "b4"):
        host.write(name, name[0], 1)
    host.delete("full")
    assert list(host.sizes()) == ["a1", "b1", "a2", "b2", "a3", "b3", "a4"]


@pytest.mark.long(light=True)
def test_queues_without_bounds_change_no_allocation(start, tmp_path):
    (tmp_path / "twin").mkdir()
    host, twin = start(queue("a")), QueuedHost(tmp_path / "twin", reclaim=False)
    twin.start()
    for name, cpus in (("x", 2), ("y", 3), ("z", 4), ("x", 4), ("y", 1), ("w", "500m"), ("x", 2)):
        host.put(name, "a", cpus)
        twin.put(name, "", cpus)
        assert (host.state.grants, host.reasons()) == (twin.state.grants, twin.reasons())
    twin.kill()


def test_explain_has_the_queues_verdict_on_new_pods_and_resizes(start):
    host = start(queue("a", 1, 4))
    host.put("db", "a", 2)

    def explain(*pods):
        texts = []
        for name, cpus in pods:
            host.write("draft", "a", cpus, metadata={"name": name, "uid": name})
            texts.append((draft := host.folder / "manifests/draft.json").read_text())
            draft.unlink()
        return host.call("explain", manifest="\n---\n".join(texts))["pods"]

    first, second = explain(("x", 2), ("y", 1))
    assert (first["json"]["admitted"], first["json"]["queue"]["name"]) == (True, "a")
    assert "note: queue a has room for the pod" in first["text"]
    assert (second["json"]["admitted"], second["json"]["reason"]) == (False, "OverQueue")
    assert "allocated 4 CPUs + growth 1 CPU exceeds limit 4 CPUs" in second["text"]
    assert [each["json"]["resize"] for cpus in (4, 5) for each in explain(("db", cpus))] == ["accepted", "infeasible"]
