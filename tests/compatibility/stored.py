"""Helpers for the tests that read the files of earlier releases."""

from __future__ import annotations

from pathlib import Path

from agent.model.cpuset import CPUSet

FIXTURES = Path(__file__).resolve().parents[2] / "fixtures"
cpus = CPUSet.parse


def assert_nothing_lost(old, new, path=""):
    """Assert that every value of a stored JSON document is in its new encoding, which may have more fields."""
    if isinstance(old, dict):
        for key in old.keys() - {"schema"}:
            assert key in new, f"{path}.{key}"
            assert_nothing_lost(old[key], new[key], f"{path}.{key}")
    elif isinstance(old, list):
        for index, pair in enumerate(zip(old, new, strict=True)):
            assert_nothing_lost(*pair, f"{path}[{index}]")
    else:
        assert new == old, path


def as_text(resources):
    return {name: str(amount) for name, amount in resources.items()}
