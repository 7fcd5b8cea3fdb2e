"""What one copy of the host's queues has computed for each pod, and passes on to the next copy.

The accountant changes after every report, but rarely in a way that matters to a waiting pod.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Generic, TypeVar

from agent.model.pod import Pod

_V = TypeVar("_V")
_Entries = dict[tuple[int, Hashable], tuple[Pod, _V]]


class PodCache(Generic[_V]):
    """Results by the identity of a pod. Thread-safe: a result may be computed twice, but is then the same.

    earlier: the cache whose results are still valid. Those that are not used are forgotten by the next one.
    """

    def __init__(self, earlier: PodCache[_V] | None = None) -> None:
        self._entries: _Entries[_V] = {}
        self._inherited: _Entries[_V] = {}
        if earlier is not None:
            self._inherited = earlier._entries or earlier._inherited

    def get(self, pod: Pod, inputs: Hashable, compute: Callable[[], _V]) -> _V:
        """Return the result for a pod and the other inputs of `compute`."""
        key = (id(pod), inputs)  # keeping the pod prevents the reuse of its ID
        entry = self._entries.get(key)
        if entry is None:
            entry = self._entries[key] = self._inherited.get(key) or (pod, compute())
        return entry[1]
