"""Which waiting pods get room, which pods give it up, and what `status` and `explain` say about each wait."""

import json
import random
from dataclasses import replace

import pytest

from pinfold.model.eviction import StopEffect
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.queue import POD_GROUP_ANNOTATION, Preemptibility
from pinfold.model.state import PodPhase
from pinfold.parts.queues.accountant.queries import QueueQueries
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.host.gate import HostQueues
from pinfold.parts.queues.values import PodGroup, ResourceQuantities
from tests.harness.agents import TWO_SOCKETS
from tests.parts.teams.queued_host import LABEL, PREEMPTIBILITY, QueuedHost, queue
from tests.topology.sysfs.sysfs_tree import regular, write_tree

MARKED = "preemptible"
TEAMS = queue("prod", 4, priority=200), queue("research", 3)


@pytest.fixture
def start(tmp_path):
    hosts = []

    def start_host(*queues, **settings) -> QueuedHost:
        hosts.append(host := QueuedHost(tmp_path, *(queues or TEAMS), **settings))
        host.start()
        return host

    yield start_host
    hosts[0].kill()


def shown(host, name):
    return next(pod for pod in host.call("status")["refused"] if pod["name"] == name)


def explained(host, name):
    return host.call("explain", pod=name)["pods"][0]


def preview(host, name, *arguments, **fields):
    """Explain a manifest without applying it."""
    path = host.folder / "manifests" / f"{name}.json"
    before = path.read_text() if path.exists() else None
    host.write(name, *arguments, **fields)
    text = path.read_text()
    path.unlink() if before is None else path.write_text(before)
    return host.call("explain", manifest=text)["pods"][0]


# --- the victims ---


def test_priority_rule_takes_only_what_the_other_rules_cannot_provide(start):
    queues = queue("prod", 3, priority=200), queue("ci", 2, priority=50), queue("research", 2)
    host = start(*queues, queue_priority_in_quota_reclaim=True)
    for name in ("ci1", "ci2", "ci3", "research1", "research2", "research3", "research4"):
        host.write(name, name[:-1], 1, MARKED)
    host.run()
    host.put("db", "prod", 3)
    assert sorted(uid for uid, _, _ in host.evicted()) == ["ci3", "research3", "research4"]


@pytest.mark.long(light=True)
@pytest.mark.parametrize("preferences", ["one-l3-cache", "whole-cores"])
def test_pod_with_preferences_gets_its_victims_although_the_preferred_ones_are_scattered(start, tmp_path, preferences):
    tree = regular(nodes=1, caches=4, cores=4, threads=2, memory_kib=64 << 20)
    write_tree(tmp_path / "machine", tree)
    host = start(queue("prod", 8), queue("research", 23), captured=tmp_path / "machine")
    for number, priority in enumerate(random.Random(1).sample(range(31), 31)):
        host.write(f"job{number}", "research", 1, MARKED, priority=priority)
        host.daemon.run_once()  # together, they would get their CPUs in the order of their priorities
    host.put("db", "prod", 8, metadata={"annotations": {CPU_PREFERENCES: preferences}})
    assert (len(host.evicted()), "db" in host.sizes()) == (8, True)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("effect", "reason"),
    [
        (
            StopEffect(pins=frozenset({"default/billing"})),
            "its stop would reach default/billing, which is not preemptible",
        ),
        (StopEffect(pins=frozenset({"default/shop"})), "its stop would reach the reclaimer"),
        (StopEffect(obstacle="cache.service refuses a stop"), "cache.service refuses a stop"),
    ],
)
def test_pin_whose_stop_would_do_harm_is_no_victim(start, effect, reason):
    host = start(queue("prod", 5), queue("research", 1))
    host.put("pin.cache", "research", 5, MARKED)
    host.put("pin.billing", "prod", 1)
    host.workloads.effects = {"pin.cache": effect}
    host.put("pin.shop", "prod", 3, MARKED)
    assert host.evicted() == []
    assert all(
        f"default/cache ({reason})" in text for text in (shown(host, "shop")["hint"], explained(host, "shop")["text"])
    )


def test_preview_names_the_units_that_stop_with_a_victim(start):
    host = start()
    host.workloads.effects = {"pin.cache": StopEffect(("portal.service",), frozenset({"default/helper"}))}
    host.put("pin.cache", "research", 5, MARKED)
    host.put("pin.helper", "research", 1, MARKED)
    found = preview(host, "shop", "prod", 4)
    assert "portal.service would stop with it" in found["text"]
    assert found["json"]["queue"]["victimUnits"] == {"default/cache": ["portal.service"]}


def test_pin_without_a_unit_claims_nothing_until_its_unit_returns(start):
    host = start()
    host.put("batch", "research", 5, MARKED)
    host.observed["without_unit"] = frozenset({"pin.shop"})
    host.put("pin.shop", "prod", 4)
    assert (host.evicted(), host.reports[-1].pending) == ([], {})
    assert "its unit is deleted or masked" in shown(host, "shop")["hint"]
    host.observed.clear()
    host.notify()
    assert host.sizes() == {"pin.shop": 4}


@pytest.mark.long(light=True)
def test_abandoned_pin_gives_way_before_a_victim_does(start):
    host = start(queue("prod", 4), queue("research", 1))
    host.put("pin.old", "", 2)
    for name in "ab":
        host.put(name, "research", 2, MARKED)
    host.observed.update(abandoned=("pin.old",), without_unit=frozenset({"pin.old"}))
    host.put("urgent", "prod", 4)
    assert (host.sizes(), len(host.evicted())) == ({"a": 2, "urgent": 4}, 1)


# --- one definition of preemptible ---


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("label", "group", "is_preemptible"),
    [
        (MARKED, None, True),
        ("", None, False),
        ("Preemptible", None, False),
        ("", Preemptibility.PREEMPTIBLE, True),
        (MARKED, "", True),
        ("", "", False),
        ("non-preemptible", Preemptibility.PREEMPTIBLE, False),
        ("preemptable", Preemptibility.PREEMPTIBLE, False),
        (MARKED, Preemptibility.NON_PREEMPTIBLE, False),
    ],
)
def test_pod_exceeds_its_quota_only_if_it_can_be_a_victim(start, label, group, is_preemptible):
    host, metadata = start(), {}
    if group is not None:
        job = PodGroup("default", "job", "research", **({"preemptibility": group} if group else {}))
        host.service.apply_object_changes(QueueObjects(queues=TEAMS, pod_groups=(job,)))
        metadata = {"annotations": {POD_GROUP_ANNOTATION: "job"}}
    for name, cpus in (("small", 1), ("large", 4)):
        host.put(name, "research", cpus, label, metadata=metadata, priority=1, priorityClassName="low")
    fixed = host.service.get_shard_view().shares["research"].allocated_non_preemptible.cpu
    assert (fixed, "large" in host.sizes()) == (0 if is_preemptible else 1000, is_preemptible)
    if is_preemptible:
        host.put("urgent", "prod", 4)
        assert "urgent" in host.sizes()
    else:
        cause = "PodGroup job" if group is Preemptibility.NON_PREEMPTIBLE else PREEMPTIBILITY
        assert cause in shown(host, "large")["message"].partition("the quota applies because")[2]


def test_unlabeled_pod_over_its_quota_stays_when_reclaim_is_turned_on(start):
    host = start(reclaim=False)
    host.put("train", "research", 6)
    host.reclaims = True
    host.restart()
    host.put("db", "prod", 4)
    host.put("train", "research", 6, gib=2)
    assert host.sizes() == {"train": 6}
    reason = f"default/train (it lacks the label {PREEMPTIBILITY}: preemptible)"
    assert reason in shown(host, "db")["hint"]
    assert reason in explained(host, "db")["json"]["queue"]["noReclaim"]


def test_quota_of_an_ancestor_is_named_as_the_obstacle_to_a_reclaim(start):
    host = start(queue("top", 1), queue("a", 4, parent="top"), queue("b", 0))
    host.put("borrower", "b", 6, MARKED)
    host.put("db", "a", 2)
    assert "(queue top, cpu" in explained(host, "db")["json"]["queue"]["noReclaim"]


@pytest.mark.parametrize("bound", ["limit", "deserved"])
def test_label_is_named_for_a_gpu_quota_but_not_for_a_gpu_limit(start, bound):
    host = start(replace(queue("a"), **{bound: ResourceQuantities(-1.0, -1.0, 0.0)}))
    host.put("train", "a", 1, metadata={"annotations": {"gpu-fraction": "0.5"}})
    message = shown(host, "train")["message"]
    assert ("gpu" in message, PREEMPTIBILITY in message) == (True, bound == "deserved")


def test_queues_reclaim_names_only_the_victims_of_the_agent(start):
    host = start()
    host.workloads.effects = {"pin.batch": StopEffect(obstacle="batch.service refuses a stop")}
    host.put("pin.batch", "research", 5, MARKED, runs=True)
    host.put("urgent", "prod", 4)
    queries = QueueQueries(host.service, find_local_wait=host.views.describe_wait)
    answer = queries.find_reclaim_victims({"job": "default/urgent"}).encoded()
    assert (answer["victims"], answer["possible"], "refuses a stop" in answer["reason"]) == ([], False, True)
    host.workloads.effects = {}
    host.wait(11)
    answer = queries.find_reclaim_victims({"job": "default/urgent"}).encoded()
    assert ([victim["job"] for victim in answer["victims"]], answer["possible"]) == (["default/batch"], True)


@pytest.mark.parametrize(("label", "victims"), [("", []), (MARKED, ["default/train"])])
def test_simulation_for_a_hypothetical_job_evicts_only_preemptible_pods(start, label, victims):
    host = start(reclaim=False)
    host.put("train", "research", 6, label)
    host.reclaims = True
    host.restart()
    queries = QueueQueries(host.service, find_local_wait=host.views.describe_wait)
    answer = queries.find_reclaim_victims({"queue": "prod", "resources": {"cpu": 4000}}).encoded()
    assert [victim["job"] for victim in answer["victims"]] == victims


# --- the order within a queue ---


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("own", "kind", "other_cpus"),
    [
        pytest.param(queue("a", 1, 4), MARKED, 0, id="limit"),
        pytest.param(queue("a", 4), "non-preemptible", 0, id="quota"),
        pytest.param(queue("a"), MARKED, 3, id="node"),
    ],
)
def test_first_waiting_pod_starts_once_its_predecessors_have_ended(start, own, kind, other_cpus):
    host = start(own, reclaim=False)
    if other_cpus:
        host.write("other", "", other_cpus)
    for number in range(4):
        host.write(f"small{number}", "a", 1, kind)
    host.run()
    host.put("large", "a", 3, kind)
    for number in range(4):
        assert "large" not in host.sizes()
        host.write(f"small{number + 4}", "a", 1, kind)
        host.delete(f"small{number}")
        if number == 1:
            assert "small4" in host.sizes()  # it leaves enough
            assert "default/large needs" in shown(host, "small5")["message"]
            assert explained(host, "small5")["json"]["reason"] == "RoomReserved"
    assert "large" in host.sizes()


@pytest.mark.long(light=True)
def test_later_pods_do_not_keep_the_first_one_from_its_reclaim(start):
    host = start(queue("a", 4), queue("b", 3))
    host.put("own", "a", 1)
    for number in range(5):
        host.write(f"borrower{number}", "b", 1, MARKED)
    host.put("large", "a", 4, MARKED)
    host.put("later", "a", 1)
    assert host.reasons()["later"] == "RoomReserved"
    host.delete("own")
    assert "large" in host.sizes()


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("name", "cpus", "fields"),
    [
        pytest.param("over-limit", 6, {}, id="over the limit"),
        pytest.param("huge", 1, {"gib": 100}, id="larger than the node"),
        pytest.param("odd", 4, {"metadata": {"annotations": {CPU_PREFERENCES: "numa-node=7"}}}, id="no such CPUs"),
        pytest.param("blocked", 5, {}, id="a pod in no queue has the room"),
        pytest.param("pin.gone", 4, {}, id="no unit"),
    ],
)
def test_pod_that_its_queue_does_not_keep_waiting_holds_nothing_back(start, name, cpus, fields):
    host = start(queue("a", 5, 5))
    host.observed["without_unit"] = frozenset({"pin.gone"})
    host.write("other", "", 3)
    host.put("own", "a", 1)
    host.put(name, "a", cpus, **fields)
    host.put("later", "a", 3)
    assert list(host.reasons()) == [name]


@pytest.mark.long(light=True)
def test_held_pod_starts_when_the_limit_is_raised(start):
    host = start(queue("a", 4, 4))
    host.put("fixed", "", 2)
    host.put("own", "a", 2)
    host.put("large", "a", 4)
    host.put("later", "a", 1)
    assert host.reasons()["later"] == "RoomReserved"
    host.set_queues(queue("a", 5, 5))
    assert list(host.reasons()) == ["large"]


@pytest.mark.long(light=True)
def test_pod_that_requests_nothing_is_never_held_back(start):
    host = start(queue("a", 4, 4))
    host.put("own", "a", 1)
    host.put("large", "a", 4)
    host.put("later", "a", 1)
    host.put("urgent", "a", 1, priority=1000)  # `large` now lacks room even without its predecessor
    host.put("probe", "a", 0, gib=0)
    assert host.reasons() == {"large": "OverQueue", "later": "RoomReserved"}


@pytest.mark.parametrize(("name", "has_priority"), [("later", True), ("pin.later", False)])
def test_held_pod_is_told_which_running_pods_the_first_one_waits_for(start, name, has_priority):
    host = start(queue("a", 4, 4))
    host.put("service", "a", 1)
    host.put("large", "a", 4)
    host.put(name, "a", 1)
    hint = shown(host, "later")["hint"]
    assert hint.startswith("default/large waits for running pods to end (default/service);")
    assert (hint, "priority" in hint) == (explained(host, "later")["json"]["hint"], has_priority)


@pytest.mark.long(light=True)
def test_held_pod_that_has_lost_its_room_is_told_that(start):
    host = start(queue("a", 5, 5), reclaim=False)
    host.put("own", "a", 2)
    host.put("large", "a", 4)
    host.put("later", "a", 3)
    assert shown(host, "later")["reason"] == "RoomReserved"
    host.put("other", "", 3)
    assert shown(host, "later")["reason"] == explained(host, "later")["json"]["reason"] != "RoomReserved"


@pytest.mark.long(light=True)
def test_waiting_pods_of_a_queue_share_the_work_of_finding_its_first_one(start, monkeypatch):
    host = start(queue("top", 1), queue("a", 4, parent="top"), queue("b", 4))
    host.write("borrower", "b", 6, MARKED)
    host.run()
    for number in range(6):  # only the saturation of `top` keeps them from reclaiming
        host.write(f"wait{number}", "a", 3, MARKED)
    host.run()
    prepare, calls = HostQueues.prepare_reclaim, []
    monkeypatch.setattr(HostQueues, "prepare_reclaim", lambda *arguments: calls.append(1) or prepare(*arguments))
    host.daemon._run_iteration(resync=True)
    assert (len(host.reasons()), len(calls)) == (6, 2)


def test_verdicts_on_waiting_pods_are_reused_only_while_they_are_true(start):
    host = start(queue("top", 4, 4), queue("a", parent="top"), queue("b", parent="top"), reclaim=False)
    host.put("large", "a", 5, metadata={"uid": None})
    pod = host.manager.rejected["default/large"].pod

    def check():
        return host.service.host_queues(LABEL).check(host.state, host.manager.rejected["default/large"].pod)

    before = check()
    host.put("other", "", 1)
    assert (host.manager.rejected["default/large"].pod is pod, check() is before) == (True, True)
    host.put("sibling", "b", 2)
    assert "allocated 2 cores" in check().message
    host.set_queues(queue("top", 9, 9), queue("a", parent="top"), queue("b", parent="top"))
    assert check().allowed


@pytest.mark.long(light=True)
def test_pod_with_an_invalid_preference_takes_no_fair_share(start):
    host = start(queue("a", 1), queue("b", 0), queue("c", 0))
    for number in range(5):
        host.write(f"borrower{number}", "b", 1, MARKED)
    host.put("own", "a", 1, MARKED)
    host.put("invalid", "c", 6, MARKED, metadata={"annotations": {CPU_PREFERENCES: "no-such-cores"}})
    host.put("large", "a", 4, MARKED)
    host.put("later", "a", 1, MARKED)
    assert host.reasons()["later"] == "RoomReserved"
    assert "invalid" not in host.reports[-1].pending


# --- advice ---


@pytest.mark.parametrize("in_queue", ["", "a"])
def test_rejection_follows_the_free_cpus(start, in_queue):
    host = start(queue("a"), reclaim=False)
    for name, cpus in (("first", 3), ("large", 5), ("second", 3)):
        host.put(name, in_queue if name == "large" else "", cpus)
    rejection = shown(host, "large")
    assert ("available=1" in rejection["message"], "at most 1 CPU" in rejection["hint"]) == (True, True)
    assert [pod.message for pod in host.reports[-1].pending.values()] == [rejection["message"]] * bool(in_queue)


def test_rejection_for_room_follows_the_limit_of_the_queue(start):
    host = start(queue("a", 5, 5), reclaim=False)
    host.put("first", "", 3)
    host.put("large", "a", 5)
    host.set_queues(queue("a", 2, 2))
    assert shown(host, "large")["message"] == explained(host, "large")["json"]["message"]
    assert "at most 4 CPUs" not in shown(host, "large")["hint"]


def test_deferred_resize_follows_the_free_cpus(start):
    host = start()
    host.put("first", "", 3)
    host.put("db", "", 1)
    host.put("db", "", 5)
    stored = host.state.pods["db"]
    outdated = replace(stored, resize=replace(stored.resize, message="earlier amounts"))
    view = host.views.read()[1]
    waiting = replace(view.waiting, state=replace(host.state, pods={**host.state.pods, "db": outdated}))
    assert replace(view, waiting=waiting).status()["pods"][1]["resizeMessage"] == stored.resize.message


@pytest.mark.long(light=True)
def test_pod_that_waits_for_a_reclaim_is_told_so(start):
    host = start()
    host.put("batch", "research", 5, MARKED, runs=True)
    host.put("urgent", "prod", 4)
    host.put("next", "prod", 3)
    advice = "wait: default/batch is being evicted for the pod"
    assert (shown(host, "urgent")["hint"], explained(host, "urgent")["json"]["hint"]) == (advice, advice)
    assert "until the reclaim for default/urgent has finished" in shown(host, "next")["hint"]


# --- edits of pins ---


def test_explain_previews_new_preferences_of_a_pin(start):
    host = start()
    host.put("pin.db", "", 2)
    found = preview(host, "pin.db", "", 2, metadata={"annotations": {CPU_PREFERENCES: "numa-node=1"}})["json"]
    assert (found["resize"], found["containers"][0]["cpus"]) == ("accepted", "4-5")


@pytest.mark.parametrize("has_started", [False, True])
def test_pin_leaves_the_shared_pool_only_if_it_has_never_started(start, has_started):
    host = start()
    host.put("pin.db", "", "500m")
    if has_started:
        host.manager.record_container_start("pin.db", "app")
    assert (host.state.pods["pin.db"].phase is PodPhase.RUNNING) == has_started
    host.put("pin.db", "", 2)
    assert ("pin.db" in host.granted()) != has_started
    assert ("cannot leave the shared pool" in json.dumps(host.call("status")["problems"])) == has_started


def test_invalid_preference_of_a_running_pin_is_a_problem(start):
    host = start()
    host.put("pin.db", "prod", 2)
    host.put("pin.db", "prod", 2, metadata={"annotations": {CPU_PREFERENCES: "no-such-cores"}})
    assert any("default/db keeps running unchanged" in text for text in host.call("status")["problems"])


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("in_queue", "cpus", "cause"), [("prod", 99, "prod"), ("typo", 2, "queue typo does not exist")]
)
def test_edit_that_a_pin_cannot_follow_is_a_problem(start, in_queue, cpus, cause):
    host = start(fail_open=False)
    host.put("pin.db", "prod", 2)
    host.put("pin.db", in_queue, cpus)
    assert any(
        "default/db keeps running unchanged" in text and cause in text for text in host.call("status")["problems"]
    )
    host.put("pin.db", "prod", 2)
    assert host.call("status")["problems"] == []


@pytest.mark.long(light=True)
@pytest.mark.parametrize("limit", [-1, 12])
def test_pod_that_waits_for_its_quota_holds_back_no_preemptible_pod(tmp_path, limit):
    host = QueuedHost(tmp_path, queue("a", 10, limit), queue("b", 21), captured=TWO_SOCKETS)
    host.start()
    host.put("running", "a", 6)
    host.put("other", "b", 18)
    host.put("first", "a", 9)
    host.put("fixed", "a", 2)
    host.put("batch", "a", 5, "preemptible")
    assert host.reasons() == {"first": "OverQueue", "fixed": "RoomReserved"}
    host.delete("running")  # now the first pod waits for batch, and keeps its room
    host.put("late", "a", 5, "preemptible")
    host.put("small", "a", 1, "preemptible")
    assert set(host.sizes()) == {"other", "batch", "small"}
    host.delete("batch")
    assert "first" in host.sizes()
    host.kill()
