"""A pytest plugin that lets parallel workers share the work of compiling the tests, and start with the tests that wait."""

from collections.abc import Generator
from pathlib import Path

import pytest

_TESTS = Path(__file__).resolve().parents[1]
# The tests that mostly wait for a server's timers, in two groups of similar duration.
_WAITING = (
    ("tests/support/kube/",),
    (
        "tests/parts/queues/accountant/",
        "tests/daemon/observe/test_devices.py",
        "tests/daemon/publish/",
        "tests/parts/device_plugin/",
        "tests/parts/scheduler/",
        "tests/support/servers/",
    ),
)


def start_with_waiting_tests(items: list[pytest.Item], workers: int) -> list[pytest.Item]:
    """Return the tests in an order in which the first two workers each begin with one group of those that wait.

    The other workers meanwhile keep the CPUs busy. If those tests came last, all workers would wait at the same time.
    pytest-xdist gives each worker an equal, consecutive part of the list, and an idle worker takes from the end of another's.
    """
    first = [item for item in items if item.nodeid.startswith(_WAITING[0])]
    second = [item for item in items if item.nodeid.startswith(_WAITING[1])]
    others = [item for item in items if not item.nodeid.startswith(_WAITING[0] + _WAITING[1])]
    filler = max(len(items) // workers - len(first), 0)
    return [*first, *others[:filler], *second, *others[filler:]]


class StaggeredCollection:
    """Starts each worker's collection at a different entry of `tests/`, and restores the order afterwards.

    In a new clone, more than half of a collection is spent on rewriting assertions and compiling. Workers that collect in
    the same order all do that for every module at the same moment. Staggered workers find each other's cached bytecode.
    """

    def __init__(self, worker: int, workers: int) -> None:
        self._offset = worker % workers / workers  # a replacement for a crashed worker has a higher number
        self._workers = workers
        self._positions: dict[str, int] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(
        self, collector: pytest.Collector
    ) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
        report = yield
        if collector.path == _TESTS:
            entries = report.result
            self._positions = {entry.path.name: position for position, entry in enumerate(entries)}
            first = int(len(entries) * self._offset)
            report.result = entries[first:] + entries[:first]
        return report

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> Generator[None]:
        """Restore the order before any other plugin sees it. All workers must report the same list."""
        items.sort(key=self._position)
        yield
        items[:] = start_with_waiting_tests(items, self._workers)

    def _position(self, item: pytest.Item) -> int:
        if not item.path.is_relative_to(_TESTS):
            return -1
        return self._positions.get(item.path.parts[len(_TESTS.parts)], -1)
