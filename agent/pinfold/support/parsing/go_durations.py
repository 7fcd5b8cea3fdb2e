"""Parses Go duration strings ("1h30m"), as used in Kubernetes and KAI-Scheduler objects."""

import re

_UNITS = frozendict(ns=1e-9, us=1e-6, µs=1e-6, ms=1e-3, s=1.0, m=60.0, h=3600.0, d=86400.0, w=604800.0)
_DURATION = re.compile(r"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)(ns|us|µs|ms|s|m|h|d|w)")


def duration(text: str) -> float | None:
    """Parse a duration into seconds. Return None if it is invalid or negative."""
    parts = _DURATION.findall(text[:64])
    if text == "0":
        return 0.0
    if not parts or "".join(map("".join, parts)) != text:
        return None
    return sum(float(number) * _UNITS[unit] for number, unit in parts)
