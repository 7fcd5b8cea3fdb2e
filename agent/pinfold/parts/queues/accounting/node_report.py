"""Node reports as the accountant uses them: their queue-related fields, pod charges and JSON format.

A node's agent knows the sizes of its pods, but can only infer their queue from labels. The queue and preemptibility
therefore come from the pod group if the accountant knows it, and otherwise from the report.

An agent posts reports in the following format. The accountant persists each node's last report across restarts.

    {"schema": 1, "node", "bootId", "epoch", "generation", "base": {"epoch", "generation"}, "allocatable": {...},
     "pods": {"<uid>": {"namespace", "name", "queue", "podGroup", "preemptible", "effective": {...}, "requested": {...},
                        "gpus", "requestedGpus"}},
     "gone": ["<uid>"]}

Without `base` the report is full. Resource lists use the Kubernetes format. A pod with no allocation yet has an empty
`effective`. `gpus` and `requestedGpus` count whole or fractional devices and override the GPUs in the resource lists
(annotations can request fractions). `preemptible` is omitted if it is unknown. A pod whose `phase` is "terminal" is
not charged.

Schema 2 adds `"pending": [{"uid", "awaitsQueue", ...}]`, whose other keys are those of a pod. A pending pod without an allocation
becomes one of `pods`, so stored reports keep schema 1. One with `awaitsQueue` is also a claim
(`pinfold.parts.queues.host.claims`).

Other keys that an agent writes (`pinfold.occupancy.formats.report`) are ignored.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import NamedTuple, TypeGuard

from pinfold.errors import BadInputError
from pinfold.model.occupancy import GPUMemory, PendingPod
from pinfold.model.pod import ResourceList
from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch, EpochError, PodPhase, ResizeState
from pinfold.occupancy.formats.report import PENDING_SCHEMA
from pinfold.occupancy.rules.values import Occupancy, PodOccupancy
from pinfold.parts.queues.accounting.sources import Stamp
from pinfold.parts.queues.rules.charge import GPU_HUNDREDTH, NANO, NO_AMOUNTS, PodCharge, QueueAmounts
from pinfold.parts.queues.rules.workloads import Directory, is_marked_preemptible, is_preemptible, kept_once
from pinfold.pods.formats.pods import UID_PATTERN
from pinfold.pods.formats.resource_lists import decode_resources
from pinfold.policies.pods.kai import resource_gpus, whole
from pinfold.reconcile.queue_gate import OVER_QUEUE
from pinfold.support.parsing.fields import Field, FieldError
from pinfold.support.parsing.json_text import has_more_values

SCHEMA = 1
MAX_BYTES = 8 * 1024 * 1024
MAX_VALUES = 1_000_000  # an agent's report reaches MAX_BYTES first; a value takes up to 200 bytes of memory
MAX_PODS = 5000  # per node; Kubernetes supports 110, and some clusters run several hundred
_MAX_COUNT = 10**18  # a pod annotation can specify a count this large, which must not invalidate the whole report
_MAX_NAME = 253
_NODE = re.compile(r"[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?")

_RESIZE_STATES = frozendict({str(state): state for state in ResizeState})


class ReportedPod(NamedTuple):
    """One pod in a node report."""

    namespace: str
    name: str
    queue: str  # from the pod's queue label
    pod_group: str
    preemptible: bool | None  # None if the node cannot determine it
    allocated: QueueAmounts  # the largest of the desired, allocated and actual resources
    requested: QueueAmounts  # the requests in the pod's spec
    # GPUs requested by memory size. They are excluded from the amounts above, because converting them to a fraction of
    # a device needs the Node object.
    gpu_memory: GPUMemory | None = None
    resize: ResizeState = ResizeState.NONE  # only displayed; it is already reflected in `allocated`
    actual: QueueAmounts | None = None  # the size that an active resize started from; only displayed, and not stored
    needs_mark: bool = False  # see `PendingPod`; only in the reports of the agent that hosts the accountant


@dataclass(frozen=True, slots=True)
class NodeReport:
    """A node's full report, or an incremental report relative to an earlier one."""

    node: str
    stamp: Stamp  # epoch and generation
    base: Stamp | None = None  # the report that this one is relative to; None for a full report
    # by UID: all pods, or the pods added or changed since `base`
    pods: Mapping[str, ReportedPod] = frozendict()
    gone: tuple[str, ...] = ()  # UIDs of the pods that terminated since `base`
    # the node's allocatable resources; empty in an incremental report if unchanged
    allocatable: ResourceList = frozendict()
    boot_id: str = ""
    # by UID: the pods that ask their queue to grow from `allocated` to `requested`
    claims: Mapping[str, ReportedPod] = frozendict()
    rejected: frozenset[str] = frozenset()  # the UIDs of the pending pods that their queue has rejected before


def charge_of_reported(pod: ReportedPod, directory: Directory, device_memory_mib: int | None = None) -> PodCharge:
    """Return the resources that a node-reported pod counts against its queue.

    As in KAI, a pod is treated as preemptible if its preemptibility is unknown, unless its agent evicts.

    device_memory_mib: the memory of one of the node's GPUs.
    """
    group = directory.pod_groups.get((pod.namespace, pod.pod_group)) if pod.pod_group else None
    if group is not None:
        queue, preemptible = group.queue or pod.queue, is_preemptible(group, directory)
    else:
        queue, preemptible = pod.queue, pod.preemptible is not False
    if pod.needs_mark:
        preemptible = is_marked_preemptible(pod.preemptible, group, directory)
    allocated, requested = pod.allocated, pod.requested
    if pod.gpu_memory is not None:
        more = pod.gpu_memory.hundredths(device_memory_mib) * GPU_HUNDREDTH
        allocated = allocated._replace(gpu=allocated.gpu + more)
        requested = requested._replace(gpu=requested.gpu + more)
    if allocated != NO_AMOUNTS:  # a resize may never complete, so fair shares use the allocated size
        requested = allocated
    return PodCharge(f"{pod.namespace}/{pod.name}", queue, preemptible, allocated, requested)


def report_of_occupancy(occupancy: Occupancy) -> NodeReport:
    """Extract the queue-related data from an agent's full report. Pods in a terminal phase are omitted."""
    pods = {uid: _to_reported_pod(pod) for uid, pod in occupancy.pods.items() if pod.phase is not PodPhase.TERMINAL}
    pods |= {uid: to_claim(pod) for uid, pod in occupancy.pending.items() if uid not in pods}
    return NodeReport(
        occupancy.node, occupancy.stamp, pods=pods, allocatable=occupancy.allocatable, boot_id=occupancy.boot_id
    )


def to_claim(pod: PendingPod) -> ReportedPod:
    """Convert a pending pod. A resize cannot change GPUs, so an admitted pod already has those that it requests."""
    return ReportedPod(
        pod.namespace,
        pod.name,
        pod.queue,
        pod.pod_group,
        pod.preemptible,
        QueueAmounts.of(pod.effective, pod.gpu_hundredths if pod.effective else 0),
        QueueAmounts.of(pod.requested, pod.gpu_hundredths),
        needs_mark=pod.needs_mark,
    )


def _to_reported_pod(pod: PodOccupancy) -> ReportedPod:
    return ReportedPod(
        pod.namespace,
        pod.name,
        pod.queue,
        pod.pod_group,
        pod.preemptible,
        QueueAmounts.of(pod.terms.effective, pod.gpu_hundredths),
        QueueAmounts.of(pod.terms.desired, pod.requested_gpu_hundredths),
        pod.gpu_memory,
        pod.resize.state,
        None if pod.resize.state is ResizeState.NONE else QueueAmounts.of(pod.terms.actual),
        pod.needs_mark,
    )


class ReportError(BadInputError):
    """A node report cannot be decoded."""

    hint = "see `pinfold docs api` for the format of node reports"


def decode_report(body: bytes) -> NodeReport:
    """Decode a node report from JSON. Raises ReportError, which names the invalid field."""
    if len(body) > MAX_BYTES:
        raise ReportError(f"report: the size of {len(body)} bytes exceeds the limit of {MAX_BYTES} bytes")
    if has_more_values(body, MAX_VALUES):
        raise ReportError(f"report: has more than {MAX_VALUES} values")
    try:
        return _decode_report_fields(Field(json.loads(body)))
    except (ValueError, RecursionError) as error:
        raise ReportError(f"report: invalid JSON: {str(error)[:200]}") from error
    except FieldError as error:
        raise ReportError(f"report: {error}") from error


def _decode_report_fields(report: Field) -> NodeReport:
    if (schema := report.get("schema").integer()) not in (SCHEMA, PENDING_SCHEMA):
        raise report.get("schema").error(
            f"{schema} is not supported; the supported versions are {SCHEMA} and {PENDING_SCHEMA}"
        )
    node = report.get("node")
    if not _NODE.fullmatch(name := node.text(_MAX_NAME)):
        raise node.error(f"{name[:80]!r} is not a valid node name")
    base = report.get("base")
    pods = {_validate_uid(uid, pod): pod for uid, pod in report.get("pods").entries(MAX_PODS)}
    ended = [uid for uid, pod in pods.items() if pod.get("phase").text(_MAX_NAME) == PodPhase.TERMINAL]
    gone = [_validate_uid(each.text(_MAX_NAME), each) for each in report.get("gone").elements(MAX_PODS)]
    pending = {
        _validate_uid(each.get("uid").text(_MAX_NAME), each): each for each in report.get("pending").elements(MAX_PODS)
    }
    if pending and base.present:
        raise report.get("pending").error("requires a full report, without base")
    if len(pods.keys() | pending.keys()) > MAX_PODS:
        raise report.get("pending").error(f"exceeds the limit of {MAX_PODS} pods per node")
    waiting = {uid: _decode_pod(pod) for uid, pod in pending.items()}
    return NodeReport(
        name,
        _decode_report_version(report),
        _decode_report_version(base) if base.present else None,
        waiting | {uid: _decode_pod(pod) for uid, pod in pods.items() if uid not in ended},
        (*gone, *ended),
        decode_resources(report.get("allocatable")),
        report.get("bootId").text(_MAX_NAME),
        {uid: pod for uid, pod in waiting.items() if pending[uid].get("awaitsQueue").boolean()},
        frozenset(uid for uid, pod in pending.items() if pod.get("reason").value == OVER_QUEUE),
    )


def _decode_report_version(report: Field) -> Stamp:
    epoch, generation = report.get("epoch"), report.get("generation")
    number = generation.value
    if isinstance(number, bool) or not isinstance(number, int) or not 0 <= number < 2**63:
        raise generation.error("must be an integer of 0 or more")
    try:
        return Epoch.parse(epoch.text(_MAX_NAME)), number
    except EpochError as error:
        raise epoch.error(str(error)) from error


def _validate_uid(uid: str, field: Field) -> str:
    if not UID_PATTERN.fullmatch(uid):
        raise field.error(f"{uid[:80]!r} is not a valid pod UID")
    return uid


def _decode_pod(pod: Field) -> ReportedPod:
    namespace, name = pod.get("namespace").text(_MAX_NAME), pod.get("name").text(_MAX_NAME)
    if not namespace or not name:
        raise pod.error("must have a namespace and a name")
    allocated = _to_queue_amounts(_decode_pod_resources(pod.get("effective")), _decode_gpu_count(pod.get("gpus")))
    requested = _to_queue_amounts(
        _decode_pod_resources(pod.get("requested")), _decode_gpu_count(pod.get("requestedGpus"))
    )
    resize = _decode_resize_state(pod.get("resize").value)
    return ReportedPod(
        kept_once(namespace),  # intern strings that thousands of pods share
        name,
        kept_once(pod.get("queue").text()[: _MAX_NAME + 1]),
        kept_once(pod.get("podGroup").text()[: _MAX_NAME + 1]),  # an annotation, so of any length
        pod.get("preemptible").boolean(),
        allocated,
        allocated if requested == allocated else requested,
        _decode_gpu_memory(pod.get("gpuMemory")),
        resize,
        None if resize is ResizeState.NONE else _decode_actual_size(pod.get("actual")),
    )


def _decode_actual_size(field: Field) -> QueueAmounts | None:
    """Decode a pod's actual size. An invalid value is ignored, because it does not affect the pod's charge."""
    try:
        return _to_queue_amounts(_decode_pod_resources(field), None) if field.present else None
    except FieldError:
        return None


def _decode_resize_state(resize: object) -> ResizeState:
    """Decode the state of a pod's resize. An unknown value is ignored, because it does not affect the pod's charge."""
    state = resize.get("state") if isinstance(resize, dict) else None
    return _RESIZE_STATES.get(state, ResizeState.NONE) if isinstance(state, str) else ResizeState.NONE


def _decode_pod_resources(field: Field) -> ResourceList:
    """Decode a pod's resources. Negative amounts are rejected, because they would free quota for other pods."""
    resources = decode_resources(field)
    for name, amount in resources.items():
        if amount.number.numerator < 0:
            raise field.get(name).error("must not be negative")
    return resources


def _decode_gpu_memory(field: Field) -> GPUMemory | None:
    if not field.present:
        return None
    devices, mebibytes = (field.get(name).value for name in GPUMemory._fields)
    if not (_is_positive_count(devices) and _is_positive_count(mebibytes)):
        raise field.error("must have a positive number of devices and a positive memory size in MiB")
    return GPUMemory(devices, mebibytes)


def _is_positive_count(value: object) -> TypeGuard[int]:
    return isinstance(value, int) and not isinstance(value, bool) and 0 < value <= _MAX_COUNT


def _decode_gpu_count(field: Field) -> float | None:
    value = field.value
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < inf:
        raise field.error("must be a number of devices")
    return float(min(value, _MAX_COUNT))


def _to_queue_amounts(resources: ResourceList, gpus: float | None) -> QueueAmounts:
    devices = resource_gpus(resources) if gpus is None else gpus
    return QueueAmounts.of(resources, whole(devices * 100))


def encode_report(report: NodeReport) -> bytes:
    """Encode a report as JSON that `decode_report` decodes to an equal report, apart from `ReportedPod.actual`."""
    document: dict[str, object] = {
        "schema": SCHEMA,
        "node": report.node,
        "bootId": report.boot_id,
        **_encode_stamp(report.stamp),
    }
    if report.base is not None:
        document["base"] = _encode_stamp(report.base)
    document |= {
        "allocatable": {name: str(amount) for name, amount in report.allocatable.items()},
        "pods": {uid: _encode_pod(pod) for uid, pod in report.pods.items()},
        "gone": list(report.gone),
    }
    return json.dumps(document, separators=(",", ":")).encode()


def _encode_stamp(stamp: Stamp) -> dict[str, object]:
    return {"epoch": str(stamp[0]), "generation": stamp[1]}


def _encode_pod(pod: ReportedPod) -> Mapping[str, object]:
    document: dict[str, object] = {
        "namespace": pod.namespace,
        "name": pod.name,
        "queue": pod.queue,
        "podGroup": pod.pod_group,
        "effective": _encode_resources(pod.allocated),
        "requested": _encode_resources(pod.requested),
    }
    if pod.preemptible is not None:
        document["preemptible"] = pod.preemptible
    if pod.resize is not ResizeState.NONE:
        document["resize"] = {"state": str(pod.resize)}
    if pod.gpu_memory is not None:
        document["gpuMemory"] = pod.gpu_memory._asdict()
    for name, gpu in (("gpus", pod.allocated.gpu), ("requestedGpus", pod.requested.gpu)):
        if gpu:
            document[name] = gpu / NANO
    return document


def _encode_resources(amounts: QueueAmounts) -> dict[str, str]:
    found = {name: f"{amount}n" for name, amount in zip(("cpu", "memory"), amounts[:2], strict=True) if amount}
    return {name: str(Quantity.parse(text)) for name, text in found.items()}
