"""The journal format that preserves the reservation ledger across restarts of the accountant.

    <CRC-32 of the rest, 8 hex digits> {"schema":3,"lines":N}                     header; N entries were written with it
    <CRC-32 of the rest, 8 hex digits> {"uid":"...","reservation":{...}|null}     null: released; a pod's last line wins

A reservation is {"pod", "queue", "preemptible", "target", "seen", "expires", "generation", "behind"}; target and seen are
{"cpu_millis", "memory_bytes"}, expires is in Unix seconds. generation is omitted if it is unknown, and behind if it is
false.

The checksum detects corrupted lines. If a crash truncated the journal, the ledger is restored from the remaining lines.

Any change of the fields increments the schema number. Earlier schemas stay readable. Schema 1 has no header line and
no checksums. In schema 2, "generation" and "behind" may be missing.

A corrupt ledger is kept as `ledger.jsonl.damaged`, and one from a newer version as `ledger.jsonl.newer`. Growth then cannot be
checked for 35 seconds, or for `ledgerSeconds` if pods are not watched.
"""

import json
import zlib
from collections.abc import Mapping
from dataclasses import dataclass

from pinfold.errors import AgentError
from pinfold.parts.queues.accounting.ledger import Reservation
from pinfold.parts.queues.rules.resize_admission import CPUMemory
from pinfold.support.parsing.fields import Field, FieldError

_RESERVATION = {"pod", "queue", "preemptible", "target", "seen", "expires", "generation", "behind"}
SCHEMA = 3
_MAX_LINE = 16 * 1024
_CHECKSUM = 9  # bytes: eight hex digits and a space


def encode_reservation(reservation: Reservation) -> dict[str, object]:
    """Encode a reservation as the JSON object that `decode_reservation` reads."""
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
    """Decode a reservation. Raises FieldError, which names the invalid field."""
    fields = Field(value, path)
    fields.only(_RESERVATION)
    return Reservation(
        pod=fields["pod"].text(),
        queue=fields["queue"].text(),
        preemptible=bool(fields["preemptible"].boolean()),
        target=_decode_amounts(fields["target"]),
        seen=_decode_amounts(fields["seen"]),
        expires=fields["expires"].number(),
        generation=fields["generation"].count() if "generation" in fields else 0,
        behind="behind" in fields and bool(fields["behind"].boolean()),
    )


def _decode_amounts(fields: Field) -> CPUMemory:
    fields.only({"cpu_millis", "memory_bytes"})
    return CPUMemory(fields["cpu_millis"].count(), fields["memory_bytes"].count())


class _CorruptLineError(AgentError):
    """A journal line is corrupted."""


@dataclass(frozen=True, slots=True)
class JournalContent:
    """The readable contents of a journal, and the damage found in it."""

    found: Mapping[str, Reservation]  # reservations from the readable lines, by pod UID
    damage: tuple[str, ...]  # one error per damaged line
    torn: bool  # the last line is truncated
    newer_schema: int = 0  # set if a later version wrote the journal; nothing is read from it


def encode_head(lines: int) -> bytes:
    """Encode the header of a journal that is written with `lines` initial entries."""
    return _prefix_with_checksum({"schema": SCHEMA, "lines": lines})


def encode_line(uid: str, reservation: Reservation | None) -> bytes:
    """Encode a journal line that sets a pod's reservation, or releases it if `reservation` is None."""
    return _prefix_with_checksum(
        {"uid": uid, "reservation": None if reservation is None else encode_reservation(reservation)}
    )


def _prefix_with_checksum(value: Mapping[str, object]) -> bytes:
    text = json.dumps(value, separators=(",", ":")).encode()
    return b"%08x %s\n" % (zlib.crc32(text), text)


def read_journal(data: bytes) -> JournalContent:
    """Parse a journal, and return its readable reservations with any damage found."""
    found, damage = dict[str, Reservation](), list[str]()
    checked = not data.startswith(b"{")
    *lines, last = data.split(b"\n")
    if checked and _has_valid_checksum(last):  # only the final newline is missing
        lines.append(last)
        last = b""
    expected = 0
    for number, line in enumerate(lines, 1):
        try:
            text = _verify_line(line, has_checksum=checked)
            if checked and number == 1:
                head = Field(json.loads(text))
                if (schema := head["schema"].count()) > SCHEMA:
                    return JournalContent({}, (), False, schema)
                if schema < 2:
                    raise _CorruptLineError(f"unexpected header line in a journal of schema {schema}")
                expected = head["lines"].count()
            else:
                _apply_journal_entry(text, found)
        except (_CorruptLineError, FieldError, ValueError, RecursionError) as error:
            damage.append(f"line {number}: {error}")
    if checked and _has_valid_checksum(last[:-1]):
        damage.append(f"line {len(lines) + 1}: has a corrupted line ending")
    elif len(lines) < 1 + expected:
        damage.append(f"line {len(lines) + 1}: is missing or truncated")
    return JournalContent(found, tuple(damage), bool(last))


def _verify_line(line: bytes, *, has_checksum: bool) -> bytes:
    """Verify a line's length and checksum, and return its JSON text."""
    if len(line) > _MAX_LINE:
        raise _CorruptLineError(f"is longer than {_MAX_LINE} bytes")
    if not has_checksum:
        return line
    text = line[_CHECKSUM:]
    if line[:_CHECKSUM] != b"%08x " % zlib.crc32(text):
        raise _CorruptLineError("checksum mismatch")
    return text


def _has_valid_checksum(line: bytes) -> bool:
    try:
        _verify_line(line, has_checksum=True)
    except _CorruptLineError:
        return False
    return True


def _apply_journal_entry(entry_json: bytes, reservations: dict[str, Reservation]) -> None:
    fields = Field(json.loads(entry_json))
    fields.only({"uid", "reservation"})
    uid, reservation = fields["uid"].text(), fields.get("reservation")
    if reservation.present:
        reservations[uid] = decode_reservation(reservation.value, reservation.path)
    elif "reservation" in fields:
        reservations.pop(uid, None)
    else:
        raise reservation.error("is missing")


@dataclass(frozen=True, slots=True)
class LedgerHandover:
    """The reservations and the last pod resourceVersion that a leader passes to its successor."""

    reservations: Mapping[str, Reservation]
    pod_event: int  # the resourceVersion of the last pod event that the previous leader received; 0 if there was none


class HandoverError(AgentError):
    """A ledger handover cannot be decoded."""


def encode_handover(handover: LedgerHandover) -> bytes:
    """Encode a ledger handover: one line with the last pod resourceVersion, followed by the reservations as a journal."""
    lines = [encode_line(uid, each) for uid, each in handover.reservations.items()]
    return b"".join([b"%d\n" % handover.pod_event, encode_head(len(lines)), *lines])


def decode_handover(data: bytes) -> LedgerHandover:
    """Decode the output of `encode_handover`. Raises HandoverError if the data is corrupted or has a newer schema."""
    event, _, journal = data.partition(b"\n")
    content = read_journal(journal)
    if content.newer_schema:
        raise HandoverError(
            f"the ledger has schema {content.newer_schema}; this version of pinfold supports schemas up to {SCHEMA}"
        )
    if content.damage or not event.isdigit():
        raise HandoverError(f"the ledger handover is corrupted: {data[:40]!r}")
    return LedgerHandover(content.found, int(event))
