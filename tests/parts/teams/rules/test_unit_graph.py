"""The rules for units that tests/systemd/test_evictions.py does not reach."""

from dataclasses import replace

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.model.eviction import Eviction, SavedUnit
from pinfold.parts.teams.evictions_file import EvictionsFile
from pinfold.parts.teams.rules.unit_graph import Unit, UnitGraph, Workload, hand_over, plan_start, plan_stop

DB = "db.service"
NEEDS_DB = {"needs": frozenset({DB})}
EVICTION = Eviction(
    **dict.fromkeys(("pod", "queue", "uid", "reclaimer", "reclaimer_queue", "rule", "message", "inputs"), ""),
    admitted_seconds=0,
    decided_seconds=0,
)


def running(name, **fields):
    return Unit(name=name, is_running=True, **fields)


def build_graph(*units):
    by_name = {unit.name: unit for unit in units}
    graph = UnitGraph(lambda name: by_name.get(name) or Unit(name=name))
    graph.read_requirements(by_name)
    return graph


def stop(*units, pins=None, has_processes=True):
    workload = Workload("default/db", DB, has_processes=has_processes)
    return plan_stop(build_graph(running(DB), *units), workload, pins or {}, ["agent.service"])


@pytest.mark.parametrize(
    ("unit", "obstacle"),
    [
        (running(DB, refuses_stop=True), "db.service sets RefuseManualStop=yes"),
        (running("api.service", refuses_stop=True, **NEEDS_DB), ""),
        (running("run-1.service", is_transient=True, **NEEDS_DB), "which is transient"),
        (running("api.service", is_loaded=False, **NEEDS_DB), "which is masked or removed"),
        (running("api.service", action="SuccessAction=reboot", **NEEDS_DB), "sets SuccessAction=reboot"),
        (running("agent.service", **NEEDS_DB), "which runs pinfold"),
        (running("site.target", aliases=frozenset({"default.target"}), **NEEDS_DB), "which the whole system needs"),
    ],
)
def test_stop_that_could_not_be_undone_is_an_obstacle(unit, obstacle):
    found = stop(unit).effect.obstacle
    assert (obstacle in found, bool(found)) == (True, bool(obstacle))


@pytest.mark.parametrize(
    ("unit", "pin", "is_reached"),
    [
        (Unit(name="shop.service", **NEEDS_DB), "shop.service", True),
        (Unit(name="shop.service", follows=frozenset({DB})), "shop.service", False),
        (running("shop@1.service", follows=frozenset({DB})), "shop@.service", True),
        (running("pod.service", needs=frozenset({DB, "pin.slice"})), "pin.slice", True),
        (running("shop.socket", follows=frozenset({DB}), triggers=frozenset({"shop.service"})), "shop.service", True),
    ],
)
def test_pin_is_reached_if_it_would_stop_or_could_not_start(unit, pin, is_reached):
    assert stop(unit, pins={pin: "default/shop", DB: "default/db"}).effect.pins == set(["default/shop"] * is_reached)


def test_running_dependents_and_triggers_are_saved_with_the_service():
    plan = stop(
        running(DB, triggered_by=frozenset({"db.socket"})),
        running("db.socket", is_enabled=True),
        running("api.service", **NEEDS_DB),
        running("web.service", follows=frozenset({"api.service"})),
        Unit(name="idle.service", **NEEDS_DB),
    )
    others = SavedUnit("api.service"), SavedUnit("db.socket", was_enabled=True), SavedUnit("web.service")
    assert (plan.stopped, plan.requests) == ((SavedUnit(DB), *others), ("db.socket", DB))


def test_finished_job_and_elapsed_timer_are_not_stopped_because_their_start_would_repeat_them():
    job = running(DB, has_finished=True, triggered_by=frozenset({"db.timer"}))
    timer = running("db.timer", has_finished=True)
    assert stop(job, timer, has_processes=False).requests == ()
    assert stop(job, timer).requests == (DB,)


def test_socket_that_has_reached_its_limit_is_remembered():
    plan = stop(Unit(name=DB, triggered_by=frozenset({"db.socket"})), Unit(name="db.socket", has_hit_limit=True))
    assert plan.limited == (SavedUnit("db.socket"),)


def test_trigger_and_dependent_of_a_masked_unit_are_not_started():
    socket, api = Unit(name="db.socket", triggers=frozenset({DB})), Unit(name="api.service", **NEEDS_DB)
    graph = build_graph(Unit(name=DB, is_loaded=False), socket, api)
    names = (DB, "db.socket", "api.service")
    plan = plan_start(graph, [replace(EVICTION, units=tuple(map(SavedUnit, (*names, "other.service"))))], {})
    assert (plan.starts, plan.cancelled) == (("other.service",), names)


def test_start_does_not_pull_in_a_wanted_unit_that_was_inactive_or_has_been_disabled():
    graph = build_graph(Unit(name=DB, wants=frozenset({"debug.service", "old.service", "log.service"})))
    eviction = replace(EVICTION, units=(SavedUnit(DB), SavedUnit("old.service", True)), idle_units=("debug.service",))
    plan = plan_start(graph, [eviction], {})
    assert (plan.starts, plan.suppressed) == ((DB,), ("debug.service", "old.service"))


@pytest.mark.parametrize(
    ("rival", "is_cancelled"),
    [
        (running("new.service"), True),
        (Unit(name="new.service"), False),
        (running("shutdown.target"), False),
        (running("fallback.service"), False),
    ],
)
def test_return_does_not_stop_a_conflicting_unit_unless_the_eviction_has_started_that(rival, is_cancelled):
    db = Unit(name=DB, conflicts=frozenset({rival.name}), successors=frozenset({"fallback.service"}))
    graph = build_graph(db, rival, Unit(name="api.service", **NEEDS_DB))
    names = (DB, "api.service")
    plan = plan_start(graph, [replace(EVICTION, units=tuple(map(SavedUnit, names)))], {})
    assert (plan.cancelled, plan.starts) == (((names, ())) if is_cancelled else ((), names))


@pytest.mark.parametrize(
    ("before", "after", "is_started"),
    [
        ({"is_running": True}, {"has_failed": True}, True),
        ({"is_running": True, "is_enabled": True}, {"has_failed": True, "is_enabled": True}, True),
        ({"is_running": True, "is_enabled": True}, {"has_failed": True}, False),
        ({"is_running": True}, {"has_failed": True, "is_loaded": False}, False),
        ({"is_running": True}, {}, False),
        ({"has_failed": True}, {"has_failed": True}, False),
    ],
    ids=["failed", "enabled", "disabled", "masked", "stopped", "failed before"],
)
def test_client_is_started_only_if_it_has_failed_during_the_eviction(before, after, is_started, tmp_path):
    client = Unit(name="client.service", wants=frozenset({DB}))
    plan = stop(running(DB, wanted_by=frozenset({client.name})), replace(client, **before))
    file = EvictionsFile(tmp_path, FileOps())
    file.save([replace(EVICTION, units=plan.stopped, clients=plan.clients)])
    starts = plan_start(build_graph(replace(client, **after)), file.load(), {}).starts
    assert starts == (DB, *[client.name] * is_started)


def test_client_of_two_victims_is_started_at_each_return():
    client = Unit(name="client.service", wants=frozenset({DB, "cache.service"}), has_failed=True)
    first = replace(EVICTION, units=(SavedUnit(DB),), clients=(SavedUnit(client.name),))
    second = replace(EVICTION, uid="cache", units=(SavedUnit("cache.service"),))
    plan = plan_start(build_graph(client), [first], {"cache": "cache.service"})
    assert (plan.starts, plan.suppressed) == ((DB, client.name), ("cache.service",))
    assert [eviction.clients for eviction in hand_over([first, second], [first], plan)] == [(), first.clients]
