"""Tests of the decision log across restarts and failed writes."""

import json
import resource
from dataclasses import replace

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
from pinfold.reconcile.decide import decide as decide_pods
from pinfold.reconcile.observation import Observation, Plan
from tests.harness.state_managers import reconcile, rules, started
from tests.harness.states import EPOCH
from tests.occupancy.cluster.agents import small
from tests.policies.nodes import pod
from tests.tools.replay.recordings import NODE, ROOM, differences


def decide(directory, name, max_bytes=1 << 20):
    """Simulate one agent run that admits one pod and logs the decision."""
    with started(directory / "state") as state_manager:
        before = state_manager.state
        kept = [record.pod for record in before.pods.values()]
        decisions = reconcile(state_manager, *kept, pod(name, cpu="1"))
        log = DecisionLog(directory, max_bytes)
        log.record(before, state_manager.state, decisions, rules().managers, rules().node)
        assert not log.problem


def kinds(path):
    return [json.loads(line)["kind"] for line in path.read_text().splitlines()]


def test_restart_appends_to_the_same_file(tmp_path):
    for name in "abcd":
        decide(tmp_path, name)
    assert kinds(tmp_path / CURRENT) == ["topology", "admission"] * 4
    assert not (tmp_path / PREVIOUS).exists()


@pytest.mark.parametrize("torn", [b'{"kind":"admission","id"', b"no line end at all"])
def test_partial_last_line_is_truncated(tmp_path, torn):
    decide(tmp_path, "a")
    with (tmp_path / CURRENT).open("ab") as stream:
        stream.write(torn)
    decide(tmp_path, "b")
    assert kinds(tmp_path / CURRENT) == ["topology", "admission"] * 2


def test_full_file_is_rotated(tmp_path):
    decide(tmp_path, "a")
    decide(tmp_path, "b", max_bytes=10)
    assert (kinds(tmp_path / PREVIOUS), kinds(tmp_path / CURRENT)) == (["topology", "admission"],) * 2


def log_and_replay(directory, *listings, restart_at=None, node=NODE):
    """Reconcile each list of pods, check that the records replay identically, and return them."""
    log, plan = DecisionLog(directory, 1 << 20), Plan(State(EPOCH, grants=fresh(node)))
    for number, wanted in enumerate(listings):
        log = DecisionLog(directory, 1 << 20) if number == restart_at else log
        before, plan = plan.state, decide_pods(node, ROOM, plan.state, Observation(wanted), plan.refused)
        if plan.decisions:
            log.record(before, plan.state, plan.decisions, node, ROOM)
    records = [json.loads(line) for line in (directory / CURRENT).read_text().splitlines()]
    assert differences(records) == []
    return records


A, B, C = (DesiredPod(pod(name, cpu="1"), "kubelet") for name in "abc")


@pytest.mark.parametrize(("cpus", "is_admitted"), [("1", True), ("4", False)])
def test_replay_leaves_the_room_of_a_waiting_resize(tmp_path, cpus, is_admitted):
    node = small(memory_policy="None")
    grown, other = (DesiredPod(pod(name, cpu=cpu), "kubelet") for name, cpu in (("a", "3"), ("d", cpus)))
    listings = [A, B], [grown, B], [grown, B, other], [grown, B, other, C]
    last = log_and_replay(tmp_path, *listings, node=node)[-1]
    assert last["input"]["ops"][0]["reserved"] == [{"cpus": "3", "memory": {}, "soft": False}]
    assert last["want"]["ops"][0]["admitted"] is is_admitted


def test_replay_preserves_isolated_cpu_annotations(tmp_path):
    node = start(NODE.machine, replace(NODE.config, isolated_cpus=CPUSet.parse("4-7")))
    asking = DesiredPod(replace(pod("asking", cpu="2"), annotations={PREFER_ISOLATED: "true"}), "kubelet")
    records = log_and_replay(tmp_path, [A], [A, asking], restart_at=1, node=node)
    assert records[-1]["want"]["ops"][0]["pod"]["containers"][0]["assigned_cpus"] == "5-6"


def test_pod_phase_change_is_logged_without_a_state_snapshot(tmp_path):
    running = replace(A, running="app")
    _, first, second = log_and_replay(tmp_path, [A], [running], [running, B])
    assert second["input"]["follows"] == first["id"]


@pytest.mark.parametrize("admitted_meanwhile", [[], [C]])
def test_state_change_without_a_decision_forces_a_new_snapshot(tmp_path, admitted_meanwhile):
    unplaced, resized = (DesiredPod(pod("large", cpu=cpu), "kubelet") for cpu in ("20", "30"))
    records = log_and_replay(tmp_path, [unplaced], [resized, *admitted_meanwhile], [resized, *admitted_meanwhile, B])
    assert "before" in records[-1]["input"]


def test_topology_is_logged_even_if_first_decision_is_not_logged(tmp_path):
    ending = replace(A, pod=replace(A.pod, deletion_timestamp="2026-01-01T00:00:00Z"))
    records = log_and_replay(tmp_path, [A], [ending], [], restart_at=1)
    assert [each["kind"] for each in records] == ["topology", "admission"] * 2


def test_a_partial_write_is_reported_and_does_not_damage_the_next_record(tmp_path):
    with started(tmp_path / "state") as state_manager:
        before = state_manager.state
        decisions = reconcile(state_manager, pod("a", cpu="1"))
        turn = (before, state_manager.state, decisions, rules().managers, rules().node)
    log = DecisionLog(tmp_path, 1 << 20)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100, hard))
    try:
        log.record(*turn)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert "File too large" in log.problem
    log.record(*turn)
    assert kinds(tmp_path / CURRENT) == ["topology", "admission"]


def test_decision_that_avoided_a_host_unit_is_replayed(tmp_path):
    wanted = [DesiredPod(pod("a", cpu="1"))]
    usual = decide_pods(NODE, ROOM, State(EPOCH, grants=fresh(NODE)), Observation(wanted), {}).state.grants.cpu.held
    node = with_confined_cpus(NODE, [Confinement("system.slice/aff.service", AFFINITY, usual)])
    log_and_replay(tmp_path, wanted, node=node)
    assert f'"assigned_cpus":"{usual}"' not in (text := (tmp_path / CURRENT).read_text())
    assert '"assigned_cpus":"' in text
