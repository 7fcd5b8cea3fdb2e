"""Tests for decoding and encoding Leases."""

import json
from typing import Any

import pytest

from pinfold.parts.queues.formats.lease import LeaseError, LeaseRecord, decode_lease, encode_lease, micro_time


def test_lease_update_preserves_unknown_fields() -> None:
    document = {
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": "queues", "namespace": "pinfold", "resourceVersion": "7", "labels": {"a": "b"}},
        "spec": {
            "holderIdentity": "b",
            "leaseDurationSeconds": 15,
            "acquireTime": "x",
            "renewTime": "y",
            "leaseTransitions": 2,
            "preferredHolder": "c",
        },
    }
    record, whole = decode_lease(json.dumps(document).encode())
    assert json.loads(encode_lease(record, "pinfold", "queues", whole)) == document


@pytest.mark.parametrize(
    ("document", "why"),
    [
        ([], "must be an object"),
        ({"kind": "ConfigMap"}, "must be Lease"),
        ({"kind": "Lease", "metadata": {"resourceVersion": 7}}, "must be a string"),
        ({"kind": "Lease"}, "resourceVersion: required"),
        ({"kind": "Lease", "spec": {"leaseDurationSeconds": "long"}}, "leaseDurationSeconds: must be an integer"),
    ],
)
def test_invalid_lease_error_names_the_field(document: Any, why: str) -> None:
    with pytest.raises(LeaseError, match=why):
        decode_lease(json.dumps(document).encode())
    with pytest.raises(LeaseError, match="invalid JSON"):
        decode_lease(b"{")


def test_lease_that_was_never_acquired_omits_acquire_time() -> None:
    made = json.loads(encode_lease(LeaseRecord("", 15, "", "now", 0), "pinfold", "queues"))
    assert made["metadata"] == {"name": "queues", "namespace": "pinfold"}
    assert made["spec"] == {"holderIdentity": "", "leaseDurationSeconds": 15, "renewTime": "now", "leaseTransitions": 0}


def test_each_renewal_changes_the_renew_time() -> None:
    text = micro_time(1_800_000_000.0)
    assert text == "2027-01-15T08:00:00.000000Z"
    assert micro_time(1_800_000_000.0, unlike=text) == "2027-01-15T08:00:00.000001Z"
