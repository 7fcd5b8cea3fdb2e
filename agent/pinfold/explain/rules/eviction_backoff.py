"""Remembers a node's evictions, so that one that has not helped is repeated ever more rarely.

Suppose that each replacement of `db` starts with the old size, is resized, and does not fit. After the first eviction, a
replacement stays until it is an hour old, after the second until it is two hours old, and so on. Its age counts, and not the
time since the eviction, because the replacements in between may have been on other nodes.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from pinfold.model.state import PodRecord, State

_HOUR_SECONDS = 3600.0
_REMEMBERED_PAUSES = 24  # a series is forgotten after this many times its pause
_MAX_DOUBLINGS = 16
_MAX_GENERATED_PREFIX = 58  # the API server cuts `generateName` to this length, which can remove its final dash


class Series(NamedTuple):
    """What is equal for a pod and its replacements. A rollout of a Deployment starts another series."""

    namespace: str
    prefix: str  # the pod's name without its suffix
    has_run: bool


@dataclass(frozen=True, slots=True)
class Repeats:
    """The evictions of one series, of which none is known to have helped."""

    count: int
    last_seconds: float  # Unix time
    earlier_uids: frozenset[str]  # the pods that are no replacements, or whose eviction is already counted


type History = Mapping[Series, Repeats]


def find_pause(history: History, record: PodRecord, after_seconds: float) -> float:
    """Return the age in seconds before which the pod stays; 0 if it is no replacement with the same defect."""
    repeats = _find_repeats(history, record)
    if repeats is None or record.pod.uid in repeats.earlier_uids:
        return 0.0
    return _compute_pause(_identify_series(record), repeats, after_seconds)


def add_eviction(history: History, state: State, record: PodRecord, now_seconds: float) -> History:
    """Return the history with an eviction of this pod, which was made or may have been made."""
    series, uid, repeats = _identify_series(record), record.pod.uid, _find_repeats(history, record)
    present = frozenset(other for other, each in state.pods.items() if _identify_series(each) == series)
    if repeats is None:
        return {**history, series: Repeats(1, now_seconds, present)}
    count = repeats.count + (uid not in repeats.earlier_uids)
    return {**history, series: Repeats(count, now_seconds, repeats.earlier_uids & present | {uid})}


def without_old_series(history: History, now_seconds: float, after_seconds: float) -> History:
    """Return the history without the series that have had no eviction for much longer than their pause."""
    return {
        series: repeats
        for series, repeats in history.items()
        if now_seconds < repeats.last_seconds + _REMEMBERED_PAUSES * _compute_pause(series, repeats, after_seconds)
    }


def _identify_series(record: PodRecord) -> Series:
    name = record.pod.name[:_MAX_GENERATED_PREFIX]
    return Series(record.pod.namespace, name.rpartition("-")[0] or name, not record.has_never_started)


def _find_repeats(history: History, record: PodRecord) -> Repeats | None:
    """A pod that was pinned for its first hour shows that the last eviction has helped."""
    has_helped = record.resize.since_seconds >= record.admitted_seconds + _HOUR_SECONDS
    return None if has_helped else history.get(_identify_series(record))


def _compute_pause(series: Series, repeats: Repeats, after_seconds: float) -> float:
    """A pod that has never started is down, and loses nothing, so its pause starts shorter and ends at an hour."""
    factor = 1 << min(repeats.count - 1, _MAX_DOUBLINGS)
    if series.has_run:
        return max(_HOUR_SECONDS, after_seconds) * factor
    return min(after_seconds * factor, _HOUR_SECONDS)
