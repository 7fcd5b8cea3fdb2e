"""An eviction as JSON, in the file `evictions` and in `pinfold status -o json`. 0.4.0 ignores the fields that it lacks."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import Any

from agent.formats.parsing.fields import Field
from agent.formats.status_types import EvictionEntry, SavedUnitEntry
from agent.model.eviction import CANCEL_REASON, Eviction, EvictionPhase, SavedUnit

# The file keeps schema 1 for a rollback: it lists each client among `idleUnits`, behind a prefix that no unit name can have.
_CLIENT_PREFIXES = {False: "client", True: "enabled client"}


def encode_eviction(eviction: Eviction) -> EvictionEntry:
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
        "units": list(map(_encode_unit, eviction.saved_units)),
        "idleUnits": list(eviction.idle_units),
        "clients": [client.name for client in eviction.clients],
        "phase": str(eviction.phase),
    }


def encode_stored_eviction(eviction: Eviction) -> dict[str, Any]:
    """Encode an eviction for the file."""
    encoded: dict[str, Any] = dict(encode_eviction(eviction))
    del encoded["clients"]
    encoded["idleUnits"] += [f"{_CLIENT_PREFIXES[client.was_enabled]} {client.name}" for client in eviction.clients]
    return encoded


def decode_eviction(field: Field) -> Eviction:
    """Decode the output of `encode_stored_eviction`. Raises FieldError, or ValueError for an unknown phase."""
    entries = [entry.text().rpartition(" ") for entry in field.get("idleUnits").elements()]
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
        units=tuple(map(_decode_unit, field.get("units").elements())),
        idle_units=tuple(name for prefix, _, name in entries if not prefix),
        clients=tuple(SavedUnit(name, prefix == _CLIENT_PREFIXES[True]) for prefix, _, name in entries if prefix),
        phase=EvictionPhase(field["phase"].text()),
    )


def describe_pending_starts(eviction: EvictionEntry) -> Iterator[str]:
    """Say which units an encoded eviction will start, and how to cancel that."""
    units = eviction.get("units", ())  # older agents do not send this field
    pending = [unit for unit in units if not unit["cancelled"]]
    if pending:
        yield f"started when it returns: {', '.join(unit['name'] for unit in pending)}"
        first = pending[0]
        command = "disable" if first["wasEnabled"] else "mask --runtime"
        yield f"to cancel that, run `systemctl {command} {shlex.quote(first['name'])}`" + (
            "; likewise, disable any other enabled unit, or use `mask --runtime`" if pending[1:] else ""
        )
    if pending and (clients := eviction.get("clients")):
        yield f"started then if they have failed: {', '.join(clients)}"
    if cancelled := [unit["name"] for unit in units if unit["cancelled"]]:
        yield f"not started, because {CANCEL_REASON}: {', '.join(cancelled)}"


def _encode_unit(unit: SavedUnit) -> SavedUnitEntry:
    return {"name": unit.name, "wasEnabled": unit.was_enabled, "cancelled": unit.is_cancelled}


def _decode_unit(field: Field) -> SavedUnit:
    return SavedUnit(field["name"].text(), bool(field["wasEnabled"].boolean()), bool(field["cancelled"].boolean()))


def _decode_seconds(field: Field) -> float:
    value = field.value
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 2**63:
        raise field.error("must be a number of seconds")
    return float(value)
