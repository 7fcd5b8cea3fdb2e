"""The host's twin test for evictions: afterwards, every unit of a real systemd is in the state that it had before.

The steps are in `evictions/twin.py`. The cpuset controller is simulated; `tests/node_vm/inside_teams.py` checks the CPUs.
"""

import json
import os

import pytest

from tests.systemd.two_boots import run_two_boots, step

pytestmark = [pytest.mark.real, pytest.mark.exhaustive("nspawn"), pytest.mark.timeout(1500)]

SEEDS = json.loads(os.environ.get("PINFOLD_UNIT_SEEDS", "[14, 18]"))
VICTIMS = ("cache.service", "web.service", "nightly.service", "crawler.service")
OF_CACHE = "api.service, both.service, exporter.service, portal.socket, srv.mount, stack.target, worker@1.service"


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return run_two_boots("evictions.twin", {"seeds": json.dumps(SEEDS)}, tmp_path_factory)


def select_active(seen):
    return {name for name, state in seen["states"].items() if state == "active"}


def count_runs_of_victims(seen):
    return [seen["runs"][name] for name in VICTIMS]


def test_eviction_stops_the_dependents_and_the_triggers_and_leaves_no_failure(results):
    before, seen = step(results, "before"), step(results, "evicted")
    inactive = {f"{name}.service" for name in ("migrate", "report", "unused", "portal", "nightly")}
    assert before["states"].keys() - select_active(before) == inactive
    assert select_active(seen) == {"app.service"}  # the stop does not pass through the finished job that it requires
    assert ("failed" in seen["states"].values(), seen["problems"], seen["received"]) == (False, [], 0)


def test_pin_explain_and_status_name_the_units(results):
    before, seen = step(results, "before"), step(results, "evicted")
    assert f"An eviction also stops {OF_CACHE}, until" in before["pin"]
    assert f"an eviction also stops {OF_CACHE}, until" in before["explain"]
    for text in (seen["pin"], seen["status"]):
        assert f"it also stops {OF_CACHE}" in text
        assert "it also stops nightly.path, nightly.timer" in text
    assert "started when it returns: cache.service, api.service" in seen["status"]
    assert "started when it returns: echo.socket to cancel" in seen["status"]  # not the connection's instance
    assert "to cancel that, run `systemctl disable cache.service`" in seen["status"]


def test_evicted_service_does_not_run_whoever_starts_it_even_without_the_agent(results):
    seen = step(results, "started_by_others")
    assert (seen["runs"], seen["codes"]) == (step(results, "evicted")["runs"], [1] * 8 + [0])
    assert "AssertPathExists=!/var/lib/pinfold/evicted/pin.cache was not met" in seen["shown"]
    assert seen["states"] == step(results, "evicted")["states"]


def test_evicted_service_does_not_run_at_boot(results):
    seen = step(results, "rebooted")
    assert count_runs_of_victims(seen) == count_runs_of_victims(step(results, "before_reboot"))
    assert (select_active(seen), seen["problems"]) == (set(), [])


@pytest.mark.parametrize("name", ["returned", "released", "returned_after_reboot", "released_offline", "removed"])
def test_every_unit_is_in_its_earlier_state(results, name):
    seen = step(results, name)
    assert (seen["states"], seen.get("problems", [])) == (step(results, "before")["states"], [])


def test_finished_jobs_are_not_run_again(results):
    runs = step(results, "returned_after_reboot")["runs"]
    assert [runs[f"{name}.service"] for name in ("nightly", "report", "unused", "portal")] == [1, 1, 0, 0]


def test_disabled_or_masked_unit_stays_stopped_with_its_dependents(results):
    seen = step(results, "cancelled")
    stopped = select_active(step(results, "before")) - select_active(seen)
    assert (stopped, seen["problems"]) == ({"crawler.service", "both.service", "worker@1.service"}, [])
    assert "conflicts with a running one: crawler.service, both.service" in seen["status"]


def test_release_says_what_it_starts_and_the_eviction_applies_again_afterwards(results):
    seen = step(results, "released")
    assert "start cache.service, which an eviction has stopped" in seen["said"]
    assert seen["resumed"]["states"] == step(results, "evicted")["states"]
    assert seen["returned"]["states"] == step(results, "before")["states"]


def test_release_without_the_agent_says_what_it_starts(results):
    seen = step(results, "released_offline")
    assert "start cache.service, which an eviction has stopped" in seen["said"]
    assert (seen["resumed"]["states"], seen["resumed"]["problems"]) == (seen["states"], [])


def test_pin_warns_if_the_stop_would_reach_the_system_the_agent_or_a_pin_that_is_not_preemptible(results):
    seen = step(results, "obstacles")
    assert ".target, which the whole system needs" in seen["system"]
    assert "cannot be evicted: its stop would reach pinfold.service, which runs pinfold" in seen["agent"]
    assert "its stop would reach billing.service, which is not preemptible" in step(results, "protected_pin")["pin"]


def test_pin_that_is_not_preemptible_is_never_stopped(results):
    seen = step(results, "protected_pin")
    assert (seen["billing"], seen["states"]) == ("active", step(results, "before")["states"])


def test_unpin_starts_what_does_not_wait_for_another_victim_with_or_without_the_agent(results):
    seen = step(results, "unpinned")
    assert "Started the units that the eviction had stopped: cache.service, api.service" in seen["said"]
    assert "Not started yet: both.service" in seen["said"]
    assert [seen["partly"][name] for name in ("api.service", "both.service")] == ["active", "inactive"]
    assert "Started the units that the eviction had stopped: crawler.service, both.service" in seen["offline"]
    waiting = {"web.service", "web.socket", "echo.socket", "nightly.timer", "nightly.path"}
    assert select_active(step(results, "before")) - select_active(seen) == waiting


def test_nothing_keeps_the_other_services_from_starting_after_an_unpin_without_the_agent(results):
    assert step(results, "restarted") == {"start": 0, "problems": []}


def test_removal_and_its_preview_name_the_units(results):
    seen = step(results, "removed")
    for text in (seen["plan"], seen["said"]):
        named = text.partition("start the units that an eviction has stopped: ")[2]
        assert all(name in named for name in ("cache.service", "api.service", "echo.socket")), text
    assert (seen["planned"], seen["left"]) == (seen["evicted"], [])


def test_random_graphs_of_units_return_to_their_states(results):
    graphs = step(results, "random_graphs")
    assert {seed: graph for seed, graph in graphs.items() if graph["faults"]} == {}
    assert sum(graph["stopped"] for graph in graphs.values()) > 2 * len(graphs)


def test_search_skips_a_victim_whose_stop_would_reach_a_protected_pin_and_explain_says_so(results):
    seen = step(results, "protected_pin")
    assert seen["problems"] == []
    assert "its stop would reach default/billing, which is not preemptible" in seen["explain"]
