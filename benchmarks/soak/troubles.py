"""Injects temporary faults into a running agent: disk errors, clock jumps, and a stalled log reader.

The agent process reads the active faults from files in a private directory. The machine is not changed, and no
privileges are needed.
"""

import contextlib
import fcntl
import os
import random
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.store import StateStore
from pinfold.startup import run as assembly
from tests.harness.faults import StruckOps
from tests.harness.faulty_agent import as_told

TROUBLES = "PINFOLD_SOAK_TROUBLES"  # environment variable: the fault directory
DISK_TROUBLES = ("disk is full", "disk is read-only", "disk hangs", "disk fails", "state directory is gone")
_PIPE_BYTES = 4096
_F_SETPIPE_SZ = 1031


class _ReadableOps(StruckOps):
    """As on a read-only file system, a file can still be opened for reading."""

    def open(self, path: Path, flags: int, mode: int = 0o600) -> int:
        is_read = flags & os.O_ACCMODE == os.O_RDONLY
        return FileOps.open(self, path, flags, mode) if is_read else super().open(path, flags, mode)


def install_fault_injection(directory: Path) -> None:
    """Make this process simulate the faults that the files in `directory` describe. Call this before starting the agent."""
    vars(assembly)["StateStore"] = partial(StateStore, files=_ReadableOps(as_told(directory / "disk")))
    wall, clock = time.time, directory / "clock"
    vars(time)["time"] = lambda: wall() + (float(clock.read_text() or 0) if clock.exists() else 0.0)
    pipe = os.open(directory / "log", os.O_WRONLY)
    os.dup2(pipe, sys.stderr.fileno())


@dataclass(frozen=True, slots=True)
class Troubles:
    """The fault injector of one agent.

    state: the agent's state directory.
    """

    directory: Path
    state: Path
    reads: threading.Event

    def begin(self, rng: random.Random) -> threading.Thread:
        """Inject a random fault for a few seconds, and return the thread that clears it."""
        kinds: Mapping[str, Callable[[float], None]] = {
            "disk is full": partial(self._set_fault, "disk", "write ENOSPC"),
            "disk is read-only": partial(self._set_fault, "disk", "open EROFS"),
            "disk hangs": partial(self._set_fault, "disk", "fsync hang"),
            "disk fails": partial(self._set_fault, "disk", "rename EIO"),
            "state directory is gone": self._remove,
            "clock is set back": partial(self._set_fault, "clock", "-86400"),
            "log is not read": self._pause_log_reader,
        }
        name = rng.choice(list(kinds))
        thread = threading.Thread(target=kinds[name], args=(rng.choice([1.0, 4.0, 15.0]),), name=name, daemon=True)
        thread.start()
        return thread

    def _set_fault(self, what: str, text: str, seconds: float) -> None:
        new = self.directory / f"{what}.new"
        for each in (text, ""):
            new.write_text(each)
            new.replace(self.directory / what)
            if each:
                time.sleep(seconds)

    def _remove(self, seconds: float) -> None:
        shutil.rmtree(self.state, ignore_errors=True)
        time.sleep(seconds)
        self.state.mkdir(mode=0o700, exist_ok=True)

    def _pause_log_reader(self, seconds: float) -> None:
        self.reads.clear()
        time.sleep(seconds)
        self.reads.set()


@contextmanager
def troubles(directory: Path, state: Path, log: Path) -> Iterator[Troubles]:
    """Yield the fault injector, and meanwhile copy the agent's log through a small pipe into the file `log`."""
    directory.mkdir()
    os.mkfifo(directory / "log")
    pipe = os.open(directory / "log", os.O_RDWR | os.O_NONBLOCK)  # stays open across the agent's restarts
    fcntl.fcntl(pipe, _F_SETPIPE_SZ, _PIPE_BYTES)
    reads, ended = threading.Event(), threading.Event()
    reads.set()

    def read() -> None:
        with log.open("ab", buffering=0) as file:
            while not ended.is_set():
                reads.wait()
                try:
                    file.write(os.read(pipe, 1 << 16))
                except BlockingIOError:
                    ended.wait(0.05)

    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    try:
        yield Troubles(directory, state, reads)
    finally:
        reads.set()
        ended.set()
        thread.join()
        with contextlib.suppress(OSError):
            os.close(pipe)
