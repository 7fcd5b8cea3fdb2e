"""The isolation level of a container's CPUs (KEP-5526)."""

from enum import StrEnum


class Isolation(StrEnum):
    """The pool that a container's CPUs come from: the node's shared pool, the pod shared pool, or exclusive CPUs."""

    HOST = "host"
    POD = "pod"
    CONTAINER = "container"

    @property
    def words(self) -> str:
        """The label for this isolation level in command output."""
        return {"host": "shared", "pod": "pod shared pool", "container": "exclusive"}[self]
