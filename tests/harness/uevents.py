"""Real kernel events reach every listener on the machine, so the tests that trigger or count them take turns."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def only_own_uevents() -> Iterator[None]:
    """Wait until no other test uses kernel events. This also works as a decorator."""
    descriptor = os.open("/sys/devices/system/cpu", os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
