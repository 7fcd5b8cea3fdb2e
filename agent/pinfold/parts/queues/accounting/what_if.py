"""Decoding of the accountant's what-if requests: resize checks, reclaim predictions and simulations.

The gRPC messages have the same JSON form.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from pinfold.errors import AgentError, BadInputError
from pinfold.model.pod import Pod, ResourceRequirements
from pinfold.model.quantity import Quantity
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.values import MAX_AMOUNT, RESOURCES, ResourceQuantities
from pinfold.pods.formats.pods import decode_pod
from pinfold.policies.pods.validation import validate_containers_within_pod
from pinfold.support.parsing.fields import Field, FieldError
lazy from pinfold.policies.resize.queue_check import LocalPod

MAX_BYTES = 4 * 1024 * 1024
MAX_ROUNDS = 1000
DEFAULT_ROUNDS = 100

_MAX_NAME = 600
_MAX_SIZES = 1000
_POD_NOT_FOUND_HINT = (
    "check the namespace and name. If the accountant knows the pod only from node reports, pass the Pod object: "
    "as FILE to `pinfold queues check-resize`, or as oldPod and newPod in a request"
)

type FindPod = Callable[[str], Pod | None]  # by "namespace/name"
type FindLocalPod = Callable[[str], LocalPod | None]


class QuestionError(BadInputError):
    """A what-if request is invalid."""

    hint = "see `pinfold docs api` for the request formats"


@dataclass(frozen=True, slots=True)
class ReclaimQuestion:
    """A decoded reclaim request: the job and the effective options."""

    job: str  # the name of an existing job, or of the hypothetical job in `made`
    made: Job | None
    options: QueueOptions


def parse_question(body: bytes) -> object:
    """Parse the JSON body of a request. Raises QuestionError if it is too large or not JSON."""
    if len(body) > MAX_BYTES:
        raise QuestionError(f"the request size of {len(body)} bytes exceeds the limit of {MAX_BYTES} bytes")
    try:
        return json.loads(body)
    except (ValueError, RecursionError) as error:
        raise QuestionError(f"not JSON: {str(error)[:200]}") from error


def decode_resize_question(document: object, find: FindPod) -> tuple[Pod, Pod]:
    """Decode a resize request into the old and the new pod.

    The request is {"oldPod": Pod, "newPod": Pod}, or {"pod": "namespace/name", "set": {"CONTAINER.cpu": "4"}} for a
    known pod. Raises QuestionError if it is invalid.
    """
    try:
        root = Field(document)
        if root.get("oldPod").present:
            return _decode_pod_field(root.get("oldPod")), _decode_pod_field(root.get("newPod"))
        named = root.get("pod")
        if not (name := named.text(_MAX_NAME)):
            raise named.error("is required unless oldPod and newPod are set")
        if (old := find(name)) is None:
            raise QuestionError(f"{name}: pod not found", hint=_POD_NOT_FOUND_HINT)
        sizes = {target: amount.text(_MAX_NAME) for target, amount in root.get("set").entries(_MAX_SIZES)}
        return old, resized(old, sizes)
    except FieldError as error:
        raise QuestionError(str(error), hint=error.hint) from error


def resized(pod: Pod, sizes: Mapping[str, str]) -> Pod:
    """Return a copy of the pod with new resource requests.

    sizes: the new requests, keyed by "CONTAINER.cpu" or "CONTAINER.memory". A key without CONTAINER sets a pod-level request.

    Raises AgentError for an unknown container or resource, an invalid amount, or containers that exceed the pod.
    """
    for target, amount in sizes.items():
        container, _, resource = target.rpartition(".")
        if resource not in ("cpu", "memory"):
            raise QuestionError(f"{target!r} is not CONTAINER.cpu or CONTAINER.memory")
        if (quantity := Quantity.parse(amount)).number < 0:
            raise QuestionError(f"{target}: {amount} is negative", hint="give the new request, not the difference")
        pod = _with_resource_request(pod, container, resource, quantity)
    if pod.resources is not None:
        # Limits are taken to follow the new requests, so only the requests are compared.
        whole = ResourceRequirements({**pod.resources.limits, **pod.resources.requests})
        for violation in validate_containers_within_pod(pod, whole):
            raise QuestionError(
                f"pod {pod.namespaced_name} would be invalid: {violation}",
                hint="set a pod-level request that covers the containers, as in cpu=AMOUNT or memory=AMOUNT",
            )
    return pod


def _with_resource_request(pod: Pod, container: str, resource: str, amount: Quantity) -> Pod:
    if not container:
        if pod.resources is None:
            raise BadInputError(
                f"pod {pod.namespaced_name} has no pod-level resources", hint="specify a container, as in CONTAINER.cpu"
            )
        requests = {**pod.resources.requests, resource: amount}
        return replace(pod, resources=replace(pod.resources, requests=requests))
    if container not in [each.name for each in pod.containers]:
        names = ", ".join(each.name for each in pod.containers)
        raise BadInputError(
            f"pod {pod.namespaced_name} has no container {container}", hint=f"available containers: {names}"
        )
    containers = tuple(
        replace(each, resources=replace(each.resources, requests={**each.resources.requests, resource: amount}))
        if each.name == container
        else each
        for each in pod.containers
    )
    return replace(pod, containers=containers)


def shard_asked(document: object) -> str:
    """Return the SchedulingShard that a request names, or "". Raises QuestionError if the field is invalid."""
    try:
        return Field(document).get("shard").text(_MAX_NAME)
    except FieldError as error:
        raise QuestionError(str(error), hint=error.hint) from error


def job_asked(document: object) -> str:
    """Return the job that a request names, or "". Raises QuestionError if the field is invalid."""
    try:
        return Field(document).get("job").text(_MAX_NAME)
    except FieldError as error:
        raise QuestionError(str(error), hint=error.hint) from error


def decode_reclaim_question(document: object, options: QueueOptions) -> ReclaimQuestion:
    """Decode a reclaim request for an existing or a hypothetical job.

    The request is {"job": "namespace/podgroup"} or {"queue", "preemptible", "resources": {"cpu": millicores, ...}}. The
    booleans "queuePriorityInQuotaReclaim" and "forbidTakeBack" override the accountant's settings.

    Raises QuestionError if the request is invalid.
    """
    try:
        root = Field(document)
        options = _apply_option_overrides(root, options)
        if name := root.get("job").text(_MAX_NAME):
            return ReclaimQuestion(name, None, options)
        queue = root.get("queue")
        if not queue.text(_MAX_NAME):
            raise queue.error("is required unless job is set")
        preemptible = root.get("preemptible").boolean()
        amounts = ResourceQuantities(*(_decode_amount(root.get("resources").get(each)) for each in RESOURCES))
        job = Job("what-if", queue.text(_MAX_NAME), preemptible is not False, amounts)
        return ReclaimQuestion(job.name, job, options)
    except FieldError as error:
        raise QuestionError(str(error), hint=error.hint) from error


def decode_simulation_question(document: object, options: QueueOptions) -> tuple[int, QueueOptions]:
    """Decode a simulation request such as {"rounds": 100} into the number of rounds and the options.

    The request can override the same settings as a reclaim request. Raises QuestionError if the request is invalid.
    """
    try:
        root = Field(document)
        rounds = root.get("rounds").integer()
        if rounds is not None and not 1 <= rounds <= MAX_ROUNDS:
            raise root.get("rounds").error(f"must be between 1 and {MAX_ROUNDS}")
        return rounds or DEFAULT_ROUNDS, _apply_option_overrides(root, options)
    except FieldError as error:
        raise QuestionError(str(error), hint=error.hint) from error


def _apply_option_overrides(root: Field, options: QueueOptions) -> QueueOptions:
    flag, forbid = root.get("queuePriorityInQuotaReclaim").boolean(), root.get("forbidTakeBack").boolean()
    return replace(
        options,
        queue_priority_in_quota_reclaim=options.queue_priority_in_quota_reclaim if flag is None else flag,
        forbid_take_back=options.forbid_take_back if forbid is None else forbid,
    )


def _decode_pod_field(field: Field) -> Pod:
    if not isinstance(field.value, dict):
        raise field.error("must be a Pod object")
    try:
        return decode_pod(field.value)
    except AgentError as error:
        raise field.error(str(error)) from error


def _decode_amount(field: Field) -> float:
    value = field.value
    if value is None:
        return 0.0
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < MAX_AMOUNT:
        raise field.error("must be a number of 0 or more, in millicores, bytes or devices")
    return float(value)
