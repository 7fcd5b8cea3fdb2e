"""The mark `sampled`, which keeps some cases of a parametrized test in the default suite and makes the others `long`."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

_SLOWER_TIERS = ("long", "real", "shared", "exhaustive")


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
