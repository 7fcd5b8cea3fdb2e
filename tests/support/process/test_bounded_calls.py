"""A blocked call delays only its caller, and only until the timeout."""

import errno
import threading
from pathlib import Path

import pytest

from pinfold.support.process.bounded_calls import BoundedCalls


def completed(calls: BoundedCalls, name: str, result: str) -> str:
    """Run a call that returns `result`, however long its thread waits for a CPU."""
    call = calls.start_call(name, lambda: result)
    call.result.result(30)
    return calls.wait(call)


def test_result_or_exception_is_propagated() -> None:
    calls = BoundedCalls()
    assert calls.run("sum", lambda: 1 + 1) == 2
    with pytest.raises(FileNotFoundError):
        calls.run("look", Path("/nowhere/at/all").stat)
    timed_out = OSError(errno.ETIMEDOUT, "of the file system's own")
    with pytest.raises(TimeoutError, match="of the file system's own"):
        calls.run("read", lambda: (_ for _ in ()).throw(timed_out))
    assert calls.timed_out_count == 0


def test_timed_out_call_completes_in_the_background_without_restarting() -> None:
    free, ended = threading.Event(), threading.Event()
    calls = BoundedCalls(0.01, ended.set)
    call = calls.start_call("slow", lambda: free.wait(30))
    for _ in range(2):
        with pytest.raises(TimeoutError):
            calls.wait(call)
    with pytest.raises(TimeoutError):
        calls.run("slow", lambda: True)
    assert completed(calls, "other", "well") == "well"
    assert calls.timed_out_count == 1
    free.set()
    assert ended.wait(30)
    assert calls.wait(call) is True
    assert calls.timed_out_count == 0
    assert completed(calls, "slow", "again") == "again"


def test_number_of_blocked_calls_is_limited() -> None:
    free = threading.Event()
    calls = BoundedCalls(0.0)
    for number in range(16):
        calls.start_call(str(number), lambda: free.wait(30))
    with pytest.raises(TimeoutError, match="16 other calls"):
        calls.start_call("one more", lambda: None)
    free.set()


def test_sequential_calls_reuse_one_thread() -> None:
    calls = BoundedCalls()
    threads = {calls.run("which", threading.get_ident) for _ in range(200)}
    assert len(threads) == 1


def test_call_runs_inline_if_no_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    calls = BoundedCalls()
    assert [calls.run("sum", lambda: 1 + 1) for _ in range(2)] == [2, 2]


def test_idle_thread_exits_when_the_executor_is_garbage_collected() -> None:
    thread = BoundedCalls(60.0).run("who", threading.current_thread)
    thread.join(60.0)
    assert not thread.is_alive()
