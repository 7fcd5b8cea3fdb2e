"""The Event writer against an API server that accepts Events, rejects them, or is unreachable."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from pinfold.daemon.publish import event_writer as events
from pinfold.daemon.publish.event_writer import MAX_WAITING, EventWriter
from pinfold.errors import AgentError
from pinfold.reconcile.events import PodEvent
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from tests.harness.faults import crash_once
from tests.harness.nodes import named
from tests.harness.waiting import wait_until
from tests.support.kube.servers import Answer, Asked, RunningHTTPServer, served


def pod_event(number: int) -> PodEvent:
    return PodEvent(named(f"p{number}"), "Unplaced", f"no room {number}", True)


@contextmanager
def running_writer(statuses: list[int]) -> Iterator[tuple[EventWriter, RunningHTTPServer, list[AgentError | None]]]:
    """Run a writer and a server that responds with these statuses, then with 201."""
    faults: list[AgentError | None] = []

    def answer(asked: Asked, to: Answer) -> None:
        status = statuses.pop(0) if statuses else 201
        to.json({"message": f"said {status}"}, status)

    with served(answer) as part:
        writer = EventWriter(HTTPClient(ConnectionSettings(part.url)), "n1", faults.append, interval_seconds=0.01)
        writer.worker.start()
        try:
            yield writer, part, faults
        finally:
            writer.worker.stop()


def event_messages(part: RunningHTTPServer) -> list[Any]:
    return [asked.body["message"] for asked in part.asked]


def test_event_contains_pod_and_reason() -> None:
    with running_writer([]) as (writer, part, faults):
        writer.enqueue(pod_event(1))
        part.until(lambda: faults == [None])
        (asked,) = part.asked
        assert (asked.method, asked.path) == ("POST", "/api/v1/namespaces/default/events")
        body = asked.body
        assert body["involvedObject"] == {
            "apiVersion": "v1",
            "kind": "Pod",
            "name": "p1",
            "namespace": "default",
            "uid": "p1",
        }
        assert (body["type"], body["reason"], body["message"]) == ("Warning", "Unplaced", "no room 1")
        assert body["source"] == {"component": "pinfold", "host": "n1"}
        assert body["metadata"]["name"].startswith("p1.")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        pytest.param("no\x1b[2J\r\nNormal\tPinned\x9b", "no\\u001b[2J\\u000d\\nNormal Pinned\\u009b", id="controls"),
        pytest.param("\u202eon \ud800", "\\u202eon \\ud800", id="direction and surrogate"),
        pytest.param("東" * 2000, "東" * 341, id="the limit is in bytes"),
        pytest.param("\n" * 2000, "\\n" * 512, id="the limit includes the escapes"),
    ],
)
def test_error_text_of_a_server_stays_one_line_of_text(text: str, expected: str) -> None:
    with running_writer([]) as (writer, part, faults):
        writer.enqueue(PodEvent(named("db"), "EvictionFailed", text, True))
        part.until(lambda: faults == [None])
        assert event_messages(part) == [expected]


def test_retries_undelivered_events_but_not_rejected_ones() -> None:
    with running_writer([403, 500, 429]) as (writer, part, faults):
        writer.enqueue(pod_event(1))
        writer.enqueue(pod_event(2))
        part.until(lambda: bool(faults) and faults[-1] is None)
        assert event_messages(part) == ["no room 1", "no room 2", "no room 2", "no room 2"]
        assert [str(each).split(": ")[1] for each in faults if each is not None] == ["HTTP 403", "HTTP 500", "HTTP 429"]


@pytest.mark.long(light=True)
def test_full_queue_drops_oldest_events() -> None:
    hold = threading.Event()

    def answer(asked: Asked, to: Answer) -> None:
        hold.wait(20)
        to.json({}, 201)

    with served(answer) as part:
        writer = EventWriter(HTTPClient(ConnectionSettings(part.url)), "n1", interval_seconds=0.0)
        for number in range(MAX_WAITING + 50):
            writer.enqueue(pod_event(number))
        writer.worker.start()
        hold.set()
        wait_until(lambda: len(part.asked) == MAX_WAITING)
        writer.worker.stop()
        assert event_messages(part)[0] == "no room 50"


def test_event_that_crashes_the_worker_is_dropped(monkeypatch) -> None:
    monkeypatch.setattr(HTTPClient, "send", crash_once(HTTPClient.send))
    with running_writer([]) as (writer, part, faults):
        writer.enqueue(pod_event(1))
        writer.enqueue(pod_event(2))
        wait_until(lambda: faults == [None])
        assert event_messages(part) == ["no room 2"]


def test_failed_event_is_a_problem_until_one_is_written_or_it_expires(monkeypatch) -> None:
    with running_writer([403, 201, 404, 403]) as (writer, part, faults):
        for number, is_problem in enumerate([True, False, False, True], 1):
            writer.enqueue(pod_event(number))
            part.until(lambda number=number: len(faults) == number)
            assert ["HTTP 403" in problem and bool(problem.remedy) for problem in writer.problems()] == [
                True
            ] * is_problem
        monkeypatch.setattr(events, "PROBLEM_SECONDS", -1)
        assert writer.problems() == ()
