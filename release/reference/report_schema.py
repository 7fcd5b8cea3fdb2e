"""The JSON Schema of the occupancy report that `pinfold.occupancy.formats.report` encodes."""

from collections.abc import Iterable

from pinfold.config.schema import POLICIES
from pinfold.model.pod import ContainerKind, QOSClass
from pinfold.model.state import PodPhase, ResizeState
from pinfold.occupancy.formats.report import PENDING_SCHEMA, SCHEMA
from pinfold.occupancy.rules.shortage import REASONS
from pinfold.policies.topologymanager.options import TopologyScope
from release.reference.config_schema import DIALECT, Schema
from release.reference.markdown import code_list

_STRING: Schema = {"type": "string"}
_INTEGER: Schema = {"type": "integer"}
_NUMBER: Schema = {"type": "number"}
_ZONE_NAME: Schema = {"type": "string", "pattern": "^node-[0-9]+$"}
_CPU_LIST: Schema = {"type": "string", "pattern": "^([0-9]+(-[0-9]+)?(,[0-9]+(-[0-9]+)?)*)?$"}
_EPOCH: Schema = {"type": "string", "pattern": "^[0-9a-f]{12}-[0-9a-f]{16}$"}
_QUANTITY: Schema = {"type": "string", "pattern": r"^[+-]?[0-9.]+([numkMGTPE]|[KMGTPE]i|[eE][+-]?[0-9]+)?$"}


def _field(schema: Schema, description: str) -> Schema:
    return {"description": description, **schema}


def _object(optional: Iterable[str] = (), /, **properties: Schema) -> Schema:
    required = [name for name in properties if name not in optional]
    return {"type": "object", "properties": properties, "required": required}


def _map(values: Schema, keys: Schema | None = None) -> Schema:
    return {"type": "object", **({"propertyNames": keys} if keys else {}), "additionalProperties": values}


def _list(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def _enum(values: Iterable[str]) -> Schema:
    return {"type": "string", "enum": [str(value) for value in values]}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/$defs/{name}"}


_RESOURCES = _ref("ResourceList")
_BY_ZONE = {"title": "ZONE", **_ZONE_NAME}


def report_schema() -> Schema:
    """Return the schema. Objects allow unknown fields, so that it also accepts reports from later versions."""
    policies = _object(
        cpuManagerPolicy=_field(_enum(POLICIES["cpuManagerPolicy"]), "The CPU Manager policy."),
        memoryManagerPolicy=_field(_enum(POLICIES["memoryManagerPolicy"]), "The Memory Manager policy."),
        topologyManagerPolicy=_field(_enum(POLICIES["topologyManagerPolicy"]), "The Topology Manager policy."),
        topologyManagerScope=_field(_enum(TopologyScope), "The Topology Manager scope."),
    )
    base = _object(
        epoch=_field(_EPOCH, "The epoch of the earlier report."),
        generation=_field(_INTEGER, "The generation of the earlier report."),
    )
    report = _object(
        ["base", "pending"],
        schema=_field(
            {"type": "integer", "enum": [SCHEMA, PENDING_SCHEMA]},
            "The version of the report format: 2 if the report has `pending`, otherwise 1.",
        ),
        node=_field(_STRING, "The node name."),
        bootId=_field(_STRING, "The kernel's boot ID."),
        epoch=_field(_EPOCH, "Orders reports across agent restarts. Compare it as a string."),
        generation=_field(_INTEGER, "Orders the reports of one epoch. Any change increases (epoch, generation)."),
        time=_field({**_STRING, "format": "date-time"}, "When the report was created, in RFC 3339 format."),
        policies=_field(policies, "The policies in effect. They are `none` while pinfold pins nothing."),
        capacity=_field(_RESOURCES, "The node's capacity."),
        allocatable=_field(
            _RESOURCES,
            "Capacity minus pinfold's reservations. Memory excludes hugepages. On Kubernetes, the kubelet admits pods by the "
            "Node's `status.allocatable`, which can differ; see [the guide](../guides/occupancy.md#find-room-in-a-cluster).",
        ),
        reserved=_field(_RESOURCES, "Capacity minus allocatable."),
        totals=_field(
            _RESOURCES,
            "The sum of `effective` over all pods. It includes deferred resizes, and can exceed `allocatable`.",
        ),
        zones=_field(_list(_ref("Zone")), "One zone per NUMA node."),
        pending=_field(
            _list(_ref("PendingPod")),
            "The manifest pods of queues that wait for admission, or for their queue to allow a resize.",
        ),
        base=_field(base, "Present only in a delta report: the earlier report to which it applies."),
        pods=_field(
            _map(_ref("Pod"), {"title": "UID"}), "All pods by UID; in a delta report, only new and changed pods."
        ),
        gone=_field(_list(_STRING), "In a delta report, the UIDs of the removed pods."),
    )
    definitions = {
        "ResourceList": _map(_QUANTITY),
        "Zone": _zone(),
        "Amounts": _amounts(),
        "Pod": _pod(),
        "PendingPod": _pending_pod(),
        "Container": _container(),
        "Resize": _resize(),
        "Shortage": _shortage(),
        "Held": _held(),
    }
    return {"$schema": DIALECT, "title": "pinfold occupancy report", **report, "$defs": definitions}


def _zone() -> Schema:
    return _object(
        ["devices"],
        name=_field(_ZONE_NAME, "`node-` followed by the ID of the NUMA node."),
        cpus=_field(_CPU_LIST, "The zone's online CPUs, in the kernel's list format."),
        reservedCpus=_field(_CPU_LIST, "The zone's reserved CPUs."),
        exclusiveCpus=_field(_CPU_LIST, "The zone's exclusively allocated CPUs."),
        distances=_field(_map(_INTEGER, _BY_ZONE), "The NUMA distance to each zone, including this one."),
        resources=_field(_map(_ref("Amounts")), "`cpu` as a number of CPUs, and each memory type in bytes."),
        devices=_field(
            _map(_ref("Amounts")), "Device counts by resource name. A device counts in every zone it is local to."
        ),
    )


def _amounts() -> Schema:
    return _object(
        capacity=_field(_INTEGER, "The total amount in the zone."),
        allocatable=_field(_INTEGER, "The amount that pods can be allocated. Memory excludes hugepages."),
        held=_field(_INTEGER, "The exclusively allocated amount."),
        free=_field(_INTEGER, "The allocatable amount that is not allocated."),
        available=_field(
            _INTEGER,
            "The amount that one pod could be allocated now, under the admission rules. It is lower than `free` if the node is "
            "paused, if CPUs are reserved or do not form the required whole cores, or if a resize waits for the resources. It "
            "also excludes the memory of a pod that shrank, until the kernel has released it. Without Kubernetes, it is at most "
            "the node's `allocatable` minus its `totals`.",
        ),
    )


def _requests() -> dict[str, Schema]:
    return {
        "requested": _field(_RESOURCES, "The desired requests, from the pod's spec."),
        "allocated": _field(_RESOURCES, "The requests that the node has admitted."),
        "actual": _field(_RESOURCES, "The requests that are currently applied."),
        "effective": _field(
            _RESOURCES,
            "The requests that schedulers should count: per container, the largest of desired (unless infeasible), "
            "allocated and actual. With Kubernetes 1.37 or later, a pod has the largest of its three totals.",
        ),
    }


def _pod() -> Schema:
    gpu_memory = _object(
        devices=_field(_INTEGER, "The number of GPUs."),
        mebibytes=_field(_INTEGER, "The memory requested on each GPU, in MiB."),
    )
    return _object(
        ["priority", "preemptible", "gpus", "requestedGpus", "gpuMemory", "unplaced", "degraded", "shortage"],
        namespace=_field(_STRING, "The pod's namespace."),
        name=_field(_STRING, "The pod's name."),
        qos=_field(_enum(QOSClass), "The QoS class."),
        phase=_field(_enum(PodPhase), "The pod's phase in the agent. A `terminal` pod is not charged to its queue."),
        priority=_field(_INTEGER, "The pod's priority, if it has one."),
        queue=_field(_STRING, "The value of the label that `reports.queueLabel` names, or empty."),
        podGroup=_field(_STRING, "The value of the annotation `pod-group-name`, or empty."),
        preemptible=_field(
            {"type": "boolean"},
            "From the label `kai.scheduler/preemptibility`, or else whether the pod's priority class is below 100. "
            "Absent with neither. With `queues.reclaim`, a manifest pod's priority does not count.",
        ),
        **_requests(),
        gpus=_field(_NUMBER, "The effective GPUs as KAI-Scheduler counts them, to two decimal places."),
        requestedGpus=_field(_NUMBER, "The desired GPUs, counted in the same way."),
        gpuMemory=_field(gpu_memory, "GPUs requested with a `gpu-memory` annotation. They are not included in `gpus`."),
        resize=_field(_ref("Resize"), "The state of the pod's in-place resize."),
        held=_field(
            _ref("Held"),
            "The pod-level allocation, or the sum of the containers' allocations, by zone. "
            "On Kubernetes, it can include the CPUs of a finished init container.",
        ),
        unplaced=_field(_STRING, "Why the pod runs in the shared pool although it requested exclusive resources."),
        degraded=_field(_STRING, "Why the pod's allocation does not match its size or policy."),
        shortage=_field(
            _ref("Shortage"),
            "Present while the pod has [less than it was granted](../guides/occupancy.md#shortages), whatever `resize.state` is. "
            "A deferred resize has `resize.shortfall` instead, because its size is not granted yet.",
        ),
        containers=_field(_list(_ref("Container")), "The pod's containers."),
    )


def _pending_pod() -> Schema:
    own = _pod()["properties"]
    return _object(
        ["priority", "preemptible", "gpus", "requestedGpus"],
        uid=_field(_STRING, "The pod's UID."),
        **{
            name: own[name]
            for name in ("namespace", "name", "priority", "queue", "podGroup", "preemptible", "requested")
        },
        effective=_field(_RESOURCES, "The requests that the queue has already allowed. Empty before admission."),
        **{name: own[name] for name in ("gpus", "requestedGpus")},
        reason=_field(_STRING, "A machine-readable reason why the pod waits."),
        message=_field(_STRING, "A human-readable reason why the pod waits."),
        awaitsQueue=_field(
            {"type": "boolean"}, "Whether only its queue keeps the pod waiting. A separate accountant then decides."
        ),
    )


def _container() -> Schema:
    return _object(
        name=_field(_STRING, "The container's name."),
        kind=_field(_enum(ContainerKind), "The kind of container. A `sidecar` is a restartable init container."),
        **_requests(),
        held=_field(_ref("Held"), "The container's exclusive allocation, by zone."),
    )


def _shortfall() -> Schema:
    return _object(
        ["milliCpus", "amount"],
        resource=_field(_STRING, "The resource name."),
        milliCpus=_field(_INTEGER, "For `cpu`, the missing millicores."),
        amount=_field(_INTEGER, "For other resources, the missing bytes."),
        zones=_field(_list(_ZONE_NAME), "The zones in which the amount must be free. Empty means any."),
    )


def _shortage() -> Schema:
    return _object(
        reason=_field(_STRING, f"One of {code_list(REASONS)}. Later versions can add reasons."),
        missing=_field(
            _list(_shortfall()), "What the pod was granted but does not have, even if a part of that is free."
        ),
    )


def _resize() -> Schema:
    return _object(
        ["reason", "message", "shortfall"],
        state=_field(_enum(ResizeState), "The resize state. For a Kubernetes pod, it is the kubelet's."),
        reason=_field(_STRING, "A machine-readable reason for the state."),
        message=_field(_STRING, "A human-readable reason for the state."),
        shortfall=_field(_list(_shortfall()), "What a deferred or infeasible resize lacks."),
    )


def _held() -> Schema:
    held = _object(
        cpus=_field(_CPU_LIST, "The exclusive CPUs in this zone."),
        memory=_field(_map(_INTEGER), "The allocated bytes in this zone, by memory type."),
    )
    return _map(held, _BY_ZONE)
