"""Reduces the cost of the reports that parallel workers send to the controller."""

import io
import time

import pytest
from _pytest.runner import runtestprotocol

_BATCH_SECONDS = 0.05
_PIPE_BYTES = 1 << 16


class BatchedReader:
    """Reads a worker's pipe in batches. Waking the controller for each message costs more than handling it."""

    def __init__(self, pipe: io.BufferedReader) -> None:
        self._pipe = pipe
        self._batch = io.BytesIO()
        self._is_behind = False

    def read(self, size: int) -> bytes:
        """Return up to `size` bytes, and none only at the end of the stream."""
        if data := self._batch.read(size):
            return data
        if not self._is_behind:
            time.sleep(_BATCH_SECONDS)
        batch = self._pipe.read1(_PIPE_BYTES)
        self._is_behind = len(batch) > _PIPE_BYTES // 2
        self._batch = io.BytesIO(batch)
        return self._batch.read(size)


def shows_only_outcomes(config: pytest.Config) -> bool:
    shows_output = not {"P", "A"}.isdisjoint(config.option.reportchars)
    has_details = shows_output or config.option.durations is not None or config.getoption("xmlpath", None)
    return config.option.verbose < 0 and not has_details


class BriefReports:
    """A plugin that reports a test's setup and teardown only if they did not pass, and neither its start nor its end.

    For most tests, sending these four messages to the controller costs more than the test. A report of a passed
    test also omits what only a failure shows.
    """

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        for report in runtestprotocol(item, log=False, nextitem=nextitem):
            if report.passed:
                report.keywords = {}
                report.sections = []  # the captured output
            if report.when == "call" or not report.passed:
                item.ihook.pytest_runtest_logreport(report=report)
        return True
