"""Excludes long-lived objects from Python's garbage collection.

A full collection visits every object. With 150,000 pods that takes most of a second, during which no admission review is
served. The accountant's state has no reference cycles, so it can be frozen (`gc.freeze`) and is still freed by reference
counting.
"""

import gc
from itertools import starmap

_YOUNG = 10_000  # size of the young generation; collecting it takes a few milliseconds
_MAX_COLLECTED = 3 * _YOUNG  # above this count, objects are frozen without a garbage collection first
_NEVER = 1 << 30
# Only a full collection frees frozen objects that have become cyclic garbage. A full collection runs when there are far
# more frozen objects than the number of pods explains.
_OBJECTS_PER_POD = 20
_MIN_FROZEN = 300_000


def _count_gc_tracked_objects() -> int:
    """Return the number of objects that the garbage collector tracks. No other thread can run during the count.

    `len(gc.get_objects())` is unsafe, because another thread can run while the list exists. If that thread resizes a tuple
    that the list references, Python raises SystemError (bpo-15108). This function uses only iterators written in C, which
    never switch threads.
    """
    return sum(map(len, starmap(gc.get_objects, [()])))


class GarbageCollectionPolicy:
    """Replaces Python's automatic garbage collection of long-lived objects, for the whole process.

    The owner must call `collect` every few seconds.
    """

    def __init__(self) -> None:
        self._frozen = 0  # upper bound on the number of frozen objects; an exact count is slow
        self._alive = 0  # objects that survived the last full collection
        gc.set_threshold(_YOUNG, _NEVER)

    def collect(self, pod_count: int) -> None:
        """Exclude live objects from future collections (`gc.freeze`) once enough of them have accumulated.

        pod_count: the number of pods in the accountant's state.
        """
        if (unfrozen := _count_gc_tracked_objects()) < _YOUNG:
            return
        if unfrozen <= _MAX_COLLECTED:
            gc.collect()
        gc.freeze()
        self._frozen += unfrozen
        limit = max(_MIN_FROZEN + _OBJECTS_PER_POD * pod_count, 2 * self._alive)
        if self._frozen > 2 * limit:
            self._frozen = gc.get_freeze_count()
            if self._frozen > limit:
                gc.unfreeze()
                gc.collect()
                gc.freeze()
                self._frozen = self._alive = gc.get_freeze_count()
