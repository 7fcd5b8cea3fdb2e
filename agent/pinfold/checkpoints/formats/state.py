"""Encodes and decodes the state file `pinfold_state`: two lines of JSON, a header and a payload.

    {"schema":5,"bytes":<length of the payload>,"sha256":"<of the payload, as stored>"}
    {"schema":5,"epoch":...,"generation":...,...}

The header format is the same in every schema, so any version can distinguish a torn write from a newer file. The
schema number is in both lines, so a corrupted digit in the header is detected as damage. Any change to the
payload's fields requires a new schema and a migration from the previous one. An unknown field means that the file
was edited by hand, and the file is rejected.

Sizes are in bytes, sets use the kernel's list format, and times are Unix seconds. checkpoints/FORMATS.md lists the
fields, and checkpoints/pinfold_state/ has a sample of every schema.
"""

import hashlib
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import fields as dataclass_fields
from dataclasses import replace
from typing import Any

from pinfold.errors import AgentError, BadInputError
from pinfold.model.cpuset import CPUListError, CPUSet, NodeMask, format_list
from pinfold.model.derived import IncrementalCache
from pinfold.model.pod import Pod
from pinfold.model.state import (
    Affinity,
    Blocks,
    ContainerStart,
    CPUState,
    Epoch,
    FirstGrant,
    Grants,
    MemoryBlock,
    MemoryState,
    MemoryTable,
    NUMANodeState,
    Obligation,
    PodPhase,
    PodProblem,
    PodRecord,
    PolicyInForce,
    Resize,
    ResizeState,
    Shortfall,
    State,
)
from pinfold.pods.formats.stored_pods import decode_stored_pod, encode_stored_pod, migrate_facts
from pinfold.policies.pods.source_kinds import KUBELET_SOURCES
from pinfold.support.parsing.fields import Field, FieldError, integer, mapping, numbered, text
from pinfold.support.parsing.json_text import JSONText, compact, encode_member, encode_object, join_object_members

SCHEMA = 5
MAX_BYTES = 64 << 20  # 1,000 pods with every field set need less than 8 MiB
_HEADER = re.compile(rb'\{"schema":([1-9]\d{0,8}),"bytes":(\d{1,9}),"sha256":"([0-9a-f]{64})"\}(?:\n|\Z)', re.ASCII)


class DamagedStateError(AgentError):
    """The state file is truncated, modified, or not a state file at all."""

    hint = "the agent renames the file and falls back to the previously saved state; nothing is deleted"


class UnreadableStateError(AgentError):
    """The state file's checksum matches, but its content is invalid for its schema."""

    hint = "the agent renames the file and falls back to the previously saved state; nothing is deleted"


class NewerStateError(AgentError):
    """A newer pinfold version wrote the state file.

    state: the part of the state that this version can decode, or None.
    """

    hint = "install the pinfold version that wrote the file, or a later one"

    def __init__(self, schema: int, state: State | None) -> None:
        super().__init__(f"the file has schema {schema}, but this version supports only up to schema {SCHEMA}")
        self.schema = schema
        self.state = state


class GrantsEncoder:
    """An encoder for the node's CPU and memory allocations. It caches the JSON text of each unchanged pod."""

    def __init__(self) -> None:
        self._cpus: IncrementalCache[str, str] = IncrementalCache()
        self._memory: IncrementalCache[str, str] = IncrementalCache()

    def encode(self, grants: Grants) -> dict[str, JSONText]:
        """Return the state file's `cpu` and `memory` fields, each already encoded as JSON text."""
        cpu, memory = grants.cpu, grants.memory
        entries = {
            "cpu": self._cpus.update(lambda uid: encode_member(uid, encode_sets(cpu.entries[uid])), cpu.entries),
            "memory": self._memory.update(
                lambda uid: encode_member(uid, encode_container_memory(memory.entries[uid])), memory.entries
            ),
        }
        rest = encode_grants(Grants(replace(cpu, entries={}), replace(memory, entries={})))
        return {
            name: encode_object(rest[name] | {"entries": join_object_members(entries[name].values())}) for name in rest
        }


class StateEncoder:
    """An encoder for state files that caches the JSON text of each unchanged pod record and grant."""

    def __init__(self) -> None:
        self._records: IncrementalCache[str, bytes] = IncrementalCache()
        self._uids: IncrementalCache[str, str] = IncrementalCache()
        self._grants = GrantsEncoder()

    def encode(self, state: State) -> bytes:
        """Encode the complete state file."""
        pods = state.pods
        texts = self._records.update(lambda uid: f",{compact(encode_record(uid, pods[uid]))}".encode("ascii"), pods)
        first, *others = texts.values() or [b""]
        # hashed in parts, so that a large state is copied only once
        payload = (
            self._encode_without_pods(state)[:-1].encode("ascii"),
            b',"pods":[',
            first.removeprefix(b","),
            *others,
            b"]}",
        )
        digest = hashlib.sha256()
        for part in payload:
            digest.update(part)
        header = compact({"schema": SCHEMA, "bytes": sum(map(len, payload)), "sha256": digest.hexdigest()})
        return b"".join((header.encode("ascii"), b"\n", *payload, b"\n"))

    def _encode_without_pods(self, state: State) -> str:
        """Encode all fields of the state file's payload except `pods`."""
        uids = self._uids.update(lambda name: encode_member(name, state.manifest_uids[name]), state.manifest_uids)
        head = {
            "schema": SCHEMA,
            "epoch": str(state.epoch),
            "generation": state.generation,
            "boot_id": state.boot_id,
            "policy": _encode_policy(state.policy),
            **self._grants.encode(state.grants),
            "manifest_uids": join_object_members(uids.values()),
        }
        return encode_object(head)


def encode(state: State) -> bytes:
    """Encode a state as a complete state file."""
    return StateEncoder().encode(state)


def decode(data: bytes) -> State:
    """Decode a state file, migrating it from an older schema if necessary.

    Raises DamagedStateError, UnreadableStateError (with the invalid field) or NewerStateError.
    """
    schema, payload = _verify_and_parse_file(data)
    if schema > SCHEMA:
        raise NewerStateError(schema, _decode_known_fields(payload))
    try:
        for older in range(schema, SCHEMA):
            _MIGRATIONS[older](payload)
        return _decode_state(payload, strict=True)
    except BadInputError as error:
        raise UnreadableStateError(
            f"checksum matches, but the content is invalid for schema {schema}: {error}"
        ) from error


def _verify_and_parse_file(data: bytes) -> tuple[int, Any]:
    """Verify a state file's checksum, and return its schema version and parsed payload.

    If the file has a newer schema and fails verification, return an empty payload instead of raising an error.
    """
    if len(data) > MAX_BYTES:
        raise DamagedStateError(f"larger than {MAX_BYTES >> 20} MiB")
    header = _HEADER.match(data)
    if header is None:
        raise DamagedStateError("missing state file header")
    schema, length, digest = int(header[1]), int(header[2]), header[3].decode()
    rest = memoryview(data)[header.end() :]  # not a copy
    payload, end = rest[:length], bytes(rest[length : length + 2])
    intact = len(payload) == length and end == b"\n" and hashlib.sha256(payload).hexdigest() == digest
    if not intact and schema > SCHEMA:
        return schema, {}  # this version must not declare a newer file damaged, or rename it
    if not intact:
        whole = len(payload) == length and end == b"\n"
        why = (
            "the payload does not match the header's SHA-256"
            if whole
            else "the payload is truncated, or longer than the header specifies"
        )
        raise DamagedStateError(why)
    try:
        parsed = json.loads(str(payload, "utf-8"))
    except (ValueError, RecursionError) as error:
        raise UnreadableStateError(f"checksum matches, but the payload is invalid JSON: {error}") from error
    if isinstance(parsed, dict) and parsed.get("schema") != schema:
        raise DamagedStateError(f"the header has schema {schema}, but the payload has {parsed.get('schema')}")
    return schema, parsed


def _migrate_to_schema_2(payload: object) -> None:
    """Migrate a state payload to schema 2 by adding an empty manifest fingerprint to each pod."""
    for pod in Field(payload)["pods"].elements():
        if isinstance(pod.value, dict):
            pod.value.setdefault("fingerprint", "")


def _migrate_to_schema_3(payload: object) -> None:
    """Migrate a state payload to schema 3 by adding default values for the new resize fields.

    The defaults are sufficient, because schema 2 never stored a resize in progress.
    """
    for pod in Field(payload)["pods"].elements():
        if isinstance(pod.value, dict) and isinstance(resize := pod.value.get("resize"), dict):
            resize.setdefault("error", "")
            resize.setdefault("generation", 2)
            resize.setdefault("shortfall", [])


def _migrate_to_schema_4(payload: object) -> None:
    """Migrate a state payload to schema 4 by giving each pod `obligations`, `was_resized`, `is_force_deleted` and `facts`."""
    for record in Field(payload)["pods"].elements():
        migrate_record_to_schema_4(record)


def migrate_record_to_schema_4(record: Field) -> None:
    """Turn what schema 3 has in annotations of the pod into fields. Raises BadInputError.

    Schema 3 has a word for a resize or a forced deletion only where the other fields suggest the opposite.
    """
    pod, resize = _decode_pod(record["pod"]), record.get("resize")
    annotation = "state.pinfold.dev/obligations"
    words = pod.annotations.get(annotation, "").split(",")

    requests = resize["generation"].count() - 1 if resize.present else 0
    has_finished_request = requests > (1 if resize.get("desired").present else 0)
    is_from_kubelet = record["source"].text() in KUBELET_SOURCES
    is_terminating = record["phase"].text() == PodPhase.TERMINATING and is_from_kubelet
    is_renamed = pod.name.endswith(f".deleted-{pod.uid[:8]}")

    if isinstance(annotations := record["pod"].get("metadata").get("annotations").value, dict):
        annotations.pop(annotation, None)
    if isinstance(fields := record.value, dict):
        fields["obligations"] = [known.value for known in Obligation if known in words]
        fields["was_resized"] = "resized" in words or (has_finished_request and "not-resized" not in words)
        fields["is_force_deleted"] = "force-deleted" in words or (is_terminating and is_renamed)
    for version in (record["pod"], resize.get("desired"), resize.get("actual")):
        if isinstance(version.value, dict):
            migrate_facts(version.value, is_from_kubelet=is_from_kubelet)


_MIGRATIONS: Mapping[int, Callable[[object], None]] = frozendict(
    {
        1: _migrate_to_schema_2,
        2: _migrate_to_schema_3,
        3: _migrate_to_schema_4,
        4: lambda payload: None,  # `starts` is optional, and the next reconciliation records the present CPUs
    }
)


def _decode_known_fields(payload: object) -> State | None:
    """Decode a state file from a newer pinfold version, on a best-effort basis.

    Unknown fields are ignored at the top level, in `policy` and in `pods`. Return None if decoding still fails.
    """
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
            raise record["uid"].error(f"duplicate UID {uid}")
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
_FIRST, _RESIZE, _SHORTFALL, _AFFINITY, _PROBLEM, _START = (
    frozenset(field.name for field in dataclass_fields(kind))
    for kind in (FirstGrant, Resize, Shortfall, Affinity, PodProblem, ContainerStart)
)


def encode_record(uid: str, record: PodRecord) -> dict[str, Any]:
    """Encode a pod record as an element of the state's `pods`. Unset fields are omitted."""
    resize, first = record.resize, record.first
    encoded: dict[str, Any] = {
        "uid": uid,
        "phase": record.phase,
        "admitted_seconds": record.admitted_seconds,
        "source": record.source,
        "fingerprint": record.fingerprint,
        "pod": encode_stored_pod(record.pod),
        "obligations": sorted(record.obligations),
        "was_resized": record.was_resized,
        "is_force_deleted": record.is_force_deleted,
        "first": {
            "cpus": encode_sets(first.cpus),
            "memory": encode_container_memory(first.memory),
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
    if record.starts:
        encoded["starts"] = {name: _encode_start(start) for name, start in record.starts.items()}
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
            encoded[name] = encode_stored_pod(pod)
    return encoded


def _encode_affinity(hint: Affinity) -> dict[str, Any]:
    return {"nodes": None if hint.nodes is None else format_list(hint.nodes), "preferred": hint.preferred}


def _encode_start(start: ContainerStart) -> dict[str, Any]:
    return {"cpus": str(start.cpus), "instance": start.instance}


def decode_record(fields: Field, *, strict: bool) -> PodRecord:
    """Decode a pod record from the state file. This is the inverse of `encode_record`.

    strict: whether to reject unknown fields.

    Raises BadInputError for an invalid field.
    """
    if strict:
        fields.only(_RECORD)
    return PodRecord(
        pod=_decode_pod(fields["pod"]),
        obligations=frozenset(_decode_enum(Obligation, each) for each in fields["obligations"].elements()),
        was_resized=bool(fields["was_resized"].boolean()),
        is_force_deleted=bool(fields["is_force_deleted"].boolean()),
        phase=_decode_enum(PodPhase, fields["phase"]),
        admitted_seconds=fields["admitted_seconds"].number(),
        source=fields["source"].text(),
        fingerprint=fields["fingerprint"].text(),
        first=_decode_original_allocation(fields["first"]),
        resize=_decode_optional_field(fields, "resize", _decode_resize) or Resize(),
        affinities={name: _decode_affinity(each) for name, each in fields.get("affinities").entries()},
        unplaced=_decode_optional_field(fields, "unplaced", _decode_pod_problem),
        degraded=_decode_optional_field(fields, "degraded", _decode_pod_problem),
        starts={name: _decode_start(each) for name, each in fields.get("starts").entries()},
    )


def _decode_optional_field[T](parent: Field, name: str, decode: Callable[[Field], T]) -> T | None:
    """Decode an optional field, or return None if it is absent."""
    return decode(parent[name]) if name in parent else None


def _decode_enum[E: (PodPhase, ResizeState, Obligation)](enum_type: type[E], field: Field) -> E:
    try:
        return enum_type(field.text())
    except ValueError:
        raise field.error(f"{field.value!r} is not one of {', '.join(enum_type)}") from None


def _decode_pod(field: Field) -> Pod:
    if not isinstance(field.value, dict):
        raise field.error("must be an object")
    return decode_stored_pod(field.value)


def _decode_original_allocation(allocation: Field) -> FirstGrant:
    allocation.only(_FIRST)
    return FirstGrant(
        cpus=allocation["cpus"].mapping(decode_set),
        memory=allocation["memory"].mapping(decode_blocks),
        pod_cpus=_decode_optional_field(allocation, "pod_cpus", lambda field: field.decoded(decode_set)),
        pod_memory=_decode_optional_field(allocation, "pod_memory", lambda field: field.decoded(decode_blocks)),
    )


def _decode_resize(resize: Field) -> Resize:
    resize.only(_RESIZE)
    return Resize(
        state=_decode_enum(ResizeState, resize["state"]),
        reason=resize["reason"].text(),
        message=resize["message"].text(),
        desired=_decode_optional_field(resize, "desired", _decode_pod),
        since_seconds=resize["since_seconds"].number(),
        actual=_decode_optional_field(resize, "actual", _decode_pod),
        error=resize["error"].text(),
        generation=resize["generation"].count(),
        shortfall=tuple(map(_decode_resize_shortfall, resize["shortfall"].elements())),
    )


def _decode_resize_shortfall(shortfall: Field) -> Shortfall:
    shortfall.only(_SHORTFALL)
    return Shortfall(
        shortfall["resource"].text(), shortfall["amount"].count(), shortfall["nodes"].decoded(decode_nodes)
    )


def _decode_affinity(affinity: Field) -> Affinity:
    affinity.only(_AFFINITY)
    if "nodes" not in affinity:
        raise affinity.get("nodes").error("is missing")
    nodes = affinity.get("nodes")  # null means any node
    return Affinity(nodes.decoded(decode_nodes) if nodes.present else None, bool(affinity["preferred"].boolean()))


def _decode_start(start: Field) -> ContainerStart:
    start.only(_START)
    return ContainerStart(start["cpus"].decoded(decode_set), start["instance"].text())


def _decode_pod_problem(problem: Field) -> PodProblem:
    problem.only(_PROBLEM)
    return PodProblem(problem["reason"].text(), problem["message"].text())


_TABLE = frozenset({"total", "system_reserved", "allocatable", "reserved", "free"})
_NODE = frozenset({"assignments", "cells", "memory"})
_BLOCK = frozenset({"type", "size", "nodes"})
_CPU = frozenset({"default", "entries", "pod_entries"})
_MEMORY = frozenset({"machine", "entries", "pod_entries"})


def encode_sets(sets: Mapping[str, CPUSet]) -> dict[str, str]:
    """Encode each CPU set of a mapping in kernel list format."""
    return {name: str(cpus) for name, cpus in sets.items()}


def encode_blocks(blocks: Blocks) -> list[dict[str, Any]]:
    """Encode memory blocks, preserving their order."""
    return [{"type": block.type, "size": block.size, "nodes": format_list(block.nodes)} for block in blocks]


def encode_grants(grants: Grants) -> dict[str, Any]:
    """Encode the `cpu` and `memory` fields of the state file."""
    cpu, memory = grants.cpu, grants.memory
    return {
        "cpu": {
            "default": str(cpu.default),
            "entries": {uid: encode_sets(sets) for uid, sets in cpu.entries.items()},
            "pod_entries": encode_sets(cpu.pod_entries),
        },
        "memory": {
            "machine": {str(node): _encode_numa_node(state) for node, state in memory.machine.items()},
            "entries": {uid: encode_container_memory(held) for uid, held in memory.entries.items()},
            "pod_entries": {uid: encode_blocks(blocks) for uid, blocks in memory.pod_entries.items()},
        },
    }


def encode_container_memory(blocks_by_container: Mapping[str, Blocks]) -> dict[str, Any]:
    """Encode the memory blocks of each container."""
    return {name: encode_blocks(blocks) for name, blocks in blocks_by_container.items()}


def _encode_numa_node(state: NUMANodeState) -> dict[str, Any]:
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
    """Decode a CPU set in kernel list format. Raises FieldError if it is invalid."""
    try:
        return CPUSet.parse(text(value, path))
    except CPUListError as error:
        raise FieldError(path, str(error)) from error


def decode_nodes(value: object, path: str) -> NodeMask:
    """Decode a set of NUMA nodes in kernel list format. Raises FieldError if it is invalid."""
    return decode_set(value, path).mask


def decode_sets(value: object, path: str) -> dict[str, CPUSet]:
    """Decode a map from container name to CPU set. Raises FieldError if it is invalid."""
    return mapping(value, path, decode_set)


def decode_blocks(value: object, path: str) -> Blocks:
    """Decode a list of memory blocks. Raises FieldError if it is invalid."""
    if value is None:
        raise FieldError(path, "must be a list, not null")
    return tuple(_decode_memory_block(each) for each in Field(value, path).elements())


def _decode_memory_block(block: Field) -> MemoryBlock:
    block.only(_BLOCK)
    return MemoryBlock(block["type"].text(), block["size"].count(), block["nodes"].decoded(decode_nodes))


def decode_grants(cpu: object, memory: object) -> Grants:
    """Decode the CPU and memory allocations in the state file. Raises FieldError for an invalid field."""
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
            machine=mem["machine"].decoded(lambda value, path: numbered(value, path, _decode_numa_node)),
            entries=mem["entries"].mapping(lambda value, path: mapping(value, path, decode_blocks)),
            pod_entries=mem["pod_entries"].mapping(decode_blocks),
        ),
    )


def _decode_numa_node(value: object, path: str) -> NUMANodeState:
    node = Field(value, path)
    node.only(_NODE)
    return NUMANodeState(
        assignments=node["assignments"].count(),
        cells=node["cells"].decoded(decode_nodes),
        memory=node["memory"].mapping(_decode_memory_table),
    )


def _decode_memory_table(value: object, path: str) -> MemoryTable:
    table = Field(value, path)
    table.only(_TABLE)
    return MemoryTable(**{name: table[name].count() for name in _TABLE})
