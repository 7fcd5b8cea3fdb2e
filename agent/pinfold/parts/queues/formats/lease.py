"""Decodes and encodes Leases (coordination.k8s.io/v1) for leader election.

Fields that leader election does not use, such as labels, annotations and owners, are preserved.
"""

import json
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from pinfold.errors import BadInputError
from pinfold.support.parsing.fields import Field, FieldError

API = "coordination.k8s.io/v1"
MAX_BYTES = 256 * 1024
_MAX_TEXT = 4096


@dataclass(frozen=True, slots=True)
class LeaseRecord:
    """The fields of a Lease that leader election reads and writes."""

    holder: str  # holderIdentity; "" if no replica holds the Lease
    duration_seconds: int  # 0 if not set
    # acquired, renewed: RFC 3339 times by the holder's clock; informational only
    acquired: str
    renewed: str
    transitions: int  # how often the holder changed
    version: str = ""  # resourceVersion; "" before the Lease is created


class LeaseError(BadInputError):
    """The document is not a Lease."""

    hint = "inspect the Lease with `kubectl get lease -o yaml`, and delete it if another program wrote it"


def decode_lease(data: bytes) -> tuple[LeaseRecord, dict[str, object]]:
    """Decode a Lease. Return its leader election fields, and the whole object for a later `encode_lease` call.

    Raises LeaseError if the Lease is invalid.
    """
    try:
        document = json.loads(data)
        root = Field(document)
        if not isinstance(document, dict) or root.get("kind").text(_MAX_TEXT) != "Lease":
            raise root.get("kind").error("must be Lease")
        spec = root.get("spec")
        record = LeaseRecord(
            spec.get("holderIdentity").text(_MAX_TEXT),
            spec.get("leaseDurationSeconds").integer() or 0,
            spec.get("acquireTime").text(_MAX_TEXT),
            spec.get("renewTime").text(_MAX_TEXT),
            spec.get("leaseTransitions").integer() or 0,
            root.get("metadata").get("resourceVersion").text(_MAX_TEXT),
        )
    except (ValueError, RecursionError) as error:
        raise LeaseError(f"invalid JSON: {str(error)[:200]}") from error
    except FieldError as error:
        raise LeaseError(str(error)) from error
    if not record.version:
        raise LeaseError("metadata.resourceVersion: required")
    return record, document


def encode_lease(record: LeaseRecord, namespace: str, name: str, before: dict[str, object] | None = None) -> bytes:
    """Encode a Lease for a create or update request.

    before: the existing Lease object to update, or None to create one.

    If `record` has a resourceVersion, the API server rejects the update when another client has changed the Lease.
    """
    found = before or {"apiVersion": API, "kind": "Lease"}
    metadata, spec = found.get("metadata"), found.get("spec")
    version = {"resourceVersion": record.version} if record.version else {}
    acquired = {"acquireTime": record.acquired} if record.acquired else {}
    document = {
        **found,
        "metadata": {
            **(metadata if isinstance(metadata, dict) else {}),
            "name": name,
            "namespace": namespace,
            **version,
        },
        "spec": {
            **(spec if isinstance(spec, dict) else {}),
            "holderIdentity": record.holder,
            "leaseDurationSeconds": record.duration_seconds,
            **acquired,
            "renewTime": record.renewed,
            "leaseTransitions": record.transitions,
        },
    }
    return json.dumps(document).encode()


def micro_time(seconds: float, unlike: str = "") -> str:
    """Format a Unix time as a Kubernetes MicroTime.

    unlike: the Lease's previous timestamp. If the result would equal it, one microsecond is added, because other
        replicas detect a renewal only if the Lease changes.
    """
    moment = datetime.fromtimestamp(seconds, UTC)
    text = _format_micro_time(moment)
    return text if text != unlike else _format_micro_time(moment + timedelta(microseconds=1))


def _format_micro_time(timestamp: datetime) -> str:
    return timestamp.isoformat(timespec="microseconds").replace("+00:00", "Z")
