"""Reclaim on a host: who is evicted, what happens until the victims have stopped, and what survives a crash."""

import json
from dataclasses import replace

import pytest

from pinfold.commands.cli import main
from pinfold.commands.status import _format_status_lines
from pinfold.daemon.publish.decision_log import DecisionLog
from pinfold.model.state import PodPhase, ResizeState
from pinfold.parts.queues.accounting.activity import Activity
from pinfold.parts.queues.display.page import render_page
from pinfold.parts.queues.display.text import accountant_lines
from pinfold.parts.queues.values import ZERO
from pinfold.parts.teams.evictions_file import EvictionsFile
from pinfold.parts.teams.rules.reclaim import decide_evictions
from pinfold.parts.teams.rules.trial import QueueInputs, Trial
from pinfold.reconcile.observation import Observation
from pinfold.tools.support_bundle.redaction import Redaction
from tests.parts.teams.queued_host import LABEL, QueuedHost, queue

MARKED = "preemptible"
TEAMS = queue("prod", 4, priority=200), queue("research", 3)
FAIR_SHARE, QUOTA, PRIORITY = "MaintainFairShare", "GuaranteeDeservedQuota", "InQuotaQueuePriority"


@pytest.fixture
def start(tmp_path):
    hosts = []

    def start_host(*queues, policy="none", **settings) -> QueuedHost:
        hosts.append(host := QueuedHost(tmp_path, *(queues or TEAMS), **settings))
        host.configure(topologyManagerPolicy=policy)
        host.start()
        return host

    yield start_host
    hosts[0].kill()


@pytest.fixture
def evicting(start) -> QueuedHost:
    """`batch`, with 5 of the 7 CPUs, has just been told to stop for `urgent`, which needs 4."""
    host = start()
    host.put("batch", "research", 5, MARKED, runs=True, terminationGracePeriodSeconds=60)
    host.put("urgent", "prod", 4)
    return host


def test_victim_keeps_its_cpus_until_it_stops_then_waits_and_returns(evicting):
    host = evicting
    assert (host.workloads.actions, host.sizes()) == ([("terminate", "batch")], {"batch": 5})
    assert host.state.pods["batch"].phase is PodPhase.TERMINATING
    host.workloads.running.clear()
    host.run()
    assert (host.sizes(), list(host.reasons())) == ({"urgent": 4}, ["batch"])
    assert [each.name for each in host.reports[-1].pending.values()] == ["batch"]
    host.delete("urgent")
    assert (host.sizes(), host.evicted()) == ({"batch": 5}, [("batch", "urgent", FAIR_SHARE)])
    host.wait(3600)
    host.put("other", "", "100m")
    assert host.evicted() == []


def test_victim_is_killed_after_its_grace_period_which_a_restart_does_not_extend(evicting):
    host = evicting
    host.wait(40)
    host.restart()
    host.wait(18)
    assert host.workloads.actions == [("terminate", "batch")]
    host.wait(2)
    assert (host.workloads.actions[1:], host.sizes()) == ([("kill", "batch")], {"urgent": 4})


def test_eviction_is_shown_with_its_rule(evicting):
    host, rule = evicting, "maintain fair share"
    (shown,) = host.call("status")["evictions"]
    assert (shown["pod"], shown["reclaimer"], shown["rule"]) == ("default/batch", "default/urgent", FAIR_SHARE)
    assert all(rule in host.call("explain", pod=name)["pods"][0]["text"] for name in ("batch", "urgent"))
    assert rule in render_page(host.service.get_shard_view(), Activity(evictions=host.reclaim.evictions))


@pytest.mark.long(light=True)
def test_text_of_status_counts_cpus_and_json_keeps_the_schedulers_word(evicting):
    evicting.put("large", "research", 4)
    status = evicting.call("status")
    text = "\n".join(_format_status_lines(status, "text", include_node_summary=True))
    assert ("exceeds quota 3 CPUs" in text, " cores" in text) == (True, False)
    assert "exceeds quota 3 cores" in json.dumps(status)


@pytest.mark.parametrize("accepts_remote_reports", [False, True])
def test_new_host_calls_its_queues_incomplete_only_if_other_nodes_can_report(tmp_path, accepts_remote_reports):
    host = QueuedHost(tmp_path, *TEAMS)
    host.options = replace(host.options, untrusted_reports=accepts_remote_reports)
    host.start()
    view = host.service.get_shard_view()
    host.kill()
    assert any(line.startswith("incomplete") for line in accountant_lines(view)) == accepts_remote_reports
    assert ("waiting for nodes" in render_page(view, Activity())) == accepts_remote_reports


@pytest.mark.long(light=True)
def test_reclaimed_room_is_kept_but_the_rest_is_not(evicting):
    host = evicting
    host.put("small", "", 1)
    host.set_queues(queue("prod", 4, 4, priority=200), TEAMS[1])
    host.put("thief", "prod", 1)  # the node has a CPU, but `urgent` needs the whole limit
    assert (host.sizes(), host.reasons()["thief"]) == ({"batch": 5, "small": 1}, "RoomReserved")
    host.put("small", "", 4)  # as a deferred resize, it would come before `urgent`
    assert host.state.pods["small"].resize.state is ResizeState.PENDING
    host.wait(60)
    assert (host.sizes(), host.state.pods["small"].resize.state) == ({"small": 1, "urgent": 4}, ResizeState.DEFERRED)


def test_pin_with_new_preferences_does_not_grow_into_the_room_of_the_reclaimer(start):
    host = start()
    host.put("pin.db", "", 1)
    host.put("batch", "research", 4, MARKED, runs=True)
    host.set_queues(queue("prod", 5, priority=200), queue("research", 1))
    host.put("urgent", "prod", 5)
    host.put("pin.db", "", 3, metadata={"annotations": {"pinfold.dev/cpu-preferences": "numa-node=0"}})
    assert (host.sizes(), host.reasons()["pin.db"]) == ({"pin.db": 1, "batch": 4}, "RoomReserved")


@pytest.mark.long(light=True)
@pytest.mark.parametrize("cpu", [2, 1], ids=["with a resize", "alone"])
def test_edit_of_the_queue_does_not_use_up_the_limit_of_the_reclaimer(start, cpu):
    host = start(queue("prod", 4, 4, priority=200), TEAMS[1])
    host.put("mover", "", 1)
    host.put("batch", "research", 5, MARKED, runs=True)
    host.put("urgent", "prod", 4)
    before = host.state.pods["mover"]
    host.put("mover", "prod", cpu)  # the new queue alone would already keep `urgent` from fitting
    assert (host.state.pods["mover"], host.reasons().get("mover")) == (before, "RoomReserved")
    host.wait(60)
    assert host.sizes() == {"mover": 1, "urgent": 4}


def test_new_pod_waits_if_the_reclaimer_needs_the_free_cpus(start):
    host = start()
    host.put("fixed", "research", 3)
    host.put("batch", "research", 2, MARKED, runs=True)
    host.put("urgent", "prod", 4)
    host.put("thief", "", 1)
    assert host.reasons()["thief"] == "RoomReserved"
    host.delete("urgent")
    assert "thief" in host.sizes()


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("kind", "in_queue", "settings"),
    [
        pytest.param("", "research", {}, id="not marked"),
        pytest.param("non-preemptible", "research", {}, id="non-preemptible"),
        pytest.param(MARKED, "", {}, id="in no queue"),
        pytest.param(MARKED, "prod", {}, id="in the same queue"),
        pytest.param(MARKED, "research", {"reclaim": False}, id="reclaim is off"),
        pytest.param(MARKED, "research", {"queue_priority_in_quota_reclaim": False}, id="within its quota"),
    ],
)
def test_pod_is_not_evicted(start, kind, in_queue, settings):
    host = start(
        queue("prod", 12, priority=200), queue("research", 7), **{"queue_priority_in_quota_reclaim": True} | settings
    )
    host.put("batch", in_queue, 5, kind, runs=True, priority=1, priorityClassName="low")
    host.put("urgent", "prod", 4)
    assert (host.evicted(), host.workloads.actions, host.sizes()) == ([], [], {"batch": 5})


@pytest.mark.parametrize(("department_priority", "expected"), [(200, [("batch", "urgent", PRIORITY)]), (100, [])])
def test_priority_is_compared_below_the_lowest_common_ancestor(start, department_priority, expected):
    teams = (
        queue("prod", 7, parent="ops", priority=1 if expected else 900),
        queue("research", 7, parent="lab", priority=500),
    )
    host = start(
        queue("ops", 7, priority=department_priority), queue("lab", 7), *teams, queue_priority_in_quota_reclaim=True
    )
    host.put("batch", "research", 5, MARKED)
    host.put("urgent", "prod", 4)
    assert host.evicted() == expected


def test_victim_is_on_the_numa_node_that_the_reclaimer_needs(start):
    host = start(policy="single-numa-node")
    host.put("old", "research", 4, MARKED)
    host.put("new", "research", 3, MARKED)
    host.put("urgent", "prod", 4)
    assert (host.sizes(), host.granted()["urgent"]) == ({"new": 3, "urgent": 4}, "4-7")


def test_nothing_is_evicted_if_the_freed_cpus_would_be_on_two_numa_nodes(start):
    host = start(queue("prod", 4), queue("research", 1), policy="single-numa-node")
    host.put("left", "research", 3, MARKED)
    host.put("right", "research", 3, MARKED)
    host.put("fixed", "research", 1)
    host.put("urgent", "prod", 4)
    assert host.evicted() == []


def test_only_the_needed_pods_are_evicted(start):
    host = start()
    for name, cpus in (("large", 4), ("a", 1), ("b", 1), ("c", 1)):
        host.put(name, "research", cpus, MARKED)
    host.put("urgent", "prod", 4)
    assert host.evicted() == [("large", "urgent", FAIR_SHARE)]


def test_newest_pods_of_the_lowest_priority_go_first(start):
    host = start()
    for name, priority in (("old", 1), ("new", 1), ("important", 2)):
        host.put(name, "research", 2, MARKED, priority=priority)
    host.put("urgent", "prod", 2)
    assert host.evicted() == [("new", "urgent", FAIR_SHARE)]


def test_limit_of_the_common_parent_is_reclaimed_too(start):
    host = start(queue("top", 4, 4), queue("prod", 2, parent="top"), queue("research", 2, parent="top"))
    host.put("old", "research", 2, MARKED)
    host.put("new", "research", 2, MARKED)
    host.put("urgent", "prod", 2)
    assert host.sizes() == {"old": 2, "urgent": 2}


def test_nothing_is_evicted_for_a_pod_that_its_own_limit_rejects(start):
    host = start(queue("prod", 4, 3), TEAMS[1])
    host.put("batch", "research", 5, MARKED)
    host.put("urgent", "prod", 4)
    assert (host.evicted(), host.reasons()) == ([], {"urgent": "OverQueue"})


def test_nothing_is_evicted_for_a_pod_that_fits_once_a_decrease_is_applied(start):
    host = start(queue("prod", 4, 3), queue("research", 1))
    host.put("batch", "research", 3, MARKED)
    host.put("pin.db", "prod", 3)
    host.put("urgent", "prod", 1)
    host.put("pin.db", "prod", 2)  # its queue counts 3 CPUs until the cgroup is written
    assert (host.evicted(), host.sizes()) == ([], {"batch": 3, "pin.db": 2, "urgent": 1})


def test_victim_runs_for_its_queues_minimum_runtime(start):
    host = start(TEAMS[0], queue("research", 3, reclaim_min_runtime=600))
    host.put("batch", "research", 5, MARKED)
    host.put("urgent", "prod", 4)
    host.wait(590)
    assert host.sizes() == {"batch": 5}
    host.wait(10)
    assert host.sizes() == {"urgent": 4}


def test_paused_node_evicts_nothing(start):
    host = start()
    host.put("batch", "research", 5, MARKED)
    host.call("pause", on=True)
    host.put("urgent", "prod", 4)
    assert host.evicted() == []
    host.call("pause", on=False)
    host.run()
    assert host.sizes() == {"urgent": 4}


def test_deleting_a_manifest_does_not_protect_its_processes(start):
    host = start()
    host.put("batch", "research", 5, MARKED, runs=True)
    host.delete("batch")
    host.put("urgent", "prod", 4)
    host.wait(30)
    assert host.sizes() == {"urgent": 4}


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("moment", "signals"), [("before", 1), ("after", 2)])
def test_crash_around_the_signal_neither_repeats_nor_loses_the_decision(start, moment, signals):
    host = start()
    host.put("a", "research", 3, MARKED, runs=True)
    host.put("b", "research", 3, MARKED, runs=True)
    host.workloads.dies = moment
    host.put("urgent", "prod", 4)
    assert (host.evicted(), host.workloads.actions) == ([("b", "urgent", FAIR_SHARE)], [("terminate", "b")] * signals)
    host.wait(30)
    assert host.sizes() == {"a": 3, "urgent": 4}


@pytest.mark.parametrize("fault", ["full", "slow", "unflushed"])
def test_no_signal_is_sent_before_the_decision_is_saved(start, fault):
    host = start()
    host.put("batch", "research", 5, MARKED, runs=True)
    host.disk.fault = fault
    host.put("urgent", "prod", 4)
    assert host.workloads.actions == []
    assert "no pod is evicted until the file can be written" in host.views.read()[1].problems[0]
    host.delete("urgent")
    host.heal()
    host.restart()
    assert (host.evicted(), host.workloads.actions, host.views.read()[1].problems) == ([], [], ())


@pytest.mark.long(light=True)
@pytest.mark.parametrize("was_running", [True, False])
def test_service_is_started_again_if_it_was_running_even_after_reclaim_is_turned_off(start, was_running):
    host = start()
    host.put("pin.batch", "research", 5, MARKED, runs=was_running)
    host.put("urgent", "prod", 4)
    host.reclaims = False
    host.restart()
    host.wait(30)
    host.restart()
    assert host.sizes() == {"urgent": 4}
    host.delete("urgent")
    host.restart()
    assert host.workloads.actions.count(("start", "batch.service")) == was_running


def test_waiting_service_that_starts_at_boot_is_stopped_and_later_started(start):
    host = start()
    host.put("pin.batch", "research", 5, MARKED)
    host.put("urgent", "prod", 4)
    host.workloads.running.add("pin.batch")
    host.workloads.actions.clear()
    host.workloads.on_terminate = host.workloads.running.clear
    host.restart()
    host.delete("urgent")
    assert host.workloads.actions == [("terminate", "batch"), ("start", "batch.service")]


def test_released_node_lets_a_waiting_service_run(start):
    host = start()
    host.put("pin.batch", "research", 5, MARKED)
    host.put("urgent", "prod", 4)
    host.call("release", apply=True)
    host.workloads.running.add("pin.batch")
    host.workloads.actions.clear()
    host.restart()
    assert host.workloads.actions == []


def test_kubernetes_pod_is_never_a_victim(start):
    host = start()
    host.put("batch", "research", 5, MARKED)
    host.reclaims = False
    host.restart()
    host.put("urgent", "prod", 4)
    manager, queues, (refused,) = host.manager, host.service.host_queues(LABEL), host.manager.rejected.values()
    found = {}
    for source in ("manifests", "kubelet", "apiserver"):
        state = replace(host.state, pods={"batch": replace(host.state.pods["batch"], source=source)})
        trial = Trial(manager.managers, manager.node_capacity, Observation(), QueueInputs(reclaim=queues))
        found[source] = len(decide_evictions(trial, state, [refused.pod]))
    assert found == {"manifests": 1, "kubelet": 0, "apiserver": 0}


@pytest.mark.long(light=True)
def test_pods_that_may_evict_each_other_stop_until_a_manifest_changes(start):
    """Each department has a fair share of 0, so the rules allow a reclaim in both directions."""
    departments = (replace(queue(name, 0), over_quota_weight=ZERO) for name in "xy")
    host = start(*departments, queue("a", 7, parent="x"), queue("b", 7, parent="y"))
    host.put("first", "a", 7, MARKED)
    host.put("second", "b", 7, MARKED)
    host.restart()
    host.wait(7200)
    assert (host.evicted(), host.sizes()) == ([("first", "second", FAIR_SHARE)], {"second": 7})
    host.put("other", "", 9)
    assert (len(host.evicted()), host.sizes()) == (1, {"first": 7})


def test_support_bundle_has_no_names_of_evicted_workloads(start):
    host = start()
    host.put("pin.secret", "research", 5, MARKED, runs=True)
    host.put("hidden", "prod", 4)
    redacted = json.dumps(Redaction(b"key").status(host.call("status")))
    assert (FAIR_SHARE in redacted, "secret" in redacted, "hidden" in redacted) == (True, False, False)


def test_decision_log_with_queue_rejections_and_evictions_replays(tmp_path, capsys):
    host = QueuedHost(tmp_path, queue("prod", 4, 4), TEAMS[1])
    host.outputs["decision_log"] = DecisionLog(host.directory, 1 << 20)
    host.start()
    host.put("large", "prod", 5)
    host.put("batch", "research", 5, MARKED)
    host.put("urgent", "prod", 4)
    host.delete("urgent")
    host.kill()
    with pytest.raises(SystemExit) as ended:
        main(["replay", "--check", str(host.directory / "decisions.jsonl")])
    assert (len(host.evicted()), ended.value.code) == (1, 0), capsys.readouterr()


@pytest.mark.parametrize("content", ["{", '{"schema": 3, "evictions": []}', '{"schema": 1, "evictions": [{"pod": 1}]}'])
def test_unusable_file_is_kept_and_reported(start, tmp_path, content):
    (tmp_path / "state").mkdir()
    (tmp_path / "state/evictions").write_text(content)
    host = start()
    assert (tmp_path / "state/evictions.damaged").read_text() == content
    assert "evictions cannot be used" in host.views.read()[1].problems[0]


def test_file_has_the_evictions_as_the_agent_has_them(evicting):
    assert EvictionsFile(evicting.directory, evicting.disk).load() == evicting.reclaim.evictions


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("value", [-1, "60", 1.5, True])
def test_invalid_grace_period_is_reported_and_the_default_applies(start, value):
    host = start()
    host.put("batch", "research", 5, MARKED, runs=True, terminationGracePeriodSeconds=value)
    assert "spec.terminationGracePeriodSeconds: must be an integer" in host.views.read()[1].problems[0]
    host.put("urgent", "prod", 4)
    assert host.reclaim.evictions[0].grace_seconds == 30
