"""The losses against the previous release that are intended. Empty this list when a new version starts."""

from __future__ import annotations

# The gains of which a decision must have one, the measures that it may lose for that, and the reason.
TRADES: list[tuple[tuple[str, ...], tuple[str, ...], str]] = []


def find_reason(loss, gains) -> str:
    """Return why a decision's loss is worth its gains; "" if it is not listed."""
    for needed, losses, reason in TRADES:
        if loss in losses and not set(needed).isdisjoint(gains):
            return reason
    return ""
