"""An eviction as JSON, in the file `evictions` and in `pinfold status -o json`."""

import shlex
from collections.abc import Iterator
from typing import Any

from pinfold.model.eviction import CANCEL_REASON, Eviction, EvictionPhase, SavedUnit
from pinfold.model.status_keys import EvictionEntry, SavedUnitEntry
from pinfold.support.parsing.fields import Field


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
    """Encode an eviction for the file, which has more than the name of each client."""
    return {**encode_eviction(eviction), "clients": list(map(_encode_unit, eviction.clients))}


def migrate_eviction_to_schema_2(eviction: Field) -> None:
    """Move the clients to their own field. Schema 1 lists them in `idleUnits`, as "client NAME" or "enabled client NAME"."""
    idle_units, clients = [], []
    for entry in eviction.get("idleUnits").elements():
        prefix, _, name = entry.text().rpartition(" ")
        if prefix:
            clients.append(_encode_unit(SavedUnit(name, was_enabled=prefix == "enabled client")))
        else:
            idle_units.append(name)
    if isinstance(eviction.value, dict):
        eviction.value.update(idleUnits=idle_units, clients=clients)


def decode_eviction(field: Field) -> Eviction:
    """Decode the output of `encode_stored_eviction`. Raises FieldError, or ValueError for an unknown phase."""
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
        idle_units=tuple(name.text() for name in field["idleUnits"].elements()),
        clients=tuple(map(_decode_unit, field["clients"].elements())),
        phase=EvictionPhase(field["phase"].text()),
    )


def describe_pending_starts(eviction: EvictionEntry) -> Iterator[str]:
    """Say which units an encoded eviction will start, and how to cancel that."""
    units = eviction["units"]
    pending = [unit for unit in units if not unit["cancelled"]]
    if pending:
        yield f"started when it returns: {', '.join(unit['name'] for unit in pending)}"
        first = pending[0]
        command = "disable" if first["wasEnabled"] else "mask --runtime"
        yield f"to cancel that, run `systemctl {command} {shlex.quote(first['name'])}`" + (
            "; likewise, disable any other enabled unit, or use `mask --runtime`" if pending[1:] else ""
        )
    if pending and (clients := eviction["clients"]):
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
