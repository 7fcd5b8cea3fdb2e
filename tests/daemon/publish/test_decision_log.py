"""Tests of the decision log across restarts and failed writes."""

import resource
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from pinfold.daemon.publish.decision_log import CURRENT, PREVIOUS, DecisionLog
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import PREFER_ISOLATED
from pinfold.model.state import State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.host_units.avoidance import with_confined_cpus
from pinfold.policies.host_units.conflicts import AFFINITY, Confinement
from pinfold.policies.managers import start
from pinfold.reconcile.adoption import EffectiveCpuset, Running
from pinfold.reconcile.observation import Observation, Plan
from tests.harness.state_managers import reconcile, started
from tests.harness.states import EPOCH
from tests.occupancy.cluster.agents import small
from tests.policies.nodes import pod
from tests.tools.replay.recordings import (
    FIXTURES,
    NODE,
    ROOM,
    decide_round,
    differences,
    list_events,
    read_records,
    redacted,
    to_records,
)


def decide(directory, name, max_bytes=1 << 20):
    """Simulate one agent run that admits one pod and logs the decision."""
    with started(directory / "state") as state_manager:
        kept = [record.pod for record in state_manager.state.pods.values()]
        reconcile(state_manager, *kept, pod(name, cpu="1"))
        log = DecisionLog(directory, max_bytes)
        log.record(state_manager.drain_rounds())
        assert not log.problem


def kinds(path):
    records = read_records(path)
    assert differences(records) == []
    return [record["kind"] for record in records]


def test_restart_appends_to_the_same_file(tmp_path):
    for name in "abcd":
        decide(tmp_path, name)
    assert kinds(tmp_path / CURRENT) == ["topology", "reconciliation"] * 4
    assert not (tmp_path / PREVIOUS).exists()


@pytest.mark.parametrize("torn", [b'{"kind":"reconciliation","id"', b"no line end at all"])
def test_partial_last_line_is_truncated(tmp_path, torn):
    decide(tmp_path, "a")
    with (tmp_path / CURRENT).open("ab") as stream:
        stream.write(torn)
    decide(tmp_path, "b")
    assert kinds(tmp_path / CURRENT) == ["topology", "reconciliation"] * 2


@pytest.mark.parametrize("clear", [Path.unlink, partial(Path.write_bytes, data=b"")], ids=["removed", "emptied"])
def test_log_that_was_cleared_while_the_agent_runs_replays(tmp_path, clear):
    log = DecisionLog(tmp_path, 1 << 20)
    with started(tmp_path / "state") as state_manager:
        reconcile(state_manager, pod("a", cpu="1"))
        log.record(state_manager.drain_rounds())
        clear(tmp_path / CURRENT)
        reconcile(state_manager, pod("a", cpu="1"), pod("b", cpu="1"))
        log.record(state_manager.drain_rounds())
    assert kinds(tmp_path / CURRENT) == ["topology", "reconciliation"]


def test_full_file_is_rotated(tmp_path):
    decide(tmp_path, "a")
    decide(tmp_path, "b", max_bytes=10)
    assert (kinds(tmp_path / PREVIOUS), kinds(tmp_path / CURRENT)) == (["topology", "reconciliation"],) * 2


def log_and_replay(directory, *listings, restart_at=None, node=NODE):
    """Reconcile each list of pods, check that the records replay identically, and return them."""
    log, plan = DecisionLog(directory, 1 << 20), Plan(State(EPOCH, grants=fresh(node)))
    for number, wanted in enumerate(listings):
        log = DecisionLog(directory, 1 << 20) if number == restart_at else log
        made = decide_round(node, ROOM, plan, Observation(wanted))
        log.record([made] if made.has_decided else [])
        plan = made.plan
    records = read_records(directory / CURRENT)
    assert differences(records) == []
    return records


A, B, C = (DesiredPod(pod(name, cpu="1"), "kubelet") for name in "abc")


@pytest.mark.parametrize(("cpus", "is_admitted"), [("1", True), ("4", False)])
def test_replay_leaves_the_room_of_a_waiting_resize(tmp_path, cpus, is_admitted):
    node = small(memory_policy="None")
    grown, other = (DesiredPod(pod(name, cpu=cpu), "kubelet") for name, cpu in (("a", "3"), ("d", cpus)))
    listings = [A, B], [grown, B], [grown, B, other], [grown, B, other, C]
    last = log_and_replay(tmp_path, *listings, node=node)[-1]
    assert list_events([last]) == ["admitted" if is_admitted else "unplaced"]


def test_finished_pod_is_logged_only_while_the_state_has_it(tmp_path):
    jobs = [DesiredPod(pod(f"job-{number}", cpu="1"), "kubelet", terminal=True) for number in range(20)]
    finished = replace(A, terminal=True)
    records = log_and_replay(tmp_path, [*jobs, A], [*jobs, finished], [*jobs, finished, B])
    assert list_events(records) == ["admitted", "released", "admitted"]
    assert [len(record["input"]["wanted"]) for record in records[1:]] == [1, 1, 1]


def test_finished_pod_is_logged_if_it_has_an_allocation_without_a_record():
    admitted = decide_round(NODE, ROOM, Plan(State(EPOCH, grants=fresh(NODE))), Observation([A])).plan.state
    seen = Observation([replace(A, terminal=True), B], cgroups_seen=True)
    records = to_records([decide_round(NODE, ROOM, Plan(replace(admitted, pods={})), seen)])
    assert len(records[-1]["input"]["wanted"]) == 2
    assert differences(records) == []


def test_replay_preserves_isolated_cpu_annotations(tmp_path):
    node = start(NODE.machine, replace(NODE.config, isolated_cpus=CPUSet.parse("4-7")))
    asking = DesiredPod(replace(pod("asking", cpu="2"), annotations={PREFER_ISOLATED: "true"}), "kubelet")
    records = log_and_replay(tmp_path, [A], [A, asking], restart_at=1, node=node)
    assert records[-1]["want"]["changes"]["cpus"] == {"asking": {"app": "5-6"}}


def test_change_without_a_decision_is_part_of_the_next_records_input(tmp_path):
    running = replace(A, running="app")
    _, first, second = log_and_replay(tmp_path, [A, C], [running, C], [running, C, B])
    assert second["input"]["follows"] == first["id"]
    assert [(uid, each["phase"]) for uid, each in second["input"]["changes"]["pods"].items()] == [("a", "running")]


def test_allocation_that_catches_up_with_a_kubelets_resize_is_logged(tmp_path):
    large, grown, shrunk = (DesiredPod(pod(name, cpu=cpu), "kubelet") for name, cpu in ("b6", "a3", "b4"))
    records = log_and_replay(tmp_path, [A, large], [grown, large], [grown, shrunk])
    assert len(CPUSet.parse(records[-1]["want"]["changes"]["cpus"]["a"]["app"])) == 3


def test_new_records_follow_those_of_an_earlier_release_in_one_file(tmp_path):
    (tmp_path / CURRENT).write_bytes((FIXTURES / "decision-log-0.10.0.jsonl").read_bytes())
    decide(tmp_path, "a")
    assert kinds(tmp_path / CURRENT) == ["topology", *["admission"] * 6, "topology", "reconciliation"]
    assert differences(redacted(read_records(tmp_path / CURRENT))) == []


def test_adoption_is_logged_beside_the_decisions_of_its_iteration(tmp_path):
    with started(tmp_path / "state") as state_manager:
        running = Running({"a": {"app": EffectiveCpuset(CPUSet.parse("3"), 1)}})
        reconcile(state_manager, pod("a", cpu="1"), pod("b", cpu="1"), running=running)
        DecisionLog(tmp_path, 1 << 20).record(state_manager.drain_rounds())
    _, record = records = read_records(tmp_path / CURRENT)
    assert [each["event"] for each in record["input"]["adoptions"]] == ["adopted"]
    assert (list_events(records), differences(records)) == (["admitted"], [])


def test_a_partial_write_is_reported_and_does_not_damage_the_next_record(tmp_path):
    with started(tmp_path / "state") as state_manager:
        reconcile(state_manager, pod("a", cpu="1"))
        rounds = state_manager.drain_rounds()
    log = DecisionLog(tmp_path, 1 << 20)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100, hard))
    try:
        log.record(rounds)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert "File too large" in log.problem
    log.record(rounds)
    assert kinds(tmp_path / CURRENT) == ["topology", "reconciliation"]


def test_decision_that_avoided_a_host_unit_is_replayed(tmp_path):
    wanted = [DesiredPod(pod("a", cpu="1"))]
    plan = decide_round(NODE, ROOM, Plan(State(EPOCH, grants=fresh(NODE))), Observation(wanted)).plan
    usual = plan.state.grants.cpu.held
    node = with_confined_cpus(NODE, [Confinement("system.slice/aff.service", AFFINITY, usual)])
    assert log_and_replay(tmp_path, wanted, node=node)[-1]["want"]["changes"]["cpus"]["a"]["app"] != str(usual)
