"""Tests of the isolation gap of a change, and of drift detection."""

import pytest

from pinfold.enforcement.rules.drift import Drift, drift, isolation_gap
from pinfold.enforcement.rules.write_plan import Pin, PinStep
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cgroup_settings import NO_LIMIT, Observed, Settings
from pinfold.model.cpuset import CPUSet

DB, WEB, JOB = (ContainerCgroup("u", name) for name in ("db", "web", "job"))
MINE = CPUSet.parse("1-2")


def shrink_write(key: ContainerCgroup, held: str, cpus: str) -> Pin:
    return Pin(key, PinStep.SHRINK, Settings(cpus=CPUSet.parse(cpus)), held=CPUSet.parse(held))


def exclusive_write(held: str) -> Pin:
    return Pin(DB, PinStep.GRANT, Settings(cpus=MINE), own=MINE, held=CPUSet.parse(held))


@pytest.mark.parametrize(
    ("timeline", "gap"),
    [
        pytest.param(
            [(shrink_write(WEB, "0-3", "0,3"), 10.1), (exclusive_write("0"), 10.2)],
            0.0,
            id="no gap if others left first",
        ),
        pytest.param(
            [(exclusive_write("0"), 10.1), (shrink_write(WEB, "0-3", "0,3"), 10.5)],
            0.4,
            id="from allocation to last removal",
        ),
        pytest.param([(shrink_write(WEB, "0-3", "0,3"), 10.25)], 0.25, id="drift repair counts from the start"),
        pytest.param(
            [(shrink_write(WEB, "0-1", "0"), 10.25), (shrink_write(JOB, "0-3", "0,3"), 10.5)],
            0.5,
            id="the last removal counts",
        ),
        pytest.param(
            [(shrink_write(WEB, "0-3", "0,3"), None), (exclusive_write("0"), 10.2)], 0.0, id="failed writes are skipped"
        ),
        pytest.param([(shrink_write(WEB, "0,3", "0"), 10.3)], 0.0, id="shared CPUs cause no gap"),
        pytest.param([], 0.0, id="nothing to do"),
    ],
)
def test_isolation_gap_measures_how_long_exclusive_cpus_stay_shared(
    timeline: list[tuple[Pin, float | None]], gap: float
) -> None:
    assert isolation_gap(MINE, timeline, 10.0) == pytest.approx(gap)


WROTE = Settings(cpus=MINE, mems=1, quota_us=NO_LIMIT, shares=512, memory_bytes=4096)
RIGHT = Observed(MINE, MINE, 1, NO_LIMIT, 512, None, 4096)


@pytest.mark.parametrize(
    ("seen", "expected"),
    [
        pytest.param(RIGHT, [], id="as written"),
        pytest.param(Observed(MINE, MINE, 1), [], id="absent files do not drift"),
        pytest.param(
            Observed(CPUSet.parse("0-3"), CPUSet.parse("0-3"), 1, NO_LIMIT, 512, None, 4096),
            [("cpus", "1-2", "0-3", "unknown")],
            id="another set",
        ),
        pytest.param(
            Observed(CPUSet(), CPUSet.parse("0-3"), 0, NO_LIMIT, 512, None, 4096),
            [("cpus", "1-2", "0-3 (inherited)", "systemd"), ("mems", "0", "", "systemd")],
            id="reset to inherit by a daemon-reload",
        ),
        pytest.param(
            Observed(MINE, CPUSet.parse("1"), 1, NO_LIMIT, 512, None, 4096),
            [("cpus", "1-2", "1", "kernel")],
            id="a CPU went offline",
        ),
        pytest.param(
            Observed(MINE, MINE, 1, 200_000, 512, None, 4096),
            [("quota", "-1", "200000", "unknown")],
            id="a quota appeared",
        ),
        pytest.param(
            Observed(MINE, MINE, 1, NO_LIMIT, None, 5, 8192),
            [("shares", "512", "weight 5", "unknown"), ("memory", "4096", "8192", "unknown")],
            id="weight and memory",
        ),
    ],
)
def test_drift_report_names_changed_setting_and_probable_writer(
    seen: Observed, expected: list[tuple[str, ...]]
) -> None:
    assert drift({DB: WROTE}, {DB: seen}) == tuple(Drift(DB, *each) for each in expected)


def test_deleted_or_unwritten_cgroups_report_no_drift() -> None:
    assert drift({DB: WROTE}, {WEB: Observed(CPUSet.parse("0-7"), CPUSet.parse("0-7"))}) == ()
    assert drift({DB: Settings(cpus=MINE)}, {DB: Observed(MINE, MINE, 3, 5, 7, None, 9)}) == ()
