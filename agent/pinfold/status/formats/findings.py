"""Encodes a pod's findings for the status and the node service."""

from typing import cast

from pinfold.explain.rules.findings import Finding, FindingKind, Findings
from pinfold.model.status_keys import FindingEntry, FindingFields, OptionalFindingFields

_NO_TEXTS = frozendict.fromkeys(FindingFields.__annotations__, "")
_OTHER_KEYS = frozendict({FindingKind.RESIZE: "resizeMessage", FindingKind.SUSPENDED: "notPinned"})
_WITH_RESIZE_HINT = (FindingKind.UNPLACED, FindingKind.DEGRADED, FindingKind.RESIZE)  # their remedy has its own key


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
    """Return the keys that repeat the text of one finding. Most are named after its kind."""
    fields = dict(_NO_TEXTS)
    for kind, finding in findings.items():
        key = _OTHER_KEYS.get(kind, kind.key)
        if kind in _WITH_RESIZE_HINT:
            fields[key] = finding.message
            fields["resizeHint"] = finding.remedy or fields["resizeHint"]
        elif key in fields:
            fields[key] = str(finding)
        if kind is FindingKind.DEGRADED:
            fields["degradedReason"] = finding.reason
    return cast(FindingFields, fields)


def encode_optional_finding_fields(findings: Findings) -> OptionalFindingFields:
    """Return the same for the keys that are omitted if they are empty."""
    fields = {kind.key: str(findings[kind]) for kind in findings if kind.key in OptionalFindingFields.__optional_keys__}
    return cast(OptionalFindingFields, fields)
