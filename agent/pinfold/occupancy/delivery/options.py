"""Options and errors shared by the writers of the NodeResourceTopology object and the pod annotations."""

import json
from dataclasses import dataclass
from http import HTTPStatus

from pinfold.errors import AgentError
from pinfold.support.kube.client import StatusError

MANAGER = "pinfold"
MAX_ANSWER = 64 << 10


@dataclass(frozen=True, slots=True)
class WriterOptions:
    """Options that select what is written to Kubernetes, and limit the write rate."""

    topology: bool = True
    placement: bool = True
    unplaced: bool = False
    status: bool = False  # write the heartbeat and the status annotations
    pods_fingerprint: bool = False
    running_pods_only: bool = False  # include only running pods in the fingerprint
    sparse_numa_ids: bool = False  # write the topology object even with NUMA ID gaps, which break some schedulers
    force: bool = False  # overwrite the values of another writer
    resync_seconds: float = 0.0  # interval between reads of the current objects; 0 reads them only once
    topology_interval_seconds: float = 0.2  # minimum interval between writes of the topology object
    topology_burst: int = 5  # writes allowed before that interval applies
    # delay of one extra write after the last change, which makes a caching scheduler retry its pending pods
    settled_seconds: float = 10.0
    pods_per_second: float = 50.0
    # how long a shortage lasts before the pod is annotated, so that a wait for a neighbor's decrease causes no write
    delay_seconds: float = 10.0
    # how long a new pod without exclusive resources waits for its first annotations, and again once it runs
    start_seconds: float = 3.0
    # how long the pod watch gets to show a write, before another value that it shows counts as another program's
    watch_lag_seconds: float = 5.0


class WriterConflictError(AgentError):
    """Another program writes the same Kubernetes object or annotation as pinfold."""

    hint = "only one writer is supported: stop the other exporter, or set reports.kubernetes.force"


def is_pod_update_denied(error: StatusError) -> bool:
    """Return whether an update was rejected because of that pod, so that other pods can still be updated.

    An admission webhook chooses its own status code. The API server answers 500 if it cannot reach the webhook.
    Only its message tells these cases apart.
    """
    text = str(error)
    if any(mark in text for mark in ("admission webhook", "failed calling webhook", "denied request")):
        return True
    if error.status == HTTPStatus.FORBIDDEN:  # an admission plugin, unless it is RBAC
        return "is forbidden" in text and "cannot patch resource" not in text
    is_invalid = error.status == HTTPStatus.UNPROCESSABLE_ENTITY and "annotations" in text  # they would be too long
    return is_invalid or error.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)


def encode_body(value: object) -> bytes:
    """Encode a request body as compact JSON."""
    return json.dumps(value, separators=(",", ":")).encode()
