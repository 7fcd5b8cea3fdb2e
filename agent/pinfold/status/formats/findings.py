"""Encodes a pod's findings for the status and the node service."""

from __future__ import annotations

from typing import cast

from pinfold.explain.rules.findings import Finding, FindingKind, Findings
from pinfold.model.status_keys import FindingEntry, FindingFields, OptionalFindingFields

_ABSENT = Finding(FindingKind.RESIZE, "")


def encode_finding(finding: Finding) -> FindingEntry:
    """Return one element of a pod's `findings`."""
    kind = finding.kind
    return {
        "kind": kind.key,
        "label": kind.label,
        "severity": str(kind.severity),
        "message": finding.message,
        "remedy": finding.remedy,
    }


def encode_finding_fields(findings: Findings) -> FindingFields:
    """Return the keys that repeat the text of one finding."""

    def get(kind: FindingKind) -> Finding:
        return findings.get(kind, _ABSENT)

    resize, unplaced, degraded = get(FindingKind.RESIZE), get(FindingKind.UNPLACED), get(FindingKind.DEGRADED)
    return {
        "resizeMessage": resize.message,
        "resizeHint": resize.remedy or unplaced.remedy or degraded.remedy,
        "unplaced": unplaced.message,
        "degraded": degraded.message,
        "degradedReason": degraded.reason,
        "misaligned": str(get(FindingKind.MISALIGNED)),
        "unbalanced": str(get(FindingKind.UNBALANCED)),
        "canExceedLimit": str(get(FindingKind.CAN_EXCEED_LIMIT)),
        "startedUnpinned": str(get(FindingKind.STARTED_UNPINNED)),
        "notApplied": str(get(FindingKind.NOT_APPLIED)),
        "unverified": str(get(FindingKind.UNVERIFIED)),
        "notPinned": str(get(FindingKind.SUSPENDED)) or str(get(FindingKind.NOT_PINNED)),
        "whyShared": str(get(FindingKind.WHY_SHARED)),
    }


def encode_optional_finding_fields(findings: Findings) -> OptionalFindingFields:
    """Return the same for the keys that are omitted if they are empty."""
    fields = {kind.key: str(findings[kind]) for kind in findings if kind.key in OptionalFindingFields.__optional_keys__}
    return cast("OptionalFindingFields", fields)
