"""Converts between core/v1 Pod JSON objects and `Pod`, ignoring fields that pinfold does not use.

Decoding applies no defaults; see `pinfold.pods.formats.manifests`. Resources are validated in
`pinfold.policies.pods.validation`. Names are validated here, because they become part of file paths and cgroup names.
No check is stricter than the API server's, which limits only the size of a whole object and validates little of its status.
"""

import re
from collections.abc import Iterator, Mapping

from pinfold.errors import BadInputError
from pinfold.model.pod import (
    Container,
    ContainerKind,
    ContainerState,
    ContainerStatus,
    Pod,
    PodCondition,
    PodStatus,
    PodStatusResources,
    ResourceList,
    ResourceRequirements,
    StatusList,
)
from pinfold.model.text.safe_text import visible
from pinfold.pods.formats.resource_lists import (
    decode_reported,
    decode_requirements,
    decode_resources,
    encode_requirements,
    encode_resources,
)
from pinfold.support.parsing.fields import Field, FieldError

type JSONObject = Mapping[str, object]

_LABEL = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
# unlike in DNS, a part may be longer than 63 characters
_SUBDOMAIN = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")
UID_PATTERN = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,126}[A-Za-z0-9])?")
_NAME_HINT = "lower case letters, digits and '-', starting and ending with a letter or digit (RFC 1123)"


class PodError(BadInputError):
    """A pod that cannot be decoded.

    pod: its "namespace/name", if known.
    path: the path of the invalid field.
    why: the reason why the field is invalid.
    """

    def __init__(self, pod: str, error: FieldError) -> None:
        super().__init__(f"pod {pod}: {error}", hint=error.hint)
        self.pod = pod
        self.path = error.path
        self.why = error.why


def decode_pod(obj: JSONObject, before: tuple[JSONObject, Pod] | None = None) -> Pod:
    """Decode a core/v1 Pod. No defaults are applied, except that a missing namespace becomes "default".

    before: an earlier version of the pod, as a (JSON object, decoded Pod) pair. An unchanged status is not decoded again.

    Raises PodError for a wrong type, an invalid name or quantity, or a duplicate container name.
    """
    status = None
    if before is not None and obj.get("status") == before[0].get("status"):
        status = before[1].status
    try:
        return _decode_pod(Field(obj), status)
    except FieldError as error:
        raise PodError(describe(obj), error) from error


def describe(obj: object) -> str:
    """Return the "namespace/name" of a possibly invalid pod object, for error messages."""
    metadata = obj.get("metadata") if isinstance(obj, Mapping) else None
    name = metadata.get("name") if isinstance(metadata, Mapping) else None
    namespace = metadata.get("namespace") if isinstance(metadata, Mapping) else None
    if not isinstance(name, str) or not name:
        return "without a name"
    return visible(f"{namespace if isinstance(namespace, str) and namespace else 'default'}/{name}"[:320])


def _decode_pod(root: Field, status: PodStatus | None) -> Pod:
    """Decode a pod.

    status: the already decoded status, if available.
    """
    kind = root.get("kind").text()
    if kind not in ("", "Pod"):
        raise root.get("kind").error(f"must be Pod, not {kind}")
    metadata, spec = root.get("metadata"), root.get("spec")
    return Pod(
        uid=_validate_uid(metadata.get("uid")),
        name=_decode_dns_subdomain(metadata.get("name")),
        namespace=_decode_dns_label(metadata.get("namespace")) if metadata.get("namespace").value else "default",
        containers=_decode_containers(spec),
        resources=decode_requirements(spec.get("resources")) if spec.get("resources").present else None,
        overhead=decode_resources(spec.get("overhead")),
        priority=spec.get("priority").integer(),
        labels=_decode_string_map(metadata.get("labels")),
        annotations=_decode_string_map(metadata.get("annotations")),
        status=_decode_status(root.get("status")) if status is None else status,
        ephemeral_containers=tuple(
            _decode_dns_label(each.get("name")) for each in spec.get("ephemeralContainers").elements()
        ),
        priority_class_name=spec.get("priorityClassName").text(),
        node_name=spec.get("nodeName").text(),
        scheduler_name=spec.get("schedulerName").text(),
        restart_policy=spec.get("restartPolicy").text(),
        creation_timestamp=metadata.get("creationTimestamp").text(),
        deletion_timestamp=metadata.get("deletionTimestamp").text(),
        generation=_decode_generation(metadata.get("generation")),
        scheduling_gates=tuple(each.get("name").text() for each in spec.get("schedulingGates").elements()),
        node_selector=_decode_string_map(spec.get("nodeSelector")),
    )


def _decode_containers(spec: Field) -> tuple[Container, ...]:
    containers: list[Container] = []
    names: set[str] = set()
    for list_name in ("initContainers", "containers", "ephemeralContainers"):
        for each in spec.get(list_name).elements():
            name = _decode_dns_label(each.get("name"))
            if name in names:
                raise each.get("name").error(f"duplicate container name {name}")
            names.add(name)
            if list_name != "ephemeralContainers":
                kind = _classify_init_container(each) if list_name == "initContainers" else ContainerKind.APP
                containers.append(Container(name, kind, decode_requirements(each.get("resources"))))
    return tuple(containers)


def _classify_init_container(container: Field) -> ContainerKind:
    # The kubelet compares only with Always, so any other value, even an unknown one, means a regular init container.
    return ContainerKind.SIDECAR if container.get("restartPolicy").text() == "Always" else ContainerKind.INIT


def _decode_status(status: Field) -> PodStatus:
    if not status.present:
        return PodStatus()
    generation = status.get("observedGeneration").value  # only advisory, so an invalid one counts as absent
    return PodStatus(
        phase=status.get("phase").text(),
        qos_class=status.get("qosClass").text(),
        conditions=tuple(
            PodCondition(
                type=each.get("type").text(),
                status=each.get("status").text(),
                reason=each.get("reason").text(),
                message=each.get("message").text(),
                observed_generation=_decode_generation(each.get("observedGeneration")),
            )
            for each in status.get("conditions").elements()
        ),
        container_statuses=tuple(_decode_container_statuses(status)),
        allocated_resources=_decode_reported_list(status.get("allocatedResources")),
        resources=_decode_status_resources(status.get("resources")),
        reason=status.get("reason").text(),
        message=status.get("message").text(),
        observed_generation=max(generation, 0) if type(generation) is int else 0,
    )


def _decode_container_statuses(status: Field) -> Iterator[ContainerStatus]:
    for listed in StatusList:
        for each in status.get(listed).elements():
            state = _decode_container_state(each.get("state"))
            yield ContainerStatus(
                name=each.get("name").text(),
                allocated_resources=_decode_reported_list(each.get("allocatedResources")),
                resources=_decode_reported_requirements(each.get("resources")),
                state=state,
                started=each.get("started").boolean(),
                ready=bool(each.get("ready").boolean()),
                restart_count=each.get("restartCount").integer() or 0,
                container_id=each.get("containerID").text(),
                exit_code=each.get("state").get("terminated").get("exitCode").integer(),
                listed=listed,
            )


def _decode_container_state(field: Field) -> ContainerState:
    for state in (ContainerState.TERMINATED, ContainerState.RUNNING, ContainerState.WAITING):
        if field.get(state).present:
            return state
    return ContainerState.UNKNOWN


def _decode_status_resources(field: Field) -> PodStatusResources | None:
    if not field.present:
        return None
    return PodStatusResources(decode_reported(field.get("requests")), _decode_reported_list(field.get("limits")))


def _decode_reported_requirements(field: Field) -> ResourceRequirements | None:
    if not field.present:
        return None
    return ResourceRequirements(decode_reported(field.get("requests")), decode_reported(field.get("limits")))


def _decode_reported_list(field: Field) -> ResourceList | None:
    return decode_reported(field) if field.present else None


def _decode_generation(field: Field) -> int:
    """Decode a generation number, or return 0 if it is absent or negative."""
    return max(field.count(low=-(2**63)), 0) if field.present else 0


def _decode_string_map(field: Field) -> Mapping[str, str]:
    return {key: each.text() for key, each in field.entries()}


def _decode_dns_label(field: Field) -> str:
    return _validate_name(field, _LABEL, 63)


def _decode_dns_subdomain(field: Field) -> str:
    return _validate_name(field, _SUBDOMAIN, 253)


def has_plain_names(uid: str, name: str, namespace: str) -> bool:
    """Return whether `decode_pod` accepts this UID, name and namespace."""
    return (
        len(name) <= 253
        and len(namespace) <= 63
        and UID_PATTERN.fullmatch(uid) is not None
        and _SUBDOMAIN.fullmatch(name) is not None
        and _LABEL.fullmatch(namespace) is not None
    )


def _validate_name(field: Field, pattern: re.Pattern[str], max_length: int) -> str:
    text = field.text()
    if not text:
        raise field.error("required")
    if len(text) > max_length or not pattern.fullmatch(text):
        dots = ", optionally in several parts separated by '.'" if pattern is _SUBDOMAIN else ""
        raise field.error(
            f"{text[:80]!r} is not a valid name", hint=f"use at most {max_length} characters: {_NAME_HINT}{dots}"
        )
    return text


def _validate_uid(field: Field) -> str:
    text = field.text()
    if text and not UID_PATTERN.fullmatch(text):
        raise field.error(f"{text[:80]!r} is not a valid uid", hint="use at most 128 letters, digits, '-', '_' and '.'")
    return text


def encode_pod(pod: Pod) -> dict[str, object]:
    """Encode a pod as a core/v1 object, omitting empty fields. This is the inverse of `decode_pod`."""
    status = _encode_status(pod.status)
    return {
        "metadata": _omit_empty_fields(
            name=pod.name,
            namespace=pod.namespace,
            uid=pod.uid,
            labels=dict(pod.labels),
            annotations=dict(pod.annotations),
            creationTimestamp=pod.creation_timestamp,
            deletionTimestamp=pod.deletion_timestamp,
            generation=pod.generation,
        ),
        "spec": _encode_spec(pod),
        **({"status": status} if status else {}),
    }


def _encode_spec(pod: Pod) -> dict[str, object]:
    inits = [each for each in pod.containers if each.kind is not ContainerKind.APP]
    apps = [each for each in pod.containers if each.kind is ContainerKind.APP]
    spec = _omit_empty_fields(
        initContainers=[_encode_container(each) for each in inits],
        containers=[_encode_container(each) for each in apps],
        ephemeralContainers=[{"name": name} for name in pod.ephemeral_containers],
        overhead=encode_resources(pod.overhead),
        priorityClassName=pod.priority_class_name,
        nodeName=pod.node_name,
        schedulerName=pod.scheduler_name,
        restartPolicy=pod.restart_policy,
        schedulingGates=[{"name": name} for name in pod.scheduling_gates],
        nodeSelector=dict(pod.node_selector),
    )
    if pod.resources is not None:
        spec["resources"] = encode_requirements(pod.resources)
    if pod.priority is not None:
        spec["priority"] = pod.priority
    return spec


def _encode_container(container: Container) -> dict[str, object]:
    return _omit_empty_fields(
        name=container.name,
        restartPolicy="Always" if container.kind is ContainerKind.SIDECAR else "",
        resources=encode_requirements(container.resources),
    )


def _encode_status(status: PodStatus) -> dict[str, object]:
    encoded = _omit_empty_fields(
        phase=status.phase,
        qosClass=status.qos_class,
        conditions=[
            _omit_empty_fields(
                type=each.type,
                status=each.status,
                reason=each.reason,
                message=each.message,
                observedGeneration=each.observed_generation,
            )
            for each in status.conditions
        ],
        **{
            listed.value: [
                _encode_container_status(each) for each in status.container_statuses if each.listed is listed
            ]
            for listed in StatusList
        },
        reason=status.reason,
        message=status.message,
        observedGeneration=status.observed_generation,
    )
    if status.allocated_resources is not None:
        encoded["allocatedResources"] = encode_resources(status.allocated_resources)
    if status.resources is not None:
        resources = _omit_empty_fields(requests=encode_resources(status.resources.requests))
        if status.resources.limits is not None:
            resources["limits"] = encode_resources(status.resources.limits)
        encoded["resources"] = resources
    return encoded


def _encode_container_status(status: ContainerStatus) -> dict[str, object]:
    encoded = _omit_empty_fields(
        name=status.name, ready=status.ready, restartCount=status.restart_count, containerID=status.container_id
    )
    if status.allocated_resources is not None:
        encoded["allocatedResources"] = encode_resources(status.allocated_resources)
    if status.resources is not None:
        encoded["resources"] = encode_requirements(status.resources)
    if status.started is not None:
        encoded["started"] = status.started
    if status.state is not ContainerState.UNKNOWN:
        detail = {} if status.exit_code is None else {"exitCode": status.exit_code}
        encoded["state"] = {status.state.value: detail}
    return encoded


def _omit_empty_fields(**fields: object) -> dict[str, object]:
    return {key: value for key, value in fields.items() if value}
