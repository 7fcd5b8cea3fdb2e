"""What lasts from one record of the decision log to the next, as tables. A record has only the entries that have changed.

The log has only what can affect a decision. So a pod has no labels, no status except its QoS class, and only the annotations
that select CPUs. A message is omitted. A hash, a container's ID or an error matters only when it changes, and is logged as
`SAME`. Where an input has another one than the pod's record, that is `OTHER`.

Pod records and allocations have the form of the state file, so a new schema of that file needs a new one of the log too.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from pinfold.checkpoints.formats import state as state_format
from pinfold.model.derived import find_changed_keys
from pinfold.model.pod import Pod
from pinfold.model.resource_claims import PodClaims
from pinfold.model.state import EMPTY_STATE, ContainerStart, CPUState, Grants, MemoryState, PodProblem, PodRecord, State
from pinfold.pods.formats.stored_pods import decode_stored_pod, encode_stored_pod
from pinfold.policies.pods.partitions import PARTITION_ANNOTATION
from pinfold.reconcile.decision_log import records
from pinfold.reconcile.observation import RejectedPod, WaitDetail
from pinfold.support.parsing.fields import Field
from pinfold.support.parsing.json_text import JSONText, compact, encode_object

type Tables = Mapping[str, Mapping[str, Any]]  # the table's name -> key -> value

SAME, OTHER = "same", "other"


def reduce_pod(pod: Pod) -> Pod:
    """Return a pod as the log has it. Of OpenShift's annotation, only the key selects CPUs."""
    asked = pod.as_asked
    partitions = {key: "" for key in pod.annotations if key.startswith(PARTITION_ANNOTATION)}
    return replace(asked, annotations={**asked.annotations, **partitions}) if partitions else asked


def encode_logged_record(record: PodRecord) -> dict[str, Any]:
    """Encode a pod's record as in the state file, but without what the log omits."""
    resize = record.resize
    reduced = replace(
        record,
        pod=reduce_pod(record.pod),
        fingerprint=record.fingerprint and SAME,
        resize=replace(
            resize,
            message="",
            error=resize.error and SAME,
            desired=resize.desired and reduce_pod(resize.desired),
            actual=resize.actual and reduce_pod(resize.actual),
        ),
        unplaced=record.unplaced and PodProblem(record.unplaced.reason, ""),
        degraded=record.degraded and PodProblem(record.degraded.reason, ""),
        starts={name: ContainerStart(start.cpus, SAME) for name, start in record.starts.items()},
    )
    return state_format.encode_record(record.pod.uid, reduced)


def _select_rejection(rejection: RejectedPod) -> object:
    """Each retry of a waiting pod gives it a new message."""
    detail = rejection.detail
    return rejection.pod, rejection.reason, rejection.earlier_reasons, detail.lacks_unit, detail.is_from_handler


def _encode_rejection(rejection: RejectedPod) -> dict[str, Any]:
    return {
        "pod": encode_stored_pod(reduce_pod(rejection.pod)),
        "reason": rejection.reason,
        "earlierReasons": sorted(rejection.earlier_reasons - {rejection.reason}),
        "lacksUnit": rejection.detail.lacks_unit,
        "fromHandler": rejection.detail.is_from_handler,
    }


def _decode_rejection(fields: Field) -> RejectedPod:
    return RejectedPod(
        decode_stored_pod(_as_object(fields["pod"])),
        fields["reason"].text(),
        "",
        earlier_reasons=frozenset(each.text() for each in fields["earlierReasons"].elements()),
        detail=WaitDetail(
            lacks_unit=bool(fields["lacksUnit"].boolean()), is_from_handler=bool(fields["fromHandler"].boolean())
        ),
    )


def _as_object(field: Field) -> dict[str, Any]:
    return field.mapping(lambda value, path: value)


def _encode_claims(claims: PodClaims) -> dict[str, Any]:
    return records.encode_claims(replace(claims, unknown=claims.unknown and SAME))


class Codec(NamedTuple):
    """Converts the entries of one table."""

    encode: Callable[[Any], object]
    decode: Callable[[Field], Any]
    select: Callable[[Any], object] = lambda value: value  # what must differ for an entry to be encoded again


_AS_JSON = Codec(lambda value: value, lambda field: field.value)
CODECS: Mapping[str, Codec] = frozendict(
    cpus=Codec(state_format.encode_sets, lambda field: field.decoded(state_format.decode_sets)),
    podCpus=Codec(str, lambda field: field.decoded(state_format.decode_set)),
    memory=Codec(state_format.encode_container_memory, lambda field: field.mapping(state_format.decode_blocks)),
    podMemory=Codec(state_format.encode_blocks, lambda field: field.decoded(state_format.decode_blocks)),
    pods=Codec(encode_logged_record, lambda field: state_format.decode_record(field, strict=True)),
    devices=Codec(records.encode_container_devices, records.decode_container_devices),
    claims=Codec(_encode_claims, lambda field: records.decode_claims(_as_object(field))),
    tokens=Codec(sorted, lambda field: frozenset(each.text() for each in field.elements())),
    # The tables above are by UID.
    rejected=Codec(_encode_rejection, _decode_rejection, _select_rejection),  # by "namespace/name"
    pools=_AS_JSON,
    node=_AS_JSON,
)


def split_state(state: State, rejected: Mapping[str, RejectedPod]) -> Tables:
    """Return the tables that a decision can change."""
    cpu, memory = state.grants.cpu, state.grants.memory
    return {
        "pods": state.pods,
        "cpus": cpu.entries,
        "podCpus": cpu.pod_entries,
        "memory": memory.entries,
        "podMemory": memory.pod_entries,
        "pools": state_format.encode_grants(Grants(CPUState(cpu.default), MemoryState(memory.machine))),
        "rejected": rejected,
    }


def join_state(tables: Tables) -> State:
    """Return the state that `split_state` has split, without its version, its policy and the UIDs of its manifests."""
    pools = state_format.decode_grants(tables["pools"]["cpu"], tables["pools"]["memory"])
    cpu = replace(pools.cpu, entries=tables["cpus"], pod_entries=tables["podCpus"])
    memory = replace(pools.memory, entries=tables["memory"], pod_entries=tables["podMemory"])
    return replace(EMPTY_STATE, grants=Grants(cpu, memory), pods=tables["pods"])


class ChangeEncoder:
    """Encodes how tables differ from those that it was last given. It encodes only the entries that have changed."""

    def __init__(self) -> None:
        self._values: dict[str, Mapping[str, Any]] = {name: {} for name in CODECS}
        self._texts: dict[str, dict[str, JSONText]] = {name: {} for name in CODECS}

    def encode(self, tables: Tables, *, is_complete: bool = False) -> JSONText:
        """Return the changed entries by table, with null for a removed one.

        tables: a table that is missing is unchanged.
        is_complete: return all entries instead.
        """
        encoded = {}
        for name, values in {**self._values, **tables}.items():
            entries = self._update(name, values)
            if is_complete:
                entries = {key: self._texts[name][key] for key in values}
            if entries:
                encoded[name] = encode_object(entries)
        return encode_object(encoded)

    def _update(self, name: str, values: Mapping[str, Any]) -> dict[str, JSONText | None]:
        codec, before, texts = CODECS[name], self._values[name], self._texts[name]
        changes: dict[str, JSONText | None] = {}
        for key in find_changed_keys(before, values):
            if key not in values:
                changes[key] = None
            elif key not in before or codec.select(values[key]) != codec.select(before[key]):
                text = JSONText(compact(codec.encode(values[key])))
                if text != texts.get(key):
                    changes[key] = text
        for key, change in changes.items():
            if change is None:
                del texts[key]
            else:
                texts[key] = change
        self._values[name] = values
        return changes


def apply_changes(tables: Tables, changes: Field) -> Tables:
    """Return the tables with the changes that a `ChangeEncoder` has encoded. Raises BadInputError."""
    changes.only(frozenset(CODECS))
    result = dict(tables)
    for name, entries in changes.entries():
        result[name] = values = dict(tables[name])
        for key, entry in entries.entries():
            if entry.present:
                values[key] = CODECS[name].decode(entry)
            else:
                values.pop(key, None)
    return result
