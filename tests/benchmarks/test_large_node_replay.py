"""The benchmark `large_node` judges a start by the kernel's state at that moment."""

import pytest

from benchmarks.harness.problems import WrongResultError
from benchmarks.large_node.journal import Activity, Entry, Kind
from benchmarks.large_node.kernel import CGROUPS
from benchmarks.large_node.replay import replay

NODE = (
    Entry(Kind.CPUSET, CGROUPS, "0-7"),
    Entry(Kind.STARTED, f"{CGROUPS}/web/app", "0"),
    Entry(Kind.IRQ_AFFINITY, "30", "0-7"),
    Entry(Kind.IRQ_AFFINITY, "31", "0"),
)
PIN, START = Entry(Kind.CPUSET, f"{CGROUPS}/db/app", "6-7"), Entry(Kind.STARTED, f"{CGROUPS}/db/app", "2")
MOVE_NEIGHBOR, MOVE_IRQ = Entry(Kind.CPUSET, f"{CGROUPS}/web", "0-5"), Entry(Kind.IRQ_AFFINITY, "30", "0-5")
NARROW_POD, WIDEN_POD = (Entry(Kind.CPUSET, f"{CGROUPS}/db", cpus) for cpus in ("0-5", "0-7"))
READ_MOVING, READ_OTHER = Entry(Kind.IRQ_READ, "30"), Entry(Kind.IRQ_READ, "31")
CALL = Entry(Kind.SYSTEMD_CALL)


def judge(*entries):
    (step,) = replay([*NODE, Entry(Kind.STEP, Activity.ARRIVAL), *entries, Entry(Kind.SETTLED)])
    (start,) = step.starts
    return start


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        pytest.param((CALL, MOVE_NEIGHBOR, PIN, START, CALL), (True, 0, 1), id="in time"),
        pytest.param((PIN, START, CALL, CALL, MOVE_NEIGHBOR, CALL), (True, 1, 2), id="the neighbor leaves late"),
        pytest.param((MOVE_NEIGHBOR, START, CALL, PIN), (False, 0, 1), id="pinned late"),
        pytest.param((MOVE_NEIGHBOR, NARROW_POD, PIN, START, WIDEN_POD), (False, 0, 0), id="the pod lacks the CPUs"),
    ],
)
def test_start_is_judged_by_the_effective_cpus_and_a_timeout_saves_no_calls(entries, expected):
    start = judge(*entries)
    assert (start.is_on_own_cpus, start.neighbors, start.systemd_calls) == expected


@pytest.mark.parametrize(
    ("entries", "read", "remaining"),
    [
        ((READ_MOVING, MOVE_IRQ, READ_MOVING, START, READ_OTHER), 1, 0),
        ((START, READ_MOVING, READ_OTHER, MOVE_IRQ), 2, 1),
    ],
)
def test_irqs_are_counted_until_the_container_has_started_and_they_have_left(entries, read, remaining):
    start = judge(MOVE_NEIGHBOR, PIN, *entries)
    assert (start.irqs_read, start.irqs_to_move, start.irqs_remaining) == (read, 1, remaining)


@pytest.mark.parametrize("entry", [PIN, MOVE_NEIGHBOR])
def test_container_that_never_gets_exclusive_cpus_is_a_wrong_result(entry):
    with pytest.raises(WrongResultError, match="not 2 exclusive"):
        judge(entry, START)
