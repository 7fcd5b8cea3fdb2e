"""Keeps Python's garbage collector away from long-lived objects.

A full collection visits every object: with 150,000 pods that takes most of a second, in which no review is answered. The
accountant's state has no reference cycles, so it can be frozen (`gc.freeze`), and is still freed by reference counting.
"""

from __future__ import annotations

import gc

_MAX_UNFROZEN = 30_000  # objects; collecting them takes about 10 ms
# Other objects are frozen along with the state, and a cycle among them is freed only by a full collection. One runs after
# about as many objects were frozen as the state has.
_OBJECTS_PER_POD = 20
_MIN_FROZEN = 200_000


class LongLived:
    """Call `collect` every few seconds."""

    def __init__(self) -> None:
        self._frozen = 0  # since the last full collection
        # By default every page of a list is visited several times, although it is freed right afterwards.
        gc.set_threshold(_MAX_UNFROZEN)

    def collect(self, kept: int) -> None:
        """Freeze the surviving objects if there are many. kept: the number of pods."""
        if (unfrozen := len(gc.get_objects())) < _MAX_UNFROZEN:
            return
        self._frozen += unfrozen
        if self._frozen > _MIN_FROZEN + _OBJECTS_PER_POD * kept:
            gc.unfreeze()
            self._frozen = 0
        gc.collect()
        gc.freeze()
