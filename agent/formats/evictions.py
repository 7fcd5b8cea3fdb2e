"""An eviction as JSON, in the file `evictions` and in `pinfold status -o json`."""

from __future__ import annotations

from typing import Any

from agent.formats.fields import Field
from agent.model.eviction import Eviction, EvictionPhase


def encode_eviction(eviction: Eviction) -> dict[str, Any]:
    """Encode an eviction."""
    return {
        "pod": eviction.pod,
        "queue": eviction.queue,
        "uid": eviction.uid,
        "admittedSeconds": eviction.admitted_seconds,
        "reclaimer": eviction.reclaimer,
        "reclaimerQueue": eviction.reclaimer_queue,
        "rule": eviction.rule,
        "message": eviction.message,
        "decidedSeconds": eviction.decided_seconds,
        "inputs": eviction.inputs,
        "graceSeconds": eviction.grace_seconds,
        "signalledSeconds": eviction.signalled_seconds,
        "service": eviction.service,
        "phase": str(eviction.phase),
    }


def decode_eviction(field: Field) -> Eviction:
    """Decode the output of `encode_eviction`. Raises FieldError, or ValueError for an unknown phase."""
    return Eviction(
        pod=field["pod"].text(),
        queue=field["queue"].text(),
        uid=field["uid"].text(),
        admitted_seconds=_decode_seconds(field["admittedSeconds"]),
        reclaimer=field["reclaimer"].text(),
        reclaimer_queue=field["reclaimerQueue"].text(),
        rule=field["rule"].text(),
        message=field["message"].text(),
        decided_seconds=_decode_seconds(field["decidedSeconds"]),
        inputs=field["inputs"].text(),
        grace_seconds=int(_decode_seconds(field["graceSeconds"])),
        signalled_seconds=_decode_seconds(field["signalledSeconds"]),
        service=field["service"].text(),
        phase=EvictionPhase(field["phase"].text()),
    )


def _decode_seconds(field: Field) -> float:
    value = field.value
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 2**63:
        raise field.error("must be a number of seconds")
    return float(value)
