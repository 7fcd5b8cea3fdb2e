"""Reads and writes every version of the kubelet's `cpu_manager_state`.

V1 has entries by container ID and V2 by pod. V3 adds pod-level CPUs, and V4 repeats the content as a string.
checkpoints/FORMATS.md describes the exact bytes.
Source: kubelet cm/cpumanager/state/checkpoint.go of 1.17 to 1.37; KEP-3570, KEP-5526.
"""

from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import Any

from pinfold.checkpoints.formats.kubelet.checksum import (
    CheckpointError,
    ChecksumResult,
    Form,
    Reading,
    data_matches,
    matching_form,
    read_data,
    read_object,
    seal,
    with_data,
)
from pinfold.checkpoints.formats.kubelet.go_json import GoJSONError, Members, decode, encode
from pinfold.checkpoints.formats.kubelet.go_types import (
    CHECKSUM,
    STRING,
    GoCPUSet,
    GoCPUSetError,
    GoField,
    GoFields,
    GoMap,
    GoStruct,
    parse_cpuset,
    parse_ranges,
)
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import CPUState

type ContainerKey = tuple[str, str]  # pod UID, container name


class CPUVersion(StrEnum):
    """A version of `cpu_manager_state` that pinfold can write.

    V4_INTERIM is the V4 format of Kubernetes 1.37 pre-releases. It has the V3 fields and a checksum of 0.
    """

    V1 = "v1"
    V2 = "v2"
    V3 = "v3"
    V4 = "v4"
    V4_INTERIM = "v4-interim"


_POLICY = (GoField("PolicyName", "policyName", STRING), GoField("DefaultCPUSet", "defaultCpuSet", STRING))
_BY_ID = GoField("Entries", "entries", GoMap("map[string]string", STRING), omit_empty=True)
_SETS = GoMap("map[string]map[string]string", GoMap("map[string]string", STRING))
_ENTRIES = GoField("Entries", "entries", _SETS, omit_empty=True)
_POD_ENTRY = GoStruct("state.PodEntry", (GoField("CPUSet", "cpuSet", GoCPUSet(), omit_empty=True),))
_POD_ENTRIES = GoField("PodEntries", "podEntries", GoMap("state.PodCPUAssignments", _POD_ENTRY), omit_empty=True)
_CHECKSUM = GoField("Checksum", "checksum", CHECKSUM)
_DATA_FIELDS = (GoField("Data", "data", STRING), GoField("DataChecksum", "dataChecksum", CHECKSUM))

_NAME = "state.CPUManagerCheckpoint"
_V1 = Form("v1", GoStruct(_NAME, (*_POLICY, _BY_ID, _CHECKSUM)), (_NAME, f"{_NAME}V1"))
_V2 = Form("v2", GoStruct(_NAME, (*_POLICY, _ENTRIES, _CHECKSUM)), (_NAME, f"{_NAME}V2"))
_V3 = Form("v3", GoStruct(_NAME, (*_POLICY, _ENTRIES, _POD_ENTRIES, _CHECKSUM)), (_NAME, f"{_NAME}V3"))
_DATA = GoStruct("state.CPUManagerCheckpointData", (*_POLICY, _ENTRIES, _POD_ENTRIES))
_FILE = GoStruct(_NAME, (*_POLICY, _ENTRIES, _POD_ENTRIES, _CHECKSUM, *_DATA_FIELDS))
_FILE_BY_ID = GoStruct(_NAME, (*_POLICY, _BY_ID, _POD_ENTRIES, _CHECKSUM, *_DATA_FIELDS))
_V4 = GoStruct(_NAME, (*_POLICY, _ENTRIES, _CHECKSUM, *_DATA_FIELDS))

_EMPTY: Mapping[str, Any] = frozendict(policyName="", defaultCpuSet="", entries={}, podEntries={})
_EMPTY_FILE: Mapping[str, Any] = frozendict({**_EMPTY, "checksum": 0, "data": "", "dataChecksum": 0})


def read_cpu_checkpoint(data: bytes) -> Reading:
    """Parse and verify a `cpu_manager_state` file. Errors are reported in the result, not raised."""
    try:
        members = read_object(data)
        by_id, fields = _decode_checkpoint_fields(members)
    except GoJSONError as error:
        return Reading(ChecksumResult.UNREADABLE, why=str(error))
    forms = (_V1,) if by_id else (_V2, _V3) if fields["entries"] else (_V2, _V3, _V1)
    matched = matching_form(forms, fields) if fields["checksum"] else None
    data_ok = data_matches(fields)
    version = _detect_version(fields, matched, by_id)
    if fields["checksum"] and matched is None:
        return Reading(ChecksumResult.DAMAGED, version, why=f"checksum {fields['checksum']} does not match the content")
    if data_ok is False:
        return Reading(
            ChecksumResult.DAMAGED, version, why=f"dataChecksum {fields['dataChecksum']} does not match data"
        )
    try:
        newest = read_data(_DATA, fields["data"], dict(_EMPTY)) if fields["data"] else _select_top_level_fields(fields)
    except GoJSONError as error:
        return Reading(ChecksumResult.UNREADABLE, why=str(error))
    try:
        for text in _iter_cpu_set_strings(newest):
            parse_ranges(text)
    except GoCPUSetError as error:
        return Reading(ChecksumResult.DAMAGED, version, why=str(error))
    verdict = ChecksumResult.VALID if matched or data_ok else ChecksumResult.UNVERIFIED
    return Reading(verdict, version, newest, inline_differs=_top_level_fields_differ_from_data(newest, fields))


def _decode_checkpoint_fields(members: Members) -> tuple[bool, GoFields]:
    """Decode a CPU checkpoint. Return a pair: whether entries are keyed by container ID, and the decoded fields."""
    try:
        return False, decode(_FILE, members, dict(_EMPTY_FILE))
    except GoJSONError as error:
        try:
            return True, decode(_FILE_BY_ID, members, dict(_EMPTY_FILE))
        except GoJSONError:  # neither layout matches: report the error for the newer one
            raise error from None


def _detect_version(fields: Mapping[str, Any], matched_layout: Form | None, keyed_by_container_id: bool) -> str:
    if fields["data"]:
        return "v4"
    if keyed_by_container_id:
        return "v1"
    if fields["podEntries"]:
        return "v3"
    return matched_layout.version if matched_layout else "v2"


def _select_top_level_fields(fields: Mapping[str, Any]) -> GoFields:
    return {name: fields[name] for name in _EMPTY}


def _top_level_fields_differ_from_data(data_fields: Mapping[str, Any], file_fields: Mapping[str, Any]) -> bool:
    """Return whether the top-level fields of a V4 checkpoint differ from their copies in its `data` field.

    Pod-level entries are not compared.
    """
    return any(
        (data_fields[name] or None) != (file_fields[name] or None)
        for name in ("policyName", "defaultCpuSet", "entries")
    )


def _iter_cpu_set_strings(fields: Mapping[str, Any]) -> Iterator[str]:
    yield fields["defaultCpuSet"]
    for entry in (fields["entries"] or {}).values():
        yield from (entry,) if isinstance(entry, str) else (entry or {}).values()
    for pod in (fields["podEntries"] or {}).values():
        yield pod["cpuSet"]


def cpu_state(reading: Reading, containers: Mapping[str, ContainerKey] | None = None) -> CPUState:
    """Convert a CPU checkpoint to a CPUState.

    containers: container ID -> (pod UID, container name), from the runtime; required for V1.

    Raises CheckpointError if there is no content, a container ID is unknown, or a CPU ID is out of range.
    """
    fields = reading.content()
    entries: dict[str, dict[str, CPUSet]] = {}
    try:
        for name, entry in (fields["entries"] or {}).items():
            if isinstance(entry, str):
                uid, container = _resolve_container_id(name, containers or {})
                entries.setdefault(uid, {})[container] = parse_cpuset(entry)
            else:
                entries[name] = {container: parse_cpuset(text) for container, text in (entry or {}).items()}
        pods = {uid: parse_cpuset(pod["cpuSet"]) for uid, pod in (fields["podEntries"] or {}).items()}
        return CPUState(parse_cpuset(fields["defaultCpuSet"]), entries, pods)
    except GoCPUSetError as error:
        raise CheckpointError(str(error)) from error


def _resolve_container_id(container_id: str, containers: Mapping[str, ContainerKey]) -> ContainerKey:
    try:
        return containers[container_id]
    except KeyError:
        raise CheckpointError(
            f"container {container_id} in this V1 file is unknown to the runtime",
            hint="provide the runtime's container list: a V1 file identifies containers only by ID",
        ) from None


def write_cpu_checkpoint(
    policy: str, state: CPUState, version: CPUVersion, ids: Mapping[ContainerKey, str] | None = None
) -> bytes:
    """Encode a `cpu_manager_state` exactly as the kubelet writes this version, including the checksum.

    Versions before V3 omit pod-level CPUs.

    policy: "static" or "none".
    ids: (pod UID, container name) -> container ID; used for V1 only.

    Raises CheckpointError if V1 is requested and a container has no ID.
    """
    content: GoFields = {
        "policyName": policy,
        "defaultCpuSet": str(state.default),
        "entries": {uid: {name: str(cpus) for name, cpus in sets.items()} for uid, sets in state.entries.items()},
        "podEntries": {uid: {"cpuSet": str(cpus)} for uid, cpus in state.pod_entries.items()},
    }
    match version:
        case CPUVersion.V1:
            return encode(
                _V1.type, seal(_V1, {**content, "entries": _key_entries_by_container_id(content["entries"], ids or {})})
            ).encode()
        case CPUVersion.V2:
            return encode(_V2.type, seal(_V2, content)).encode()
        case CPUVersion.V3:
            return encode(_V3.type, seal(_V3, content)).encode()
        case CPUVersion.V4:
            return encode(_V4, with_data(_DATA, seal(_V2, content))).encode()
        case CPUVersion.V4_INTERIM:
            return encode(_FILE, with_data(_DATA, {**content, "checksum": 0})).encode()


def _key_entries_by_container_id(
    entries: Mapping[str, Mapping[str, str]], container_ids: Mapping[ContainerKey, str]
) -> dict[str, str]:
    try:
        return {container_ids[uid, name]: text for uid, sets in entries.items() for name, text in sets.items()}
    except KeyError as error:
        raise CheckpointError(f"container {'/'.join(error.args[0])} has no ID, which V1 requires") from None
