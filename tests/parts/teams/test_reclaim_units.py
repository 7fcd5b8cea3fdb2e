"""When the agent asks systemd about a victim's units, and how long it holds an evicted service."""

import json
import shutil
from dataclasses import replace
from itertools import product

import pytest

from pinfold.model.eviction import SavedUnit, StopEffect
from pinfold.model.queue import POD_GROUP_ANNOTATION, Preemptibility
from pinfold.parts.queues.accounting.activity import Activity
from pinfold.parts.queues.display.page import render_page
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.values import PodGroup
from pinfold.parts.teams.rules.unit_graph import StartPlan, StopPlan
from pinfold.pins.inhibitor_links import inhibitor_path
from pinfold.policies.pods.host_workloads import may_be_evicted
from pinfold.tools.support_bundle.redaction import Redaction
from tests.parts.teams.queued_host import LABEL, PREEMPTIBILITY, QueuedHost, queue


@pytest.fixture
def host(tmp_path):
    made = QueuedHost(tmp_path, queue("prod", 4, priority=200), queue("research", 3))
    made.start()
    made.put("pin.batch", "research", 5, "preemptible", runs=True)
    yield made
    made.kill()


def evict(host):
    host.put("urgent", "prod", 4)
    host.wait(30)
    assert host.sizes() == {"urgent": 4}


def is_held(host):
    return inhibitor_path(host.directory, "pin.batch").exists()


def test_systemd_is_not_asked_unless_a_victim_was_found(host):
    host.call("status")
    host.put("large", "research", 6, "preemptible")
    host.wait(60)
    assert (list(host.reasons()), host.workloads.readings) == (["large"], 0)


@pytest.mark.long(light=True)
def test_service_is_held_before_it_is_stopped_and_until_it_is_started(host):
    holds = []
    host.workloads.on_terminate = lambda: holds.append(is_held(host))
    evict(host)
    host.restart()
    assert (holds, is_held(host)) == ([True], True)
    host.delete("urgent")
    assert (host.workloads.actions[-1], is_held(host)) == (("start", "batch.service"), False)


@pytest.mark.long(light=True)
def test_unit_that_is_stopped_later_returns_although_the_agent_dies_in_that_stop(host):
    evict(host)
    plans = [StopPlan(requests=("batch.timer",), stopped=(SavedUnit("batch.timer"),))]
    host.workloads.plan_stop = lambda pod, pins: plans[0] if plans else StopPlan()
    host.workloads.on_terminate = plans.clear
    host.workloads.dies = "after"
    host.wait(60)
    assert not plans
    host.delete("urgent")
    assert ("start", "batch.timer") in host.workloads.actions


def test_broken_manifest_does_not_end_an_eviction_but_a_deleted_one_does(host):
    evict(host)
    broken = host.folder / "manifests/pin-batch.yaml"
    broken.write_text("kind: [")
    host.delete("pin.batch")
    assert (host.workloads.running, is_held(host)) == (set(), True)
    broken.unlink()
    host.wait(1)
    assert (host.workloads.running, is_held(host)) == ({"pin.batch"}, False)


@pytest.mark.long(light=True)
def test_deleted_files_are_written_again_and_a_damaged_one_lifts_the_holds(host):
    evict(host)
    shutil.rmtree(inhibitor_path(host.directory, "pin.batch").parent)
    (host.directory / "evictions").unlink()
    host.call("status")
    assert (is_held(host), (host.directory / "evictions").exists()) == (True, True)
    (host.directory / "evictions").write_text("{")
    host.restart()
    assert not is_held(host)


@pytest.mark.long(light=True)
@pytest.mark.parametrize("content", [None, "{"])
def test_victim_whose_record_was_lost_while_the_agent_was_down_is_named(host, content):
    evict(host)
    host.restart()
    assert host.reclaim.problems() == ()
    path = host.directory / "evictions"
    path.write_text(content) if content else path.unlink()
    host.restart()
    assert "the record of the eviction of pin.batch is lost" in host.reclaim.problems()[-1]


@pytest.mark.long(light=True)
def test_stop_that_hangs_becomes_a_problem(host):
    host.workloads.kill = lambda pod: None  # systemd is still stopping the unit
    host.put("urgent", "prod", 4)
    host.wait(120)
    assert host.reclaim.problems() == ()
    host.wait(31)
    assert "default/batch has not stopped" in host.reclaim.problems()[0]
    host.workloads.running.clear()
    host.wait(1)
    assert (host.reclaim.problems(), host.sizes()) == ((), {"urgent": 4})


@pytest.mark.long(light=True)
def test_stop_is_cancelled_if_it_now_reaches_a_pin_that_is_preemptible_only_by_its_label(host):
    host.put("pin.web", "", "100m", "preemptible", runs=True)  # in no queue
    host.workloads.plan_stop = lambda pod, pins: StopPlan(stopped_pins=frozenset({"default/web"}))
    host.write("urgent", "prod", 4)
    host.call("look")
    assert (host.evicted()[0][0], host.workloads.actions) == ("pin.batch", [])


def test_stop_is_cancelled_if_it_now_reaches_the_reclaimer(host):
    host.workloads.plan_stop = lambda pod, pins: StopPlan(stopped_pins=frozenset({"default/shop"}))
    host.write("pin.shop", "prod", 4, "preemptible")
    host.call("look")
    assert (host.evicted()[0][0], host.workloads.actions) == ("pin.batch", [])


@pytest.mark.long(light=True)
def test_search_and_stop_both_judge_a_reached_pin_as_it_was_admitted(host):
    host.put("pin.web", "research", "100m", "preemptible", runs=True)
    host.put("pin.web", "research", 4, "non-preemptible")  # beyond the quota
    assert host.reasons() == {"pin.web": "OverQueue"}
    reached = frozenset({"default/web"})
    plan = StopPlan(StopEffect(pins=reached), stopped_pins=reached)
    host.workloads.plan_stops = lambda pods, pins: {
        pod.uid: plan if pod.name == "batch" else StopPlan() for pod in pods
    }
    host.put("urgent", "prod", 4)
    host.wait(30)
    assert (host.reclaim.problems(), "urgent" in host.sizes()) == ((), True)


def test_filter_passes_every_pod_that_the_queues_find_preemptible(host):
    groups = tuple(PodGroup("default", f"g{kind}", "research", preemptibility=kind) for kind in Preemptibility)
    host.service.apply_object_changes(QueueObjects(queues=host.queues, pod_groups=groups))
    gate = host.access.read_for_reclaim()
    preemptible = []
    for label, group in product((None, "Preemptible", *Preemptibility), (None, *groups)):
        labels = {LABEL: "research"} | ({} if label is None else {PREEMPTIBILITY: str(label)})
        annotations = {POD_GROUP_ANNOTATION: group.name} if group else {}
        pod = replace(host.state.pods["pin.batch"].pod, labels=labels, annotations=annotations)
        if not gate.explain_not_preemptible(pod):
            preemptible.append(pod)
    assert any(PREEMPTIBILITY not in pod.labels for pod in preemptible)
    assert [(pod.labels, pod.annotations) for pod in preemptible if not may_be_evicted(pod)] == []


def test_queries_do_not_repeat_a_slow_reading_of_the_units_at_once(host):
    host.put("large", "research", 6, "preemptible")
    host.reclaim._clock = lambda: host.now + 3 * host.workloads.readings
    for _ in range(3):
        host.call("status")
    assert host.workloads.readings == 1
    host.wait(13)
    host.call("status")
    assert host.workloads.readings == 2


@pytest.mark.long(light=True)
def test_query_checks_the_victims_units_although_its_own_reading_was_slow(host):
    evict(host)
    host.reclaim._clock = lambda: host.now + 3 * host.workloads.readings
    host.workloads.plan_start = lambda evictions, held: StartPlan(cancelled=("batch.service",))
    host.put("pin.other", "prod", "100m", "preemptible", runs=True)
    host.call("status")
    assert [unit.is_cancelled for unit in host.reclaim.evictions[0].saved_units] == [True]


def test_support_bundle_hides_the_unit_that_prevents_an_eviction(host):
    host.workloads.effects["pin.batch"] = StopEffect(obstacle=r"its stop would reach secret\x2da@b.mount, which is")
    host.put("urgent", "prod", 4)
    status = host.call("status")
    assert ("secret" in json.dumps(status), "secret" in json.dumps(Redaction(b"key").status(status))) == (True, False)


def test_eviction_is_cancelled_if_an_obstacle_has_appeared_while_the_agent_was_down(host):
    host.workloads.on_terminate = lambda: host.workloads.effects.update({"pin.batch": StopEffect(obstacle="new")})
    host.workloads.dies = "before"
    host.put("urgent", "prod", 4)
    host.call("look")
    assert (host.sizes(), host.workloads.running, is_held(host)) == ({"pin.batch": 5}, {"pin.batch"}, False)
    assert host.state.pods["pin.batch"].phase != "terminating"


def test_page_names_the_units_and_the_support_bundle_does_not(host):
    host.workloads.effects["pin.batch"] = StopEffect(("secret.socket",))
    evict(host)
    page = render_page(host.service.get_shard_view(), Activity(evictions=host.reclaim.evictions))
    assert ("it also stops secret.socket" in page, "started when it returns: batch.service" in page) == (True, True)
    redacted = json.dumps(Redaction(b"key").status(host.call("status")))
    assert ("secret" in redacted, "batch" in redacted) == (False, False)
