"""A pytest plugin that keeps a parallel worker from reporting what a quiet run does not show."""

from __future__ import annotations

import pytest
from _pytest.runner import runtestprotocol


def shows_only_outcomes(config: pytest.Config) -> bool:
    return config.option.verbose < 0 and config.option.durations is None and not config.getoption("xmlpath", None)


class BriefReports:
    """Reports a test's setup and teardown only if they did not pass, and neither its start nor its end.

    For most tests, sending these four messages to the controller costs more than the test.
    """

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        for report in runtestprotocol(item, log=False, nextitem=nextitem):
            if report.when == "call" or not report.passed:
                item.ihook.pytest_runtest_logreport(report=report)
        return True
