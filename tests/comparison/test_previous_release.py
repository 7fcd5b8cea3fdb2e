"""A seeded sample of the comparison of placement decisions."""

import pytest

from tests.comparison.measures import NEW_MARK, NEXT_POD
from tests.comparison.report import compare, extract_decider, start_decider
from tests.release.earlier import PREVIOUS

pytestmark = pytest.mark.long


def test_every_loss_against_the_previous_release_is_listed(tmp_path):
    with start_decider(extract_decider(PREVIOUS, tmp_path)) as previous:
        report = compare(range(28), previous)
    assert not report.has_failed, str(report)
    assert report.verdicts.total() > 500


@pytest.mark.parametrize(
    ("old", "new", "seeds", "losses"),
    [
        pytest.param("0.6.0", "0.7.0", range(7), {"CPUs beyond the request", "sockets of the pod"}, id="0.7.0"),
        pytest.param("0.7.0", "0.8.0", [4], {NEW_MARK, "NICs without local CPUs"}, id="0.8.0, away from the NIC"),
        pytest.param(
            "0.7.0", "0.8.0", [10], {NEXT_POD + "memory without local CPUs"}, id="0.8.0, a lasting memory group"
        ),
    ],
)
def test_the_comparison_finds_what_a_release_has_made_worse(tmp_path, old, new, seeds, losses):
    (tmp_path / old).mkdir()
    (tmp_path / new).mkdir()
    with (
        start_decider(extract_decider(old, tmp_path / old)) as before,
        start_decider(extract_decider(new, tmp_path / new)) as after,
    ):
        report = compare(seeds, before, after, trades=[])
    assert losses <= report.unlisted, str(report)
    assert report.verdicts["worse"]
