"""The line on a terminal that shows what a slow command is doing, such as "listing pods: 4000 so far ... 3 s".

A thread draws the line on standard error, with no escape sequences. `pinfold.support.output` erases it before it prints.
"""

import os
import signal
import stat
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from pinfold.support.display.terminal_text import MIN_WIDTH

DELAY_SECONDS = 1.5  # without output; with the start of Python, the line appears within two seconds
_REDRAW_SECONDS = 0.2


class _ProgressLine:
    """The progress of this process. It is shown only between `start` and `stop`."""

    def __init__(self) -> None:
        self.activity = ""
        self._lock = threading.RLock()  # held while the terminal is written
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None
        self._started_at = self._output_at = 0.0
        self._is_line_open = False  # the last output did not end its line, as a prompt does not
        self._width = 0  # of the text on the terminal

    def start(self) -> None:
        self.activity, self._is_line_open = "working", False
        self._started_at = self._output_at = time.monotonic()
        self._stopped.clear()
        self._thread = threading.Thread(target=self._draw_until_stopped, name="progress", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        if self._thread is not None:
            self._stopped.set()
            self._thread.join()
            self._thread = None

    @contextmanager
    def hidden(self, *, err: bool, ends_line: bool) -> Iterator[None]:
        if self._thread is None or (not err and _is_output_a_file()):
            yield
            return
        with self._lock:
            self._draw("")
            try:
                yield
            finally:
                self._output_at, self._is_line_open = time.monotonic(), not ends_line

    def _draw_until_stopped(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # a signal must interrupt the command's wait
        while not self._stopped.wait(_REDRAW_SECONDS):
            with self._lock:
                now = time.monotonic()
                if now >= self._output_at + DELAY_SECONDS and not self._is_line_open and _is_in_foreground():
                    self._draw(f"{self.activity} ... {now - self._started_at:.0f} s")
        with self._lock:
            self._draw("")

    def _draw(self, text: str) -> None:
        """Replace the line. The cursor returns to its start, so that the output of another process overwrites it."""
        if text or self._width:
            with suppress(OSError):  # the terminal has gone
                terminal = sys.stderr.fileno()
                columns = os.get_terminal_size(terminal).columns or 4 * MIN_WIDTH
                text = text[1 - columns :]  # keeps the count and the time
                os.write(terminal, f"\r{text:<{self._width}}\r".encode("ascii", "replace"))
            self._width = len(text)


_line = _ProgressLine()


@contextmanager
def show_progress() -> Iterator[None]:
    """Show the line whenever the block prints nothing for a while, if standard error is a terminal."""
    if sys.stderr is not None and sys.stderr.isatty():
        _line.start()
    try:
        yield
    finally:
        _line.stop()


def stop_progress() -> None:
    """Erase the line, and end its thread."""
    _line.stop()


def report_progress(activity: str) -> None:
    """Say what the command is doing now, such as "reading pods.json"."""
    _line.activity = activity if activity.isprintable() else ascii(activity)


@contextmanager
def hide_progress(*, err: bool, ends_line: bool = True) -> Iterator[None]:
    """Keep the line off the terminal while the block prints.

    err: whether the block writes to standard error.
    ends_line: False keeps the line hidden until the next output.
    """
    with _line.hidden(err=err, ends_line=ends_line):
        yield


def _is_output_a_file() -> bool:
    """The reader of a pipe may print to the same terminal, but a file does not."""
    try:
        return stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode)
    except AttributeError, OSError, ValueError:
        return False


def _is_in_foreground() -> bool:
    try:
        return os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except OSError:  # not the controlling terminal, so there is no job control
        return True
