"""The state file `pinfold_state`: a `State` <-> two lines of JSON. The first is the header, the second the payload.

    {"schema":3,"bytes":<length of the payload>,"sha256":"<of the payload, as stored>"}
    {"schema":3,"epoch":...,"generation":...,...}

The header keeps this form in every schema to come, so that any program can tell a torn file from a newer one. The
schema number stands in both lines: a flipped digit in the header is damage, not a newer file. Any change of the
payload's fields is a new schema with a migration from the one before it. A field that the schema does not have was
written by hand, and the file is refused. checkpoints/pinfold_state/ has a file of every schema.
Sizes are bytes, sets are in kernel list format, times are Unix seconds; checkpoints/FORMATS.md lists the fields.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import fields as dataclass_fields
from dataclasses import replace
from typing import Any, TypeVar

from agent.errors import AgentError, BadInputError
from agent.formats.fields import Field, FieldError, integer, mapping, numbered, text
from agent.formats.json_text import JSONText, compact, encode_object, join_members, member
from agent.formats.pods import decode_pod, encode_pod
from agent.model.cpuset import CPUListError, CPUSet, NodeMask, format_list
from agent.model.derived import Derived
from agent.model.pod import Pod
from agent.model.state import (
    Affinity,
    Blocks,
    CPUState,
    Epoch,
    FirstGrant,
    Grants,
    MemoryBlock,
    MemoryState,
    MemoryTable,
    NUMANodeState,
    PodPhase,
    PodProblem,
    PodRecord,
    PolicyInForce,
    Resize,
    ResizeState,
    Shortfall,
    State,
)

E = TypeVar("E", PodPhase, ResizeState)
T = TypeVar("T")

SCHEMA = 3
MAX_BYTES = 64 << 20  # 1,000 pods with every field set are below 8 MiB
_HEADER = re.compile(rb'\{"schema":([1-9]\d{0,8}),"bytes":(\d{1,9}),"sha256":"([0-9a-f]{64})"\}', re.ASCII)


class DamagedStateError(AgentError):
    """The bytes are not what was written: torn, tampered with, or no state file at all."""

    hint = "the agent moves it aside and goes on with the previous generation; nothing is deleted"


class UnreadableStateError(AgentError):
    """The bytes are intact, but they say something this schema does not allow."""

    hint = "the agent moves it aside and goes on with the previous generation; nothing is deleted"


class NewerStateError(AgentError):
    """A newer program wrote this file. `state`: what this program can read of it, None where it cannot."""

    hint = "install the pinfold that wrote it, or go back: pinfold checkpoint export with that version, import with this one"

    def __init__(self, schema: int, state: State | None) -> None:
        super().__init__(f"written in schema {schema}, this program knows schema {SCHEMA}")
        self.schema = schema
        self.state = state


class GrantsEncoder:
    """Encodes grants, reusing the text of every pod whose grant is unchanged since the previous call."""

    def __init__(self) -> None:
        self._cpus: Derived[str, str] = Derived()
        self._memory: Derived[str, str] = Derived()

    def encode(self, grants: Grants) -> dict[str, JSONText]:
        """Return the members of `encode_grants` as text."""
        cpu, memory = grants.cpu, grants.memory
        entries = {
            "cpu": self._cpus.update(lambda uid: member(uid, encode_sets(cpu.entries[uid])), cpu.entries),
            "memory": self._memory.update(lambda uid: member(uid, _encode_held(memory.entries[uid])), memory.entries),
        }
        rest = encode_grants(Grants(replace(cpu, entries={}), replace(memory, entries={})))
        return {name: encode_object(rest[name] | {"entries": join_members(entries[name].values())}) for name in rest}


class StateEncoder:
    """Encodes states, reusing the text of every record and grant that is unchanged since the previous call."""

    def __init__(self) -> None:
        self._records: Derived[str, bytes] = Derived()
        self._uids: Derived[str, str] = Derived()
        self._grants = GrantsEncoder()

    def encode(self, state: State) -> bytes:
        """The whole file."""
        pods = state.pods
        texts = self._records.update(lambda uid: f",{compact(encode_record(uid, pods[uid]))}".encode("ascii"), pods)
        first, *others = texts.values() or [b""]
        # hashed in parts, so that a large state is copied only once
        payload = (self._head(state)[:-1].encode("ascii"), b',"pods":[', first.removeprefix(b","), *others, b"]}")
        digest = hashlib.sha256()
        for part in payload:
            digest.update(part)
        header = compact({"schema": SCHEMA, "bytes": sum(map(len, payload)), "sha256": digest.hexdigest()})
        return b"".join((header.encode("ascii"), b"\n", *payload, b"\n"))

    def _head(self, state: State) -> str:
        """The payload without `pods`."""
        uids = self._uids.update(lambda name: member(name, state.manifest_uids[name]), state.manifest_uids)
        head = {
            "schema": SCHEMA,
            "epoch": str(state.epoch),
            "generation": state.generation,
            "boot_id": state.boot_id,
            "policy": _encode_policy(state.policy),
            **self._grants.encode(state.grants),
            "manifest_uids": join_members(uids.values()),
        }
        return encode_object(head)


def encode(state: State) -> bytes:
    """The whole file of a state."""
    return StateEncoder().encode(state)


def decode(data: bytes) -> State:
    """The state in a file.

    Raises DamagedStateError, UnreadableStateError (naming the field) and NewerStateError.
    """
    schema, payload = _verify(data)
    if schema > SCHEMA:
        raise NewerStateError(schema, _readable_part(payload))
    try:
        for older in range(schema, SCHEMA):
            _MIGRATIONS[older](payload)
        return _decode_state(payload, strict=True)
    except BadInputError as error:
        raise UnreadableStateError(f"intact, but not of schema {schema}: {error}") from error


def _verify(data: bytes) -> tuple[int, Any]:
    """The schema and the parsed payload of an intact file; an empty payload for a newer one that is not."""
    if len(data) > MAX_BYTES:
        raise DamagedStateError(f"larger than {MAX_BYTES >> 20} MiB")
    line, _, rest = data.partition(b"\n")
    header = _HEADER.fullmatch(line)
    if header is None:
        raise DamagedStateError("does not begin with the header of a state file")
    schema, length, digest = int(header[1]), int(header[2]), header[3].decode()
    payload, end = rest[:length], rest[length:]
    intact = len(payload) == length and end == b"\n" and hashlib.sha256(payload).hexdigest() == digest
    if not intact and schema > SCHEMA:
        return schema, {}  # whatever is wrong with it, it is not ours to judge or to move
    if not intact:
        whole = len(payload) == length and end == b"\n"
        why = "the payload does not match the header's SHA-256" if whole else "cut off, or longer than the header says"
        raise DamagedStateError(why)
    try:
        parsed = json.loads(payload)
    except (ValueError, RecursionError) as error:
        raise UnreadableStateError(f"intact, but not JSON: {error}") from error
    if isinstance(parsed, dict) and parsed.get("schema") != schema:
        raise DamagedStateError(f"header says schema {schema}, payload {parsed.get('schema')}")
    return schema, parsed


def _from_1_to_2(payload: object) -> None:
    """Schema 2 knows from which text of its manifest a pod came; "" is followed as a source without manifests is."""
    for pod in Field(payload)["pods"].elements():
        if isinstance(pod.value, dict):
            pod.value.setdefault("fingerprint", "")


def _from_2_to_3(payload: object) -> None:
    """Schema 3 knows what is in force beside what is allocated; a resize of schema 2 had never begun."""
    for pod in Field(payload)["pods"].elements():
        if isinstance(pod.value, dict) and isinstance(resize := pod.value.get("resize"), dict):
            resize.setdefault("error", "")
            resize.setdefault("generation", 2)
            resize.setdefault("shortfall", [])


_MIGRATIONS: Mapping[int, Callable[[object], None]] = {1: _from_1_to_2, 2: _from_2_to_3}


def _readable_part(payload: object) -> State | None:
    """What this program understands of a newer payload: unknown fields of the state, its policy and its pods are left out,
    anything else that is unknown gives None."""
    try:
        return _decode_state(payload, strict=False)
    except BadInputError:
        return None


_POLICY = frozenset(field.name for field in dataclass_fields(PolicyInForce))
_STATE = frozenset(
    {"schema", "epoch", "generation", "boot_id", "policy", "cpu", "memory", "manifest_uids", "pods"},
)


def _encode_policy(policy: PolicyInForce) -> dict[str, Any]:
    return {
        "cpu_policy": policy.cpu_policy,
        "cpu_options": dict(policy.cpu_options),
        "online": str(policy.online),
        "reserved_cpus": str(policy.reserved_cpus),
        "memory_policy": policy.memory_policy,
        "reserved_memory": {str(node): dict(amounts) for node, amounts in policy.reserved_memory.items()},
        "topology_policy": policy.topology_policy,
        "topology_scope": policy.topology_scope,
        "topology_options": dict(policy.topology_options),
    }


def _decode_state(payload: object, *, strict: bool) -> State:
    top = Field(payload)
    if strict:
        top.only(_STATE)
    pods: dict[str, PodRecord] = {}
    for record in top["pods"].elements():
        uid = record["uid"].text()
        if uid in pods:
            raise record["uid"].error(f"{uid} is there twice")
        pods[uid] = decode_record(record, strict=strict)
    return State(
        epoch=Epoch.parse(top["epoch"].text()),
        generation=top["generation"].count(),
        boot_id=top["boot_id"].text(),
        policy=_decode_policy(top["policy"], strict=strict),
        grants=decode_grants(top["cpu"].value, top["memory"].value),
        pods=pods,
        manifest_uids=top["manifest_uids"].mapping(text),
    )


def _decode_policy(policy: Field, *, strict: bool) -> PolicyInForce:
    if strict:
        policy.only(_POLICY)
    return PolicyInForce(
        cpu_policy=policy["cpu_policy"].text(),
        cpu_options=policy["cpu_options"].mapping(text),
        online=policy["online"].decoded(decode_set),
        reserved_cpus=policy["reserved_cpus"].decoded(decode_set),
        memory_policy=policy["memory_policy"].text(),
        reserved_memory=policy["reserved_memory"].decoded(
            lambda value, path: numbered(value, path, lambda amounts, at: mapping(amounts, at, integer))
        ),
        topology_policy=policy["topology_policy"].text(),
        topology_scope=policy["topology_scope"].text(),
        topology_options=policy["topology_options"].mapping(text),
    )


_RECORD = frozenset(field.name for field in dataclass_fields(PodRecord)) | {"uid"}
_FIRST, _RESIZE, _SHORTFALL, _AFFINITY, _PROBLEM = (
    frozenset(field.name for field in dataclass_fields(kind))
    for kind in (FirstGrant, Resize, Shortfall, Affinity, PodProblem)
)


def encode_record(uid: str, record: PodRecord) -> dict[str, Any]:
    """The record as an element of the state's `pods`; what is not set is left out."""
    resize, first = record.resize, record.first
    encoded: dict[str, Any] = {
        "uid": uid,
        "phase": record.phase,
        "admitted_seconds": record.admitted_seconds,
        "source": record.source,
        "fingerprint": record.fingerprint,
        "pod": encode_pod(record.pod),
        "first": {
            "cpus": encode_sets(first.cpus),
            "memory": _encode_held(first.memory),
        },
    }
    if first.pod_cpus is not None:
        encoded["first"]["pod_cpus"] = str(first.pod_cpus)
    if first.pod_memory is not None:
        encoded["first"]["pod_memory"] = encode_blocks(first.pod_memory)
    if resize != Resize():
        encoded["resize"] = _encode_resize(resize)
    if record.affinities:
        encoded["affinities"] = {name: _encode_affinity(hint) for name, hint in record.affinities.items()}
    for name, mark in (("unplaced", record.unplaced), ("degraded", record.degraded)):
        if mark is not None:
            encoded[name] = {"reason": mark.reason, "message": mark.message}
    return encoded


def _encode_resize(resize: Resize) -> dict[str, Any]:
    encoded: dict[str, Any] = {
        "state": resize.state,
        "reason": resize.reason,
        "message": resize.message,
        "since_seconds": resize.since_seconds,
        "error": resize.error,
        "generation": resize.generation,
        "shortfall": [
            {"resource": lack.resource, "amount": lack.amount, "nodes": format_list(lack.nodes)}
            for lack in resize.shortfall
        ],
    }
    for name, pod in (("desired", resize.desired), ("actual", resize.actual)):
        if pod is not None:
            encoded[name] = encode_pod(pod)
    return encoded


def _encode_affinity(hint: Affinity) -> dict[str, Any]:
    return {"nodes": None if hint.nodes is None else format_list(hint.nodes), "preferred": hint.preferred}


def decode_record(fields: Field, *, strict: bool) -> PodRecord:
    """What `encode_record` wrote. strict: refuse unknown fields. Raises BadInputError naming the field."""
    if strict:
        fields.only(_RECORD)
    return PodRecord(
        pod=_decode_pod(fields["pod"]),
        phase=_member(PodPhase, fields["phase"]),
        admitted_seconds=fields["admitted_seconds"].number(),
        source=fields["source"].text(),
        fingerprint=fields["fingerprint"].text(),
        first=_decode_first(fields["first"]),
        resize=_optional(fields, "resize", _decode_resize) or Resize(),
        affinities={name: _decode_affinity(each) for name, each in fields.get("affinities").entries()},
        unplaced=_optional(fields, "unplaced", _decode_problem),
        degraded=_optional(fields, "degraded", _decode_problem),
    )


def _optional(fields: Field, name: str, decode: Callable[[Field], T]) -> T | None:
    """A member that is left out where there is nothing to say."""
    return decode(fields[name]) if name in fields else None


def _member(kind: type[E], field: Field) -> E:
    try:
        return kind(field.text())
    except ValueError:
        raise field.error(f"{field.value!r} is none of {', '.join(kind)}") from None


def _decode_pod(field: Field) -> Pod:
    if not isinstance(field.value, dict):
        raise field.error("must be an object")
    return decode_pod(field.value)


def _decode_first(first: Field) -> FirstGrant:
    first.only(_FIRST)
    return FirstGrant(
        cpus=first["cpus"].mapping(decode_set),
        memory=first["memory"].mapping(decode_blocks),
        pod_cpus=_optional(first, "pod_cpus", lambda field: field.decoded(decode_set)),
        pod_memory=_optional(first, "pod_memory", lambda field: field.decoded(decode_blocks)),
    )


def _decode_resize(resize: Field) -> Resize:
    resize.only(_RESIZE)
    return Resize(
        state=_member(ResizeState, resize["state"]),
        reason=resize["reason"].text(),
        message=resize["message"].text(),
        desired=_optional(resize, "desired", _decode_pod),
        since_seconds=resize["since_seconds"].number(),
        actual=_optional(resize, "actual", _decode_pod),
        error=resize["error"].text(),
        generation=resize["generation"].count(),
        shortfall=tuple(map(_decode_shortfall, resize["shortfall"].elements())),
    )


def _decode_shortfall(lack: Field) -> Shortfall:
    lack.only(_SHORTFALL)
    return Shortfall(lack["resource"].text(), lack["amount"].count(), lack["nodes"].decoded(decode_nodes))


def _decode_affinity(affinity: Field) -> Affinity:
    affinity.only(_AFFINITY)
    if "nodes" not in affinity:
        raise affinity.get("nodes").error("is missing")
    nodes = affinity.get("nodes")  # null means any node
    return Affinity(nodes.decoded(decode_nodes) if nodes.present else None, bool(affinity["preferred"].boolean()))


def _decode_problem(problem: Field) -> PodProblem:
    problem.only(_PROBLEM)
    return PodProblem(problem["reason"].text(), problem["message"].text())


_TABLE = frozenset({"total", "system_reserved", "allocatable", "reserved", "free"})
_NODE = frozenset({"assignments", "cells", "memory"})
_BLOCK = frozenset({"type", "size", "nodes"})
_CPU = frozenset({"default", "entries", "pod_entries"})
_MEMORY = frozenset({"machine", "entries", "pod_entries"})


def encode_sets(sets: Mapping[str, CPUSet]) -> dict[str, str]:
    """container -> set as text."""
    return {name: str(cpus) for name, cpus in sets.items()}


def encode_blocks(blocks: Blocks) -> list[dict[str, Any]]:
    """Blocks in their order."""
    return [{"type": block.type, "size": block.size, "nodes": format_list(block.nodes)} for block in blocks]


def encode_grants(grants: Grants) -> dict[str, Any]:
    """The fields `cpu` and `memory` of the state file."""
    cpu, memory = grants.cpu, grants.memory
    return {
        "cpu": {
            "default": str(cpu.default),
            "entries": {uid: encode_sets(sets) for uid, sets in cpu.entries.items()},
            "pod_entries": encode_sets(cpu.pod_entries),
        },
        "memory": {
            "machine": {str(node): _encode_node(state) for node, state in memory.machine.items()},
            "entries": {uid: _encode_held(held) for uid, held in memory.entries.items()},
            "pod_entries": {uid: encode_blocks(blocks) for uid, blocks in memory.pod_entries.items()},
        },
    }


def _encode_held(held: Mapping[str, Blocks]) -> dict[str, Any]:
    return {name: encode_blocks(blocks) for name, blocks in held.items()}


def _encode_node(state: NUMANodeState) -> dict[str, Any]:
    return {
        "assignments": state.assignments,
        "cells": format_list(state.cells),
        "memory": {
            kind: {
                "total": table.total,
                "system_reserved": table.system_reserved,
                "allocatable": table.allocatable,
                "reserved": table.reserved,
                "free": table.free,
            }
            for kind, table in state.memory.items()
        },
    }


def decode_set(value: object, path: str) -> CPUSet:
    """A CPU set in kernel list format. Raises FieldError."""
    try:
        return CPUSet.parse(text(value, path))
    except CPUListError as error:
        raise FieldError(path, str(error)) from error


def decode_nodes(value: object, path: str) -> NodeMask:
    """A set of NUMA nodes in kernel list format. Raises FieldError."""
    return decode_set(value, path).mask


def decode_sets(value: object, path: str) -> dict[str, CPUSet]:
    """container -> set. Raises FieldError."""
    return mapping(value, path, decode_set)


def decode_blocks(value: object, path: str) -> Blocks:
    """A list of blocks. Raises FieldError."""
    if value is None:
        raise FieldError(path, "must be a list, not null")
    return tuple(_decode_block(each) for each in Field(value, path).elements())


def _decode_block(block: Field) -> MemoryBlock:
    block.only(_BLOCK)
    return MemoryBlock(block["type"].text(), block["size"].count(), block["nodes"].decoded(decode_nodes))


def decode_grants(cpu: object, memory: object) -> Grants:
    """What `encode_grants` wrote. Raises FieldError, naming the field."""
    cpus, mem = Field(cpu, "cpu"), Field(memory, "memory")
    cpus.only(_CPU)
    mem.only(_MEMORY)
    return Grants(
        cpu=CPUState(
            default=cpus["default"].decoded(decode_set),
            entries=cpus["entries"].mapping(decode_sets),
            pod_entries=cpus["pod_entries"].mapping(decode_set),
        ),
        memory=MemoryState(
            machine=mem["machine"].decoded(lambda value, path: numbered(value, path, _decode_node)),
            entries=mem["entries"].mapping(lambda value, path: mapping(value, path, decode_blocks)),
            pod_entries=mem["pod_entries"].mapping(decode_blocks),
        ),
    )


def _decode_node(value: object, path: str) -> NUMANodeState:
    node = Field(value, path)
    node.only(_NODE)
    return NUMANodeState(
        assignments=node["assignments"].count(),
        cells=node["cells"].decoded(decode_nodes),
        memory=node["memory"].mapping(_decode_table),
    )


def _decode_table(value: object, path: str) -> MemoryTable:
    table = Field(value, path)
    table.only(_TABLE)
    return MemoryTable(**{name: table[name].count() for name in _TABLE})
