"""A fake source of the kernel's hotplug events."""

import queue


class FakeEvents:
    """A fake event source. An exception in its queue is raised, and None stops it."""

    def __init__(self) -> None:
        self.queue: queue.SimpleQueue[str | OSError | None] = queue.SimpleQueue()

    def next(self, timeout_seconds: float | None) -> str | None:
        try:
            event = self.queue.get(timeout=timeout_seconds)
        except queue.Empty:
            return None
        if isinstance(event, OSError):
            raise event
        return event

    def wake(self) -> None:
        self.queue.put(None)

    def close(self) -> None:
        # a watcher that is stopped between two calls of `next` leaves the wakeup unread
        assert self.queue.empty() or self.queue.get() is None
