"""The problems of a node that commands select from its status."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Self


class ProblemKind(StrEnum):
    """What a problem is about. The values are part of `status -o json`."""

    CONFIGURATION = "configuration"  # a setting is ignored, or the files differ from the running configuration
    REPORTS = "reports"  # reports are not delivered
    CPU_TOKENS = "cpuTokens"  # the device plugin does not advertise them
    CPU_CONFLICT = "cpuConflict"  # a host unit shares exclusive CPUs
    QUEUES = "queues"  # a mistake in the queue objects, or a pod that is unchecked or beyond its queue's bounds
    POD_METADATA = "podMetadata"  # a label or an annotation of a pod has no effect
    MEMORY = "memory"  # a NUMA node is full, or pinned memory is not confined to its NUMA nodes
    OTHER = "other"


class Problem(str):
    """The message of a problem, with the fields by which commands select it. A plain string has the kind OTHER.

    pods: the "namespace/name" of each pod that is affected.
    """

    __slots__ = ("kind", "pods")
    kind: ProblemKind
    pods: tuple[str, ...]

    def __new__(cls, message: str, kind: ProblemKind = ProblemKind.OTHER, pods: Iterable[str] = ()) -> Self:
        problem = super().__new__(cls, message)
        problem.kind, problem.pods = kind, tuple(pods)
        return problem

    def with_hint(self, hint: str) -> Problem:
        """Return the same problem, with a hint after its message."""
        return Problem(f"{self} ({hint})", self.kind, self.pods)
