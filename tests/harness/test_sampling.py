"""The mark `sampled` divides the cases of a test between the default suite and the `long` tier."""

import pytest

from tests.harness import forked


@pytest.mark.sampled(every=3, first=1)
@pytest.mark.parametrize("case", [pytest.param("slow", marks=pytest.mark.long), *range(5)])
def test_cases_outside_the_sample_are_long_and_still_fork(request, case):
    assert (request.node.get_closest_marker("long") is None) == (case in (1, 4))
    assert forked.SERVER.enabled


@pytest.mark.parametrize("forks", [pytest.param(forks, marks=pytest.mark.long(light=forks)) for forks in (False, True)])
def test_long_test_forks_only_if_it_is_light(forks):
    assert forked.SERVER.enabled == forks
