"""A pattern for the agent's units stops no workload under a real systemd. The steps are in `patterns.py`."""

import signal

import pytest

from tests.systemd.two_boots import run_two_boots, step

pytestmark = [pytest.mark.real, pytest.mark.exhaustive("nspawn"), pytest.mark.timeout(1500)]


@pytest.fixture(scope="module", params=["pinfold", "pinfold-prod"])
def results(request, tmp_path_factory):
    return run_two_boots("patterns", {"parent": request.param}, tmp_path_factory)


def test_a_hangup_during_a_first_pin_leaves_nothing(results):
    assert step(results, "interrupted") == {"code": -signal.SIGHUP, "pods": [], "slice": "system.slice\n", "files": []}


@pytest.mark.parametrize("name", ["pinned", "upgraded", "rebooted"])
def test_the_pattern_restarts_and_stops_only_the_agent(results, name):
    seen = step(results, name)
    assert len(seen["before"]) == 4, seen  # the service, the container, and the command with its guard
    assert (seen["after"], seen["agent"]) == ([seen["before"]] * 3, [True] * 3)


def test_an_installer_guards_the_pins_of_an_earlier_release(results):
    seen = step(results, "upgraded")
    assert (seen["guard before"], seen["said"]) == ("no\n", "")


def test_a_container_engine_can_stop_its_own_slice_inside_a_pin(results):
    assert step(results, "nested")["codes"] == [0, 0]


def test_the_agent_removes_the_guarded_slices_of_deleted_pods(results):
    seen = step(results, "released")
    assert [unit.partition("-")[2] for unit in seen["units"]] == ["pin.db.slice", ""]
    assert (seen["files"], seen["failed"]) == ([], "")


def test_a_shutdown_runs_the_stop_command_of_a_pinned_service(results):
    assert step(results, "rebooted")["stops"] == 1


def test_uninstall_removes_the_slices_and_their_guards_and_stops_no_service(results):
    seen = step(results, "removed")
    assert seen["said"].endswith("(exit 0)")
    assert (seen["after"], seen["units"], seen["files"]) == (seen["before"], [], [])
