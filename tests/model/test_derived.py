"""Tests for the cache of per-pod results."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.derived import IncrementalCache, find_changed_slices

mappings = st.dictionaries(st.sampled_from("abcd"), st.sampled_from([None, 1, 2]))


@given(st.lists(st.tuples(mappings, mappings, st.sampled_from("xxxy")), max_size=6))
def test_cached_results_match_recomputed_results(calls) -> None:
    derived, found, expected = IncrementalCache(), [], []
    for keys, other, context in calls:
        full = {key: (value, other.get(key, "absent"), context) for key, value in keys.items()}
        found.append(derived.update(full.get, keys, other, context=context))
        expected.append(list(full.items()))
    assert [list(each.items()) for each in found] == expected


@given(st.lists(st.booleans(), max_size=5), st.lists(st.booleans(), max_size=5))
def test_changed_slices_cover_all_differences_between_sequences(before, after) -> None:
    old, new = find_changed_slices(before, after)
    assert bool(before[old] or after[new]) == (before != after)
    before[old] = after[new]
    assert before == after


def test_only_changed_keys_are_computed() -> None:
    derived, computed = IncrementalCache(), []
    derived.update(computed.append, {"a": 1, "b": 1, "c": 1, "d": 1}, {"c": 1})
    computed.clear()
    derived.update(computed.append, {"a": 1, "b": 2, "c": 1, "e": 1}, {"b": 1})
    assert sorted(computed) == ["b", "c", "e"]


def test_failed_computation_is_retried() -> None:
    derived, changed = IncrementalCache(), {"a": 2, "b": 2}
    derived.update(str.upper, {"a": 1})
    with pytest.raises(KeyError):
        derived.update({"a": "partial"}.__getitem__, changed)
    assert derived.update(changed.get, changed) == changed
