"""The annotation in which an agent publishes what a scheduler needs to predict a release: devices, reservations and waiting pods.

It supplements the allocations annotation, and is omitted first if the annotations are too large. A pod that has no device and
waits for nothing is usually not listed. The annotation also has what CPU preferences need to know about the machine, and its
presence shows that the agent supports them.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from math import inf

from pinfold.checkpoints.formats.state import (
    decode_grants,
    decode_record,
    decode_set,
    encode_grants,
    encode_record,
    migrate_record_to_schema_4,
)
from pinfold.model.devices import DeviceNodes, NodeDevices
from pinfold.model.pod import Pod, PodStatus
from pinfold.model.state import CPUState, Grants, MemoryState, PodRecord, State
from pinfold.occupancy.annotations.status import parse_annotation
from pinfold.policies.grants import ResizeReservation
from pinfold.policies.managers import Managers
from pinfold.policies.marks import has_wrong_size
from pinfold.policies.resize_reservations import effective_reservations, waiting_target
from pinfold.reconcile.decision_log.records import decode_container_devices, encode_container_devices, encode_core_facts
from pinfold.reconcile.devices.assigned import is_awaiting
from pinfold.support.parsing.fields import Field, integer, numbered
from pinfold.support.parsing.json_text import compact

DETAILS_SCHEMA = 2  # 1 has the records of state schema 3


@dataclass(frozen=True, slots=True)
class AllocationDetails:
    """The parts of an agent's state that decide who gets released resources. All keys are pod UIDs."""

    devices: Mapping[str, Mapping[str, DeviceNodes]] = frozendict()  # by container, in any QoS class
    reservations: tuple[ResizeReservation, ...] = ()  # named by UID; the admission inputs do not count them as free
    waiting: Mapping[str, PodRecord] = frozendict()  # unplaced or being resized, in admission order
    grants: Grants = field(default_factory=Grants)  # the waiting pods' allocations, by container
    admitted: Mapping[str, float] = frozendict()  # Unix times of the admissions during a resize's wait


NO_DETAILS = AllocationDetails()
_EMPTY = compact({"schema": DETAILS_SCHEMA})


def encode_allocation_details(managers: Managers, state: State, devices: NodeDevices) -> str:
    """Return the annotation's value. It has no pod names, labels or messages."""
    waiting = {uid: each for uid, each in state.pods.items() if _is_waiting(each)}
    fields: dict[str, object] = {
        "devices": {uid: encode_container_devices(containers) for uid, containers in devices.pods.items()},
        "machine": encode_core_facts(managers.machine),
    }
    if waiting:
        uids = {each.pod.namespaced_name: uid for uid, each in waiting.items()}
        since = min((each.resize.since_seconds for each in waiting.values() if waiting_target(each)), default=inf)
        holders = (uid for uid in state.grants.holders if uid in state.pods)
        fields |= {
            "reservations": {
                uids[each.pod]: {"cpus": str(each.cpus), "memory": {str(node): n for node, n in each.memory.items()}}
                for each in effective_reservations(managers, state.grants, state.pods.values())
            },
            "waiting": [encode_record(uid, _without_identity(each)) for uid, each in waiting.items()],
            "grants": encode_grants(_select_grants(state.grants, waiting)),
            "admitted": {uid: at for uid in holders if (at := state.pods[uid].admitted_seconds) > since},
        }
    return compact({"schema": DETAILS_SCHEMA, **{name: value for name, value in fields.items() if value}})


def _is_waiting(record: PodRecord) -> bool:
    if record.unplaced is not None:
        return not is_awaiting(record.unplaced)  # as in the allocations annotation
    return has_wrong_size(record) or waiting_target(record) is not None or record.resize.actual is not None


def _without_identity(record: PodRecord) -> PodRecord:
    def reduce(pod: Pod) -> Pod:
        return Pod(
            "",
            "pod",
            containers=pod.containers,
            resources=pod.resources,
            overhead=pod.overhead,
            priority=pod.priority,
            annotations=pod.placement_annotations,
            status=PodStatus(qos_class=pod.status.qos_class),
            facts=pod.as_asked.facts,
        )

    resize = record.resize
    desired, actual = (pod and reduce(pod) for pod in (resize.desired, resize.actual))
    return replace(
        record,
        pod=reduce(record.pod),
        fingerprint="",
        starts={},
        obligations=frozenset(),  # the reader infers them from the mark and the allocation
        resize=replace(resize, desired=desired, actual=actual, message="", error="", shortfall=()),
        unplaced=record.unplaced and replace(record.unplaced, message=""),
        degraded=record.degraded and replace(record.degraded, message=""),
    )


def _select_grants(grants: Grants, uids: Collection[str]) -> Grants:
    cpu, memory = grants.cpu, grants.memory
    return Grants(
        CPUState(
            entries={uid: cpu.entries[uid] for uid in uids if uid in cpu.entries},
            pod_entries={uid: cpu.pod_entries[uid] for uid in uids if uid in cpu.pod_entries},
        ),
        MemoryState(
            entries={uid: memory.entries[uid] for uid in uids if uid in memory.entries},
            pod_entries={uid: memory.pod_entries[uid] for uid in uids if uid in memory.pod_entries},
        ),
    )


def decode_allocation_details(annotation: str) -> AllocationDetails:
    """Decode the annotation. Each pod is named after its UID. Raises BadInputError."""
    if annotation == _EMPTY:
        return NO_DETAILS
    root = parse_annotation(annotation, DETAILS_SCHEMA)
    if root["schema"].count() == 1:
        for record in root.get("waiting").elements():
            migrate_record_to_schema_4(record)
    grants = root.get("grants")
    return AllocationDetails(
        {uid: decode_container_devices(containers) for uid, containers in root.get("devices").entries()},
        tuple(
            ResizeReservation(uid, each["cpus"].decoded(decode_set), each["memory"].decoded(_decode_bytes_by_numa_node))
            for uid, each in root.get("reservations").entries()
        ),
        {each["uid"].text(): _decode_waiting_pod(each) for each in root.get("waiting").elements()},
        decode_grants(grants["cpu"].value, grants["memory"].value) if grants.present else Grants(),
        {uid: each.number() for uid, each in root.get("admitted").entries()},
    )


def _decode_bytes_by_numa_node(value: object, path: str) -> Mapping[int, int]:
    return numbered(value, path, integer)


def _decode_waiting_pod(fields: Field) -> PodRecord:
    record, uid = decode_record(fields, strict=False), fields["uid"].text()
    desired, actual = (pod and replace(pod, uid=uid, name=uid) for pod in (record.resize.desired, record.resize.actual))
    resize = replace(record.resize, desired=desired, actual=actual)
    return replace(record, pod=replace(record.pod, uid=uid, name=uid), resize=resize)
