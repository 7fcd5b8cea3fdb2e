"""When the reconcile loop runs, and its probes when it is stalled or a worker has crashed."""

import threading

from pinfold.daemon.inbox import ChangedInput
from pinfold.startup.backends import build_no_op_enforcement
from pinfold.support.process.worker import Worker
from tests.daemon.loops import HungSource, looping
from tests.harness.faults import crash_once
from tests.harness.state_managers import started
from tests.harness.waiting import wait_until


def test_liveness_check_fails_while_loop_is_stalled(tmp_path, monkeypatch):
    monkeypatch.setattr("pinfold.daemon.loop._STALLED_SECONDS", 1.0)
    monkeypatch.setattr("pinfold.daemon.loop._LONGEST_WAIT_SECONDS", 0.1)
    source = HungSource()
    with started(tmp_path) as state_manager, looping(state_manager, build_no_op_enforcement(), source) as daemon:
        live = daemon.health_checks.liveness_results
        assert wait_until(lambda: "loop" in live())
        source.free.clear()
        daemon.inbox.notify()
        assert wait_until(lambda: not live()["loop"].ok)
        assert "reconcile loop stalled for" in live()["loop"].reason
        source.free.set()
        assert wait_until(lambda: live()["loop"].ok)


def test_wakeup_backlog_does_not_delay_control_request(tmp_path, monkeypatch):
    """Wakeups must not queue ahead of requests, because under constant pod churn that backlog would never drain."""
    source = HungSource()
    with started(tmp_path) as state_manager, looping(state_manager, build_no_op_enforcement(), source) as daemon:
        assert daemon.call("status", {})["ready"]
        monkeypatch.setattr(daemon._observer, "is_unchanged", lambda listing: False)  # pods come and go without end
        source.free.clear()
        daemon.inbox.notify()
        assert wait_until(lambda: not daemon.inbox.has_changes)  # the loop is in a turn
        seen = source.views
        for _ in range(50):
            daemon.inbox.notify()
            daemon.inbox.take_changes()  # as turns do that come by the clock
        source.looked = daemon.inbox.notify  # there is news again whenever it looks
        answered = []

        daemon._features.refresh = lambda _: answered.append(source.views)
        threading.Timer(0.2, source.free.set).start()  # once the question waits behind all that
        daemon.call("status", {})
        source.looked = lambda: None
        assert answered[0] < seen + 20


def test_readiness_check_fails_after_worker_crash(tmp_path):
    done = threading.Event()
    worker = Worker("report-writer", crash_once(done.wait), done.set)
    with started(tmp_path) as state_manager, looping(state_manager, build_no_op_enforcement()) as daemon:
        assert daemon.call("status", {})["ready"]
        worker.start()
        try:
            (problem,) = wait_until(daemon.health_checks.problems)
        finally:
            worker.stop()
    assert problem.startswith("workers: report-writer crashed: KeyError")


def test_changes_of_shared_pods_wait_for_their_batch_or_for_an_urgent_change(tmp_path, monkeypatch):
    monkeypatch.setattr("pinfold.daemon.loop._BATCH_SECONDS", 3600.0)
    with started(tmp_path) as manager, looping(manager, build_no_op_enforcement(), HungSource()) as daemon:
        inbox = daemon.inbox
        inbox.notify(ChangedInput.SHARED_PODS)
        daemon.call("repair", {})  # the loop answers it after the wakeup
        assert inbox.has_batched_changes
        inbox.notify()
        assert wait_until(lambda: not inbox.has_batched_changes)
        monkeypatch.setattr("pinfold.daemon.loop._BATCH_SECONDS", 0.01)
        inbox.notify(ChangedInput.SHARED_PODS)
        assert wait_until(lambda: not inbox.has_batched_changes, timeout=5)  # before the loop wakes by itself
