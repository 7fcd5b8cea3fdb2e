"""Decodes AdmissionReview requests (admission.k8s.io/v1) and encodes the responses.

Only the fields that a validating webhook for pods needs are decoded. Any program that can reach the port can send
a request, so size and depth are limited and every type is checked.

A pod with more than 4 MiB of JSON cannot grow, because its admission review contains two copies of it. A few such pods can also
exceed the size limit of a pod list.

Source: k8s.io/api/admission/v1/types.go; recorded requests of kube-apiserver 1.36.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from pinfold.errors import AgentError, BadInputError
from pinfold.model.pod import Pod
from pinfold.parts.queues.formats.invalid_objects import checked_fields
from pinfold.pods.formats.pods import decode_pod
from pinfold.support.parsing.fields import Field, FieldError

API_VERSION = "admission.k8s.io/v1"
VERSIONS = (API_VERSION, "admission.k8s.io/v1beta1")  # all versions of AdmissionReview have the fields used here
MAX_BYTES = 8 * 1024 * 1024  # holds the old and the new object; the API server limits an object to 3 MiB
MAX_WARNING = 250  # characters; the API server truncates warnings at 256

_KIND = "AdmissionReview"
_POD_VERSION = "v1"
_MAX_NAME = 320


class ReviewError(BadInputError):
    """The request is not a valid AdmissionReview. Without a request UID, no AdmissionReview response can be built."""

    hint = "call this endpoint from a ValidatingWebhookConfiguration with admissionReviewVersions [v1]"


class ReviewedPodError(BadInputError):
    """The AdmissionReview does not contain a valid old and new version of one pod."""


@dataclass(frozen=True, slots=True)
class AdmissionRequest:
    """An admission request from the API server."""

    uid: str
    operation: str  # CREATE, UPDATE, ...
    resource: str  # "pods"; prefixed with "GROUP/" outside the core API group
    sub_resource: str  # "resize" for an in-place resize
    namespace: str
    name: str
    dry_run: bool
    # old, new: the objects as decoded JSON, or None if absent
    old: Mapping[str, object] | None
    new: Mapping[str, object] | None
    version: str = API_VERSION  # the API version that the response must use

    @property
    def is_pod_resize(self) -> bool:
        """Whether the request is an in-place pod resize, the only kind of request that the webhook validates."""
        return (self.operation, self.resource, self.sub_resource) == ("UPDATE", "pods", "resize")


@dataclass(frozen=True, slots=True)
class AdmissionAnswer:
    """The webhook's response to an admission request."""

    allowed: bool
    # message, code, reason: the Status that the client receives if the request is denied
    message: str = ""
    code: int = 403
    reason: str = "Forbidden"
    warnings: Sequence[str] = ()  # shown by kubectl
    audit: Mapping[str, str] = frozendict()  # annotations of the API server's audit log
    retry_seconds: int = 0  # sent as Retry-After, which makes client-go retry automatically


def decode_review(body: bytes) -> AdmissionRequest:
    """Decode an AdmissionReview request. Raises ReviewError if it is invalid."""
    if len(body) > MAX_BYTES:
        raise ReviewError(f"AdmissionReview: {len(body)} bytes exceed the limit of {MAX_BYTES}")
    try:
        root = Field(json.loads(body, parse_constant=_reject_non_finite_number))
        version = root.get("apiVersion").text(_MAX_NAME)
        if version not in VERSIONS or (not root.get("request").present and version != API_VERSION):
            raise root.get("apiVersion").error(f"must be {API_VERSION}, not {version[:80]!r}")
        if (kind := root.get("kind").text(_MAX_NAME)) != _KIND:
            raise root.get("kind").error(f"must be {_KIND}, not {kind[:80]!r}")
        return _decode_request(root.get("request"), version)
    except (ValueError, RecursionError) as error:
        raise ReviewError(f"AdmissionReview: invalid JSON: {str(error)[:200]}") from error
    except FieldError as error:
        raise ReviewError(f"AdmissionReview: {error}") from error


def _reject_non_finite_number(text: str) -> object:
    raise ValueError(f"{text} is not a valid JSON number")


def _decode_request(request: Field, version: str) -> AdmissionRequest:
    uid = request.get("uid")
    if not (uid_text := uid.text(_MAX_NAME)):
        raise uid.error("required")
    resource = request.get("resource")
    group, name = resource.get("group").text(_MAX_NAME), resource.get("resource").text(_MAX_NAME)
    return AdmissionRequest(
        uid=uid_text,
        operation=request.get("operation").text(_MAX_NAME),
        resource=f"{group}/{name}" if group else name,
        sub_resource=request.get("subResource").text(_MAX_NAME),
        namespace=request.get("namespace").text(_MAX_NAME),
        name=request.get("name").text(_MAX_NAME),
        dry_run=bool(request.get("dryRun").boolean()),
        old=_decode_optional_object(request.get("oldObject")),
        new=_decode_optional_object(request.get("object")),
        version=version,
    )


def _decode_optional_object(field: Field) -> Mapping[str, object] | None:
    if not field.present:
        return None
    if not isinstance(field.value, dict):
        raise field.error("must be an object")
    return field.value


def reviewed_pods(request: AdmissionRequest) -> tuple[Pod, Pod]:
    """Return the pod before and after the update.

    Raises ReviewedPodError if either is missing or invalid, or if they are different pods.
    """
    if request.old is None or request.new is None:
        raise ReviewedPodError("the review is missing object or oldObject")
    try:
        try:
            old = decode_pod(request.old)
            new = decode_pod(request.new, (request.old, old))  # a resize does not change the status
        except AgentError:
            old, new = decode_pod(checked_fields(request.old)), decode_pod(checked_fields(request.new))
    except AgentError as error:
        raise ReviewedPodError(str(error), hint=error.hint) from error
    if (old.namespace, old.name, old.uid) != (new.namespace, new.name, new.uid):
        raise ReviewedPodError(
            f"object and oldObject are different pods: {new.namespaced_name} and {old.namespaced_name}"
        )
    if why := _explain_incomplete_review(request, old, new):
        raise ReviewedPodError(f"incomplete review: {why}")
    return old, new


def _explain_incomplete_review(request: AdmissionRequest, old_pod: Pod, new_pod: Pod) -> str:
    """Return why the AdmissionReview does not describe a complete pod resize, or "" if it does."""
    for name, document in (("oldObject", request.old), ("object", request.new)):
        version = (document or {}).get("apiVersion", _POD_VERSION)
        if version != _POD_VERSION:
            return f"{name} has apiVersion {str(version)[:80]!r}; only {_POD_VERSION} is supported"
    if not old_pod.containers:
        return "oldObject has no containers"
    if [(each.name, each.kind) for each in old_pod.containers] != [
        (each.name, each.kind) for each in new_pod.containers
    ]:
        return "object and oldObject have different containers"
    if old_pod.scheduler_name != new_pod.scheduler_name:
        return "object and oldObject have different schedulers"
    return ""


def encode_answer(uid: str, answer: AdmissionAnswer, version: str = API_VERSION) -> bytes:
    """Encode the AdmissionReview response to the request with this `uid`."""
    response: dict[str, object] = {"uid": uid, "allowed": answer.allowed}
    if not answer.allowed:
        response["status"] = {
            "status": "Failure",
            "message": answer.message,
            "reason": answer.reason,
            "code": answer.code,
            **({"details": {"retryAfterSeconds": answer.retry_seconds}} if answer.retry_seconds else {}),
        }
    if answer.warnings:
        response["warnings"] = [_truncate_warning(each) for each in answer.warnings]
    if answer.audit:
        response["auditAnnotations"] = dict(answer.audit)
    review = {"apiVersion": version, "kind": _KIND, "response": response}
    return json.dumps(review, separators=(",", ":")).encode()


def _truncate_warning(text: str) -> str:
    return text if len(text) <= MAX_WARNING else text[: MAX_WARNING - 2] + " …"
