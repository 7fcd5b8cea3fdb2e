"""Tests of the interference calculation: noisy counters, thresholds, and properties for any input."""

from functools import reduce
from pathlib import PurePosixPath

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.enforcement.rules.interference import (
    CgroupCPUCounters,
    CounterSample,
    CPUTimes,
    InterferenceMeasures,
    InterferenceReading,
    MeasurementHistory,
    MeasurementTarget,
    add_sample,
)
from pinfold.model.cpuset import CPUSet

START = MeasurementHistory(MeasurementTarget(CPUSet.parse("2"), PurePosixPath("db")))


def busy_cpu(*usages: float) -> MeasurementHistory:
    """Sample a never-idle CPU every ten seconds, with these cumulative usage values for its owner."""
    samples = (
        CounterSample(10.0 * turn, CgroupCPUCounters(1, usage), CPUTimes(0.0, 0.0)) for turn, usage in enumerate(usages)
    )
    return reduce(add_sample, samples, START)


def test_lagging_usage_counter_is_not_counted_as_interference():
    track = busy_cpu(*(10.0 * turn - 0.9 * (turn % 2) for turn in range(101)))  # nohz_full
    assert track.summarize().totals.others == pytest.approx(0.9)


def test_usage_lag_correction_hides_at_most_one_second_of_interference():
    track = busy_cpu(*(11.0 * turn for turn in range(101)), 1105.0)
    assert track.summarize().totals.others == pytest.approx(4.0)


@pytest.mark.parametrize(
    ("cpus", "shares", "level", "excess"),
    [
        ("2", InterferenceMeasures(0.028, 0.078, 0.0), "quiet", ""),
        ("2", InterferenceMeasures(0.5, 0.5, 0.0), "disturbed", "lost"),
        pytest.param(
            "0-15", InterferenceMeasures(0.5 / 16, 0.5 / 16, 0.0), "disturbed", "lost", id="one of 16 CPUs is contended"
        ),
        ("0-127", InterferenceMeasures(0.005, 0.01, 0.0), "quiet", ""),
        ("2", InterferenceMeasures(None, 0.2, None), "disturbed", "others"),
        ("2", InterferenceMeasures(None, None, 0.0), "unknown", ""),
        ("2", InterferenceMeasures(None, None, 0.2), "disturbed", "steal"),
    ],
)
def test_interference_level_follows_thresholds(cpus, shares, level, excess):
    reading = InterferenceReading(CPUSet.parse(cpus), shares)
    assert (reading.level, reading.measure_over_threshold) == (level, excess)


_SECONDS = st.integers(0, 5000).map(lambda each: each / 100)
_KNOWN = st.none() | _SECONDS


@given(
    st.lists(
        st.builds(
            CounterSample,
            _SECONDS,
            st.builds(CgroupCPUCounters, st.just(1), _KNOWN, _KNOWN, st.none() | st.integers(0, 1)),
            st.none() | st.builds(CPUTimes, _SECONDS, _KNOWN),
        )
    )
)
def test_interference_fractions_stay_between_zero_and_one(samples):
    track = START
    for sample in samples:
        track = add_sample(track, sample)
        reading = track.summarize()
        assert all(0 <= each <= 1 for each in reading.shares if each is not None)
        assert [each is None for each in reading.shares] == [each is None for each in reading.totals]
        assert bool(reading.reason) == (None in reading.shares)
