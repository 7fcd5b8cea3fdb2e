"""The count and size limits on the changes that are retained for watchers, with any number of pods."""

from dataclasses import replace

import pytest

from pinfold.status.node_service import KEPT_BYTES, KEPT_CHANGES, NodeFeed
from tests.status.views import empty_view


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("size", "kept"),
    [
        pytest.param(10, KEPT_CHANGES, id="small ones by number"),
        pytest.param(20_000, KEPT_BYTES // 21_000, id="large ones by size"),
        pytest.param(2 * KEPT_BYTES, 1, id="the newest in any case"),
    ],
)
def test_change_history_size_is_bounded(size: int, kept: int) -> None:
    feed, view = NodeFeed("n1"), empty_view()
    for number in range(KEPT_CHANGES + 20):
        feed.set_view(replace(view, problems=(str(number), "x" * size)))
        newest = feed.sequence_number
    changes = [feed.next_change_after(number) for number in range(newest)]
    events = [each.event for each in changes if each is not None]
    assert changes[-1] is not None
    assert events == [each.event for each in changes[-len(events) :] if each is not None], "the newest, without a gap"
    assert len(events) == pytest.approx(kept, abs=1)
    assert len(events) == 1 or sum(map(len, events)) <= KEPT_BYTES
