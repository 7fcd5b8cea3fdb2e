"""The marks `sampled` and `long(light=True)`, for tests that are outside the default suite only because of their CPU time."""

from collections.abc import Sequence

import pytest

_SLOWER_TIERS = ("long", "real", "shared", "exhaustive")


def is_light(item: pytest.Item) -> bool:
    """Return whether a `long` test runs as in the default suite: it forks pinfold, and keeps its files in memory."""
    marks = list(item.iter_markers("long"))
    return any(mark.kwargs.get("light") for mark in marks) or bool(marks and item.get_closest_marker("sampled"))


def sample_cases(cases: Sequence[pytest.Item]) -> None:
    """Mark the cases of one test as `long` that its `sampled(every, first=0)` does not keep.

    Only the cases that are not in a slower tier already are counted.
    """
    if cases and (mark := cases[0].get_closest_marker("sampled")):
        quick = [case for case in cases if not any(map(case.get_closest_marker, _SLOWER_TIERS))]
        kept = quick[mark.kwargs.get("first", 0) :: mark.kwargs["every"]]
        assert kept or not quick, f"{cases[0].nodeid}: the sample is empty"
        for case in quick:
            if case not in kept:
                case.add_marker(pytest.mark.long)
