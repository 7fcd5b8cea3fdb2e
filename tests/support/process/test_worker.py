"""Tests of stopping and restarting worker threads, and of the backoff after failures."""

import threading
import time
from types import SimpleNamespace
from typing import Any

import pytest

from pinfold.errors import AgentError
from pinfold.pods.sources.source import PodSourceRunner
from pinfold.support.kube.client import StatusError
from pinfold.support.process import worker
from pinfold.support.process.worker import RetryLoop, Worker, backoff_seconds
from pinfold.support.servers.health import check_workers
from tests.harness.faults import crash_once
from tests.harness.waiting import wait_until


def test_stop_wakes_and_joins_a_blocked_worker() -> None:
    waiting, awake = threading.Event(), threading.Event()

    def work() -> None:
        waiting.set()
        awake.wait()

    one = Worker("one", work, awake.set)
    one.start()
    waiting.wait()
    one.stop()
    assert one.stopping.is_set()
    assert "one" not in {each.name for each in threading.enumerate()}


def test_stop_times_out_if_the_worker_cannot_be_woken(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "STOP_SECONDS", 0.1)
    awake = threading.Event()

    def work() -> None:
        awake.wait()

    one = Worker("deaf", work, lambda: None)
    one.start()
    one.stop()
    assert "deaf" in {each.name for each in threading.enumerate()}
    awake.set()


def test_stop_works_on_a_worker_that_never_started() -> None:
    one = Worker("never", lambda: None, lambda: pytest.fail("nobody waits"))
    one.stop()
    assert one.stopping.is_set()


def test_backoff_increases_with_failures_and_resets_after_a_healthy_period(monkeypatch: pytest.MonkeyPatch) -> None:
    failures: list[int] = []
    monkeypatch.setattr(worker, "STEADY_SECONDS", 0.05)

    def at_once(count: int, *_: object) -> float:
        failures.append(count)
        return 0.0

    monkeypatch.setattr(worker, "backoff_seconds", at_once)

    def work() -> float:
        if len(failures) == 3:
            feed.record_contact()
            time.sleep(0.1)  # healthy for a while before it fails
        raise AgentError("gone")

    feed = PodSourceRunner("some", work, lambda: None)
    feed.start(lambda: None)
    wait_until(lambda: len(failures) > 4)
    feed.stop()
    assert failures[:5] == [0, 1, 2, 0, 1]


def test_unexpected_exception_is_reported_as_a_source_error_and_retried(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(worker, "FIRST_WAIT_SECONDS", 0.01)
    well = threading.Event()

    def work() -> float:
        if not well.is_set():
            raise KeyError("metadata")
        feed.record_contact()
        return 60.0

    feed = PodSourceRunner("some", work, lambda: None)
    feed.start(lambda: None)
    wait_until(lambda: feed.view().fault.startswith("internal error: KeyError: 'metadata'"))
    well.set()
    wait_until(lambda: not feed.view().fault)
    feed.stop()
    assert caplog.records[0].getMessage() == "a pod source failed"
    assert caplog.records[0].exc_info


def test_retry_loop_honors_the_retry_after_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []

    def noted(*arguments: Any) -> float:
        waits.append(backoff_seconds(*arguments))
        return 0.0

    monkeypatch.setattr(worker, "backoff_seconds", noted)

    def work() -> float:
        raise StatusError("here", 503, "busy", 30.0) if len(waits) < 2 else StatusError("here", 500, "broken")

    follower = RetryLoop("busy", work, lambda error: None, lambda: None)
    follower.worker.start()
    wait_until(lambda: len(waits) > 2)
    follower.worker.stop()
    assert waits[:2] == [30.0, 30.0]
    assert waits[2] <= 2.0


def test_crashed_worker_is_reported_unhealthy_until_recovery(monkeypatch, caplog) -> None:
    now, restarted, done = [0.0], threading.Event(), threading.Event()
    monkeypatch.setattr(worker, "FIRST_WAIT_SECONDS", 0.001)
    monkeypatch.setattr(worker, "time", SimpleNamespace(monotonic=lambda: now[0]))
    one = Worker("fragile", crash_once(lambda: (restarted.set(), done.wait())), done.set)
    one.start()
    try:
        wait_until(restarted.is_set)
        assert not check_workers().ok
        assert "fragile crashed: KeyError: 'injected'" in check_workers().reason
        assert "worker crashed" in caplog.messages
        now[0] += worker.RECOVERY_SECONDS + 1
        assert "fragile" not in check_workers().reason
    finally:
        one.stop()


def test_restart_delay_increases_after_repeated_crashes(monkeypatch) -> None:
    counts = []
    monkeypatch.setattr(worker, "backoff_seconds", lambda crashes: counts.append(crashes) or 0.0)
    one = Worker("fragile", crash_once(crash_once(crash_once(lambda: None))))
    one.start()
    one.join(30)
    assert counts == [0, 1, 2]


def test_eager_retry_loop_skips_backoff_when_triggered_manually(monkeypatch):
    monkeypatch.setattr("pinfold.support.process.worker.FIRST_WAIT_SECONDS", 3600.0)
    errors = []
    follower = RetryLoop("test", lambda: 1 / 0, errors.append, lambda: None, max_backoff_seconds=3600.0, eager=True)
    follower.worker.start()
    wait_until(lambda: errors)
    follower.run_now()
    wait_until(lambda: len(errors) == 2)
    follower.worker.stop()
