"""The reservation ledger's journal <-> reservations, so that the ledger survives a restart of the accountant.

    <CRC-32 of the rest, 8 hex digits> {"schema":3,"lines":N}                     the first line; N others were written with it
    <CRC-32 of the rest, 8 hex digits> {"uid":"...","reservation":{...}|null}     null: it has ended; a pod's last line counts

A reservation is {"pod", "queue", "preemptible", "target", "seen", "expires", "generation", "behind"}; target and seen are
{"cpu_millis", "memory_bytes"}, expires is in Unix seconds. generation is missing where it is not known, behind where it is
false.

The checksum keeps a changed bit from passing for a reservation. A crash cuts the journal short; it then reads as the ledger was
before the missing lines.

Any change of the fields raises the schema number. Earlier schemas stay readable: 1 has neither the first line nor checksums,
and 2 exists with and without "generation" and "behind".
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from dataclasses import dataclass

from agent.errors import AgentError
from agent.formats.fields import Field, FieldError
from agent.queues.accounting.ledger import Reservation
from agent.queues.rules.resize_admission import CPUMemory

_RESERVATION = {"pod", "queue", "preemptible", "target", "seen", "expires", "generation", "behind"}
SCHEMA = 3
_MAX_LINE = 16 * 1024
_CHECKSUM = 9  # bytes: the digits and a blank


def encode_reservation(reservation: Reservation) -> dict[str, object]:
    """The JSON object that `decode_reservation` reads back."""
    return {
        "pod": reservation.pod,
        "queue": reservation.queue,
        "preemptible": reservation.preemptible,
        "target": reservation.target._asdict(),
        "seen": reservation.seen._asdict(),
        "expires": reservation.expires,
        **({"generation": reservation.generation} if reservation.generation else {}),
        **({"behind": True} if reservation.behind else {}),
    }


def decode_reservation(value: object, path: str) -> Reservation:
    """Raises FieldError naming the field."""
    fields = Field(value, path)
    fields.only(_RESERVATION)
    return Reservation(
        pod=fields["pod"].text(),
        queue=fields["queue"].text(),
        preemptible=bool(fields["preemptible"].boolean()),
        target=_amounts(fields["target"]),
        seen=_amounts(fields["seen"]),
        expires=fields["expires"].number(),
        generation=fields["generation"].count() if "generation" in fields else 0,
        behind="behind" in fields and bool(fields["behind"].boolean()),
    )


def _amounts(fields: Field) -> CPUMemory:
    fields.only({"cpu_millis", "memory_bytes"})
    return CPUMemory(fields["cpu_millis"].count(), fields["memory_bytes"].count())


class _DamageError(AgentError):
    """Why a line cannot be what was written."""


@dataclass(frozen=True, slots=True)
class JournalContent:
    """What a journal says, as far as it can be read."""

    found: Mapping[str, Reservation]  # by pod UID, what the lines that can be read say
    damage: tuple[str, ...]  # what is wrong, by line
    torn: bool  # the last one is cut short
    newer_schema: int = 0  # the schema of a journal that a later version wrote; nothing of it is read


def encode_head(lines: int) -> bytes:
    """The first line of a journal that begins with so many others."""
    return _checked({"schema": SCHEMA, "lines": lines})


def encode_line(uid: str, reservation: Reservation | None) -> bytes:
    """A pod's reservation, or its end."""
    return _checked({"uid": uid, "reservation": None if reservation is None else encode_reservation(reservation)})


def _checked(value: Mapping[str, object]) -> bytes:
    text = json.dumps(value, separators=(",", ":")).encode()
    return b"%08x %s\n" % (zlib.crc32(text), text)


def read_journal(data: bytes) -> JournalContent:
    """Everything that can be read, and whether that is all that was written."""
    found, damage = dict[str, Reservation](), list[str]()
    checked = not data.startswith(b"{")
    *lines, last = data.split(b"\n")
    if checked and _is_whole(last):  # nothing but its end is missing
        lines.append(last)
        last = b""
    promised = 0
    for number, line in enumerate(lines, 1):
        try:
            text = _text(line, checked=checked)
            if checked and number == 1:
                head = Field(json.loads(text))
                if (schema := head["schema"].count()) > SCHEMA:
                    return JournalContent({}, (), False, schema)
                if schema < 2:
                    raise _DamageError(f"schema {schema} has no such line")
                promised = head["lines"].count()
            else:
                _apply(text, found)
        except (_DamageError, FieldError, ValueError, RecursionError) as error:
            damage.append(f"line {number}: {error}")
    if checked and _is_whole(last[:-1]):
        damage.append(f"line {len(lines) + 1}: has another end than was written")
    elif len(lines) < 1 + promised:
        damage.append(f"line {len(lines) + 1}: is missing or cut short")
    return JournalContent(found, tuple(damage), bool(last))


def _text(line: bytes, *, checked: bool) -> bytes:
    """The JSON of a line."""
    if len(line) > _MAX_LINE:
        raise _DamageError(f"is longer than {_MAX_LINE} bytes")
    if not checked:
        return line
    text = line[_CHECKSUM:]
    if line[:_CHECKSUM] != b"%08x " % zlib.crc32(text):
        raise _DamageError("its checksum is that of something else")
    return text


def _is_whole(line: bytes) -> bool:
    try:
        _text(line, checked=True)
    except _DamageError:
        return False
    return True


def _apply(text: bytes, found: dict[str, Reservation]) -> None:
    fields = Field(json.loads(text))
    fields.only({"uid", "reservation"})
    uid, reservation = fields["uid"].text(), fields.get("reservation")
    if reservation.present:
        found[uid] = decode_reservation(reservation.value, reservation.path)
    elif "reservation" in fields:
        found.pop(uid, None)
    else:
        raise reservation.error("is missing")


@dataclass(frozen=True, slots=True)
class Handover:
    """What a former Lease holder passes to its successor."""

    reservations: Mapping[str, Reservation]
    pod_event: int  # the resourceVersion of the last pod event that it received; 0 if there was none


class HandoverError(AgentError):
    """A handover cannot be read."""


def encode_handover(handover: Handover) -> bytes:
    """Return the pod event on a line of its own, followed by a journal."""
    lines = [encode_line(uid, each) for uid, each in handover.reservations.items()]
    return b"".join([b"%d\n" % handover.pod_event, encode_head(len(lines)), *lines])


def decode_handover(data: bytes) -> Handover:
    """Raises HandoverError."""
    event, _, journal = data.partition(b"\n")
    content = read_journal(journal)
    if content.newer_schema:
        raise HandoverError(f"the ledger has schema {content.newer_schema}; this version reads up to {SCHEMA}")
    if content.damage or not event.isdigit():
        raise HandoverError(f"not a ledger: {data[:40]!r}")
    return Handover(content.found, int(event))
