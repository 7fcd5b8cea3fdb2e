"""A cache of per-pod results, each recomputed only when its inputs change.

Changes are detected by object identity, so no code has to track them. This works because values are immutable,
and a decision copies only the values that it changes.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import compress, count, filterfalse, repeat
from operator import is_not

_ABSENT = sentinel("_ABSENT")


def without_key[K, V](entries: Mapping[K, V], key: K) -> Mapping[K, V]:
    """Return a copy of the mapping without `key`, or the original mapping if `key` is absent."""
    if key not in entries:
        return entries
    rest = dict(entries)
    del rest[key]
    return rest


def without_keys[K, V](entries: Mapping[K, V], keys: Iterable[K]) -> Mapping[K, V]:
    """Return a copy of the mapping without these keys, or the original mapping if it has none of them."""
    present = {key for key in keys if key in entries}
    if not present:
        return entries
    rest = dict(entries)
    for key in present:
        del rest[key]
    return rest


def reuse_equal_values[K, V](before: Mapping[K, V], after: Mapping[K, V]) -> Mapping[K, V]:
    """Return `after` with the objects of `before` where they are equal, so that they do not count as changed."""
    return {key: before[key] if before.get(key, _ABSENT) == value else value for key, value in after.items()}


def find_changed_keys[K](before: Mapping[K, object], after: Mapping[K, object]) -> list[K]:
    """Return the keys that were added, removed or changed. Values are compared by identity."""
    if before is after:
        return []
    # this runs over all pods a dozen times per event, so use itertools to keep the loop in C
    changed = list(compress(after, map(is_not, map(before.get, after, repeat(_ABSENT)), after.values(), strict=False)))
    if len(before) + sum(key not in before for key in changed) > len(after):
        changed += filterfalse(after.__contains__, before)
    return changed


def find_changed_slices(before: Sequence[object], after: Sequence[object]) -> tuple[slice, slice]:
    """Return the slices of `before` and `after` that remain after trimming their common prefix and suffix."""
    shorter = min(len(before), len(after))
    head = next(compress(count(), map(is_not, before, after, strict=False)), shorter)
    tail = next(
        compress(range(shorter - head), map(is_not, reversed(before), reversed(after), strict=False)), shorter - head
    )
    return slice(head, len(before) - tail), slice(head, len(after) - tail)


class IncrementalCache[K, V]:
    """A cache of one computed value per key, recomputed only when the key's inputs change.

    Only the inputs and results of the last call are cached.
    """

    def __init__(self) -> None:
        self._inputs: tuple[Mapping[K, object], ...] = ()
        self._context: object = _ABSENT
        self._values: dict[K, V] = {}

    def update(
        self,
        compute: Callable[[K], V],
        keys: Mapping[K, object],
        *other_inputs: Mapping[K, object],
        context: object = None,
    ) -> Mapping[K, V]:
        """Return `{key: compute(key)}` in the order of `keys`, recomputing only the entries whose inputs changed.

        The cache keeps references to the arguments, so the caller must not modify them afterwards.

        compute: the function that computes one key's result. Its result must depend only on `context` and on that key's
            entries in `keys` and `other_inputs`.
        context: an input shared by all results, compared by equality.
        """
        inputs = (keys, *other_inputs)
        if context is not self._context and context != self._context:
            values = {key: compute(key) for key in keys}
        else:
            stale = [*find_changed_keys(*pair) for pair in zip(self._inputs, inputs, strict=True)]
            values = self._values.copy() if stale else self._values
            for key in dict.fromkeys(stale):
                if key in keys:
                    values[key] = compute(key)
                else:
                    values.pop(key, None)
            if keys is not self._inputs[0] and list(values) != list(keys):
                values = {key: values[key] for key in keys}
        self._inputs, self._context, self._values = inputs, context, values
        return values
