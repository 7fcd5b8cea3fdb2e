"""A seeded sample of the comparison of placement decisions."""

from __future__ import annotations

import pytest

from tests.comparison.report import compare, start_decider
from tests.release.earlier import PREVIOUS, extract_release

pytestmark = pytest.mark.long


def test_every_loss_against_the_previous_release_is_listed(tmp_path):
    with start_decider(extract_release(PREVIOUS, tmp_path, "agent")) as previous:
        report = compare(range(28), previous)
    assert not report.unlisted, str(report)
    assert report.verdicts.total() > 500


def test_the_comparison_finds_what_0_7_0_has_made_worse(tmp_path):
    (old := tmp_path / "old").mkdir()
    (new := tmp_path / "new").mkdir()
    with (
        start_decider(extract_release("0.6.0", old, "agent")) as before,
        start_decider(extract_release("0.7.0", new, "agent")) as after,
    ):
        report = compare(range(7), before, after)
    assert {"CPUs beyond the request", "sockets of the pod"} <= report.unlisted, str(report)
