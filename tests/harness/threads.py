"""Reads the kernel's statistics for a thread of this process."""

import threading
import time
from pathlib import Path

_SETTLED_SECONDS = 0.2  # lets a thread finish its work and go to sleep


def woken(name: str, seconds: float) -> int:
    """Return how often the idle thread with this name wakes up in `seconds`."""
    (thread,) = (each for each in threading.enumerate() if each.name == name)
    time.sleep(_SETTLED_SECONDS)
    before = _voluntary_switches(thread)
    time.sleep(seconds)
    return _voluntary_switches(thread) - before


def _voluntary_switches(thread: threading.Thread) -> int:
    status = Path(f"/proc/self/task/{thread.native_id}/status").read_text()
    (line,) = (line for line in status.splitlines() if line.startswith("voluntary_ctxt_switches"))
    return int(line.split()[1])
