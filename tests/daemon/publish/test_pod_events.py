"""Tests of the Events for pods that become unplaced or degraded, or recover."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from pinfold.daemon.publish.pod_events import PodEvents
from pinfold.model.state import PodPhase, PodProblem, PodRecord
from tests.harness.nodes import named, node
from tests.harness.states import small_state
from tests.policies.cpu_machines import regular

MANAGERS = node(regular(8))
FULL, OFFLINE = PodProblem("UnexpectedAdmissionError", "no room"), PodProblem("CPUsOffline", "CPU 3 is offline")


def record(
    unplaced: PodProblem | None = None,
    degraded: PodProblem | None = None,
    source: str = "kubelet",
    phase: PodPhase = PodPhase.RUNNING,
) -> PodRecord:
    return PodRecord(named("db"), phase=phase, source=source, unplaced=unplaced, degraded=degraded)


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        pytest.param(None, record(), [], id="a pod that fits"),
        pytest.param(None, record(FULL), ["Unplaced! no room"], id="a pod that does not fit"),
        pytest.param(None, record(FULL, phase=PodPhase.ADMITTED), [], id="a pod that the kubelet may still reject"),
        pytest.param(record(FULL, phase=PodPhase.ADMITTED), record(FULL), ["Unplaced! no room"], id="it runs"),
        pytest.param(record(FULL), record(FULL), [], id="nothing new"),
        pytest.param(record(FULL), record(replace(FULL, message="less room")), [], id="the same reason"),
        pytest.param(record(FULL), record(), ["Placed the pod now has its requested allocation"], id="placed"),
        pytest.param(record(), record(degraded=OFFLINE), ["CPUsOffline! CPU 3 is offline"], id="degraded"),
        pytest.param(
            record(degraded=OFFLINE),
            record(),
            ["Restored the pod's full CPU and memory allocation is restored"],
            id="well",
        ),
        pytest.param(None, record(FULL, source="manifests"), [], id="not known to the API server"),
        pytest.param(record(FULL), None, [], id="gone"),
    ],
)
def test_unplaced_and_degraded_pods_emit_events(
    before: PodRecord | None, after: PodRecord | None, expected: list[str]
) -> None:
    assert emitted_events(before, after) == [expected]


def emitted_events(first: PodRecord | None, *then: PodRecord | None) -> list[list[str]]:
    """Return the Events for one pod over a sequence of records."""
    states = [replace(small_state(), pods={"db": each} if each is not None else {}) for each in (first, *then)]
    events = PodEvents(MANAGERS, states[0])
    return [
        [f"{each.reason}{'!' if each.warning else ''} {each.message}" for each in events.update(MANAGERS, state)]
        for state in states[1:]
    ]


@pytest.mark.parametrize(
    "marked",
    [
        pytest.param(lambda mark: record(unplaced=mark), id="unplaced"),
        pytest.param(lambda mark: record(degraded=mark), id="degraded"),
    ],
)
def test_each_event_reason_is_emitted_once_until_pod_recovers(
    marked: Callable[[PodProblem], PodRecord],
) -> None:
    full, elsewhere = marked(FULL), marked(PodProblem("TopologyAffinityError", "not on one node"))
    assert [len(each) for each in emitted_events(None, full, elsewhere, full, elsewhere)] == [1, 1, 0, 0]
    assert [len(each) for each in emitted_events(full, elsewhere, full)] == [
        1,
        0,
    ]  # the previous process reported the first
    assert [len(each) for each in emitted_events(None, full, record(), full)] == [1, 1, 1]
    assert [len(each) for each in emitted_events(None, full, None, full)] == [1, 0, 1]


def test_unplaced_and_degraded_events_are_independent() -> None:
    assert [len(each) for each in emitted_events(None, record(FULL), record(FULL, FULL), record(degraded=FULL))] == [
        1,
        1,
        1,
    ]


def test_unplaced_event_is_emitted_while_container_is_being_created():
    state = replace(small_state(), pods={"db": record(FULL, phase=PodPhase.ADMITTED)})
    events = PodEvents(MANAGERS, state)
    reasons = [
        [each.reason for each in events.update(MANAGERS, state, created=frozenset(created))]
        for created in ([], ["db"], ["db"], [])
    ]
    assert reasons == [[], ["Unplaced"], [], []]
    placed = replace(state, pods={"db": record(phase=PodPhase.ADMITTED)})
    assert [each.reason for each in events.update(MANAGERS, placed)] == ["Placed"]


@pytest.mark.parametrize(("now", "expected"), [(record(FULL), ["Unplaced"]), (record(), ["Placed"])])
def test_already_unplaced_pod_is_reported_once_after_agent_start(now, expected):
    events = PodEvents(MANAGERS, replace(small_state(), pods={"db": record(FULL)}), repeat_unplaced=True)
    state = replace(small_state(), pods={"db": now})
    assert [each.reason for each in (*events.update(MANAGERS, state), *events.update(MANAGERS, state))] == expected
