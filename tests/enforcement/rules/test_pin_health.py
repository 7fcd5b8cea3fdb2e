"""The OOM kills of pins over time."""

from pinfold.enforcement.rules.pin_health import OOM_PROBLEM_SECONDS, PinHealth, PinReading
from pinfold.model.pod import Container, Pod

POD = Pod("pin.shop", "shop", containers=(Container("main"),))


def test_an_oom_kill_is_a_problem_for_a_while_and_is_counted_once():
    health, now = PinHealth(), 0.0
    for kills, seconds, problems, total in (
        (0, 0, 0, 0),
        (2, 1, 1, 2),
        (2, OOM_PROBLEM_SECONDS - 1, 1, 2),
        (2, 1, 0, 2),
        (3, 1, 1, 3),
        (1, 1, 1, 4),  # a new slice
        (0, 1, 0, 4),
    ):
        now += seconds
        health = health.updated([PinReading(POD, kills)], now)
        assert (len(list(health.problems())), health.total_oom_kills) == (problems, total), (kills, now)
    assert health.updated([], now).total_oom_kills == 4
