"""Checksum verification that is common to all kubelet checkpoint files.

The first matching rule gives the verdict:
1. unreadable: not exactly one JSON object, a field has the wrong JSON type, or both policyName and checksum are
   missing.
2. damaged: a non-zero checksum does not match, or a CPU set cannot be parsed. `checksum` covers the inline fields,
   in any layout and type name that a kubelet has used. `dataChecksum` covers `data`. Each is checked separately.
3. valid: a checksum matches.
4. unverified: there is no checksum; old kubelets wrote zero.

The content is not validated here, and parsing never depends on feature gates.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from pinfold.checkpoints.formats.kubelet.go_json import GoJSONError, Members, decode, encode, has_key, parse
from pinfold.checkpoints.formats.kubelet.go_types import (
    GoCPUSetError,
    GoFields,
    GoStruct,
    checksum,
    dump,
    string_checksum,
)
from pinfold.errors import BadInputError

MAX_BYTES = 16 << 20  # 500 pods with 10 containers each need less than 1 MiB


class ChecksumResult(StrEnum):
    """The result of verifying a checkpoint file."""

    VALID = "valid"
    UNVERIFIED = "unverified"
    DAMAGED = "damaged"
    UNREADABLE = "unreadable"


class CheckpointError(BadInputError):
    """A kubelet checkpoint file cannot be used for the requested operation."""


@dataclass(frozen=True, slots=True)
class Reading:
    """The content of a checkpoint file and the result of verifying it."""

    verdict: ChecksumResult
    version: str = ""  # "v1", "v2", ..., inferred from the content; empty if the file is unreadable
    # the newest format in the file, with the file's field names; None if the file is damaged or unreadable
    fields: Mapping[str, Any] | None = None
    why: str = ""  # a human-readable description of the problem
    inline_differs: bool = False  # the inline fields for older kubelets differ from `data`

    def content(self) -> Mapping[str, Any]:
        """Return the checkpoint's decoded fields. Raises CheckpointError if the file is damaged or unreadable."""
        if self.fields is None:
            raise CheckpointError(
                f"{self.verdict}: {self.why}",
                hint="the file was not changed; run `pinfold checkpoint verify` for details",
            )
        return self.fields


@dataclass(frozen=True, slots=True)
class Form:
    """The field layout of one version of a kubelet checkpoint file."""

    version: str
    type: GoStruct
    names: tuple[str, ...]  # the names that the Go type has had, current one first


def read_object(data: bytes) -> Members:
    """Parse the JSON object of a checkpoint file. Raises GoJSONError if the file is unreadable."""
    if len(data) > MAX_BYTES:
        raise GoJSONError(f"larger than {MAX_BYTES >> 20} MiB")
    members = parse(data)
    if not (has_key(members, "policyName") or has_key(members, "checksum")):
        raise GoJSONError("both policyName and checksum are missing")
    return members


def matching_form(forms: Iterable[Form], fields: Mapping[str, Any]) -> Form | None:
    """Return the first file layout (Form) under which the fields hash to their stored checksum, or None."""
    for form in forms:
        try:
            dumped = dump(form.type, {**fields, "checksum": 0})
        except GoCPUSetError:
            continue  # no kubelet could have computed a checksum for this
        if any(checksum(name, dumped) == fields["checksum"] for name in form.names):
            return form
    return None


def read_data(kind: GoStruct, text: str, empty: GoFields) -> GoFields:
    """Decode the `data` string of a checkpoint. Raises GoJSONError if it is invalid."""
    try:
        return decode(kind, parse(text.encode("utf-8")), empty)
    except GoJSONError as error:
        raise GoJSONError(f"data: {error}") from error


def data_matches(fields: Mapping[str, Any]) -> bool | None:
    """Return whether a checkpoint's `dataChecksum` matches its `data` field, or None if it has no `dataChecksum`."""
    stored: int = fields["dataChecksum"]
    return string_checksum(fields["data"]) == stored if stored else None


def seal(form: Form, content: GoFields) -> GoFields:
    """Return a copy of `content` with the `checksum` field that the kubelet expects for the file layout `form`."""
    return {**content, "checksum": checksum(form.names[0], dump(form.type, {**content, "checksum": 0}))}


def with_data(kind: GoStruct, inline: GoFields) -> GoFields:
    """Return the checkpoint fields plus `data` and `dataChecksum`, the two fields that newer kubelets read."""
    data = encode(kind, inline)
    return {**inline, "data": data, "dataChecksum": string_checksum(data)}
