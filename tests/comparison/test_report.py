"""A listed trade excuses only a loss that ranks below its gain, and only up to its limit."""

from collections import Counter

import pytest

from tests.comparison.report import Report
from tests.comparison.trades import Trade

TRADES = [Trade(("nodes",), ("sockets", "cores"), 2, "fewer nodes")]
BEFORE = Counter(sockets=1, nodes=2, cores=1)


def test_loss_that_ranks_above_its_gain_is_not_excused():
    report = Report(TRADES)
    report.add(BEFORE, Counter(sockets=2, nodes=1, cores=1))
    assert (report.verdicts, report.unlisted, report.has_failed) == ({"worse": 1}, {"sockets"}, True)


@pytest.mark.parametrize(("traded", "has_failed"), [(2, False), (3, True)])
def test_trade_fails_above_its_limit(traded, has_failed):
    report = Report(TRADES)
    for index in range(100):
        report.add(BEFORE, Counter(sockets=1, nodes=1, cores=2) if index < traded else BEFORE)
    assert (report.unlisted, report.has_failed, "OVER THE LIMIT" in str(report)) == (set(), has_failed, has_failed)
