"""Keeps Python's garbage collector away from long-lived objects.

A full collection visits every object: with 150,000 pods that takes most of a second, in which no review is answered. The
accountant's state has no reference cycles, so it can be frozen (`gc.freeze`), and is still freed by reference counting.
"""

from __future__ import annotations

import gc

_YOUNG = 10_000  # objects; collecting them takes a few milliseconds
_MAX_COLLECTED = 3 * _YOUNG  # more are frozen without a collection
_NEVER = 1 << 30
# Garbage cycles that were frozen are freed only by a full collection. One runs when far more is frozen than the state explains.
_OBJECTS_PER_POD = 20
_MIN_FROZEN = 300_000


class LongLived:
    """Takes over the collection of old objects for the whole process. Call `collect` every few seconds."""

    def __init__(self) -> None:
        self._frozen = 0  # at most; counting takes time
        self._alive = 0  # after the last full collection
        gc.set_threshold(_YOUNG, _NEVER)

    def collect(self, kept: int) -> None:
        """Freeze the surviving objects if there are many. kept: the number of pods."""
        if (unfrozen := len(gc.get_objects())) < _YOUNG:
            return
        if unfrozen <= _MAX_COLLECTED:
            gc.collect()
        gc.freeze()
        self._frozen += unfrozen
        limit = max(_MIN_FROZEN + _OBJECTS_PER_POD * kept, 2 * self._alive)
        if self._frozen > 2 * limit:
            self._frozen = gc.get_freeze_count()
            if self._frozen > limit:
                gc.unfreeze()
                gc.collect()
                gc.freeze()
                self._frozen = self._alive = gc.get_freeze_count()
