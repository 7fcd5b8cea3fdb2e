"""The default suite's shortcuts leave Hypothesis with the same characters, and the long tier with more examples."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.internal import charmap

from tests.harness.examples import ENCODABLE


@pytest.mark.long
@pytest.mark.parametrize("codec", ENCODABLE)
def test_listed_code_points_are_those_that_hypothesis_finds(codec):
    encodable, lossy = charmap.intervals_from_codec(codec)
    assert (encodable.intervals, lossy.intervals) == (ENCODABLE[codec], ())


@pytest.mark.hypothesis
def test_long_tier_repeats_a_property_with_more_examples(request):
    examples = []

    @given(st.integers())
    def collect(number):
        examples.append(number)

    collect()
    if request.config.getoption("--long"):
        assert request.node.get_closest_marker("long")
    assert len(examples) >= (30 if request.config.getoption("--long") else 5)
