"""What the parts of a report in Kubernetes have in common: the topology object and the placement annotations."""

from __future__ import annotations

import json
from dataclasses import dataclass

from agent.errors import AgentError

MANAGER = "pinfold"
MAX_ANSWER = 64 << 10
MAX_LIST = 64 << 20


@dataclass(frozen=True, slots=True)
class WriterOptions:
    """What is written, and how often at most."""

    topology: bool = True
    placement: bool = True
    unplaced: bool = False
    status: bool = False  # a heartbeat, and the status annotations of the report
    pods_fingerprint: bool = False
    running_pods_only: bool = False  # in the fingerprint
    sparse_numa_ids: bool = False  # write the topology object although it harms some schedulers
    force: bool = False  # overwrite the values of another writer
    resync_seconds: float = 0.0  # between two reads of what is there, 0 for none after the first
    topology_interval_seconds: float = 0.2  # between two writes of the topology object, after
    topology_burst: int = 5  # so many at once
    # after the last change the object is written once more, for a scheduler with a cache tries waiting pods only then
    settled_seconds: float = 10.0
    pods_per_second: float = 50.0


class ForeignWriterError(AgentError):
    """Another program writes the same object."""

    hint = "let one of the two write it: stop the other exporter, or set reports.kubernetes.force"


def encode_body(value: object) -> bytes:
    """The body of a request."""
    return json.dumps(value, separators=(",", ":")).encode()
