"""Postpones the signals that would end a command, so that the command can first finish or undo its change."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType

_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)


class _Interrupted(BaseException):
    """Unwinds the command. Like KeyboardInterrupt, it passes the handlers of errors."""


class Interruptions:
    """The signals that a command receives. Until `postpone` is called, a signal ends the command at once.

    received: the first signal, if any. Later ones have no effect, so they cannot interrupt a rollback.
    """

    def __init__(self) -> None:
        self.received: int | None = None
        self._is_postponing = False

    @contextmanager
    def handling(self) -> Iterator[None]:
        """Handle the signals in the main thread. If one ends the block, it then has its usual effect."""
        try:
            with ExitStack() as handlers:
                for number in _SIGNALS:
                    if (handler := signal.getsignal(number)) != signal.SIG_IGN:  # as under nohup
                        handlers.callback(signal.signal, number, handler)
                        signal.signal(number, self._receive)
                yield
        except _Interrupted as interrupted:
            signal.raise_signal(interrupted.args[0])
            raise SystemExit(128 + interrupted.args[0]) from None  # PID 1 of a container survives the signal

    def postpone(self) -> None:
        """From now on, let a signal end the command only in `stop_if_received`."""
        self._is_postponing = True

    def stop_if_received(self) -> None:
        """End the command with an exception if it has received a signal."""
        if self.received is not None:
            raise _Interrupted(self.received)

    def _receive(self, number: int, frame: FrameType | None) -> None:
        if self.received is None:
            self.received = number
            if not self._is_postponing:
                self.stop_if_received()
