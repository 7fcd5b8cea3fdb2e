"""AdmissionReview (admission.k8s.io/v1): the request of an API server -> a value, a decision -> the answer's bytes.

Only what a validating webhook for pods needs is kept. Any program that reaches the port can send bytes: size and depth are
bounded, every type is checked. Source: k8s.io/api/admission/v1/types.go; recorded requests of kube-apiserver 1.36.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from agent.errors import AgentError, BadInputError
from agent.formats.fields import Field, FieldError
from agent.formats.pods import decode_pod
from agent.model.pod import Pod

API_VERSION = "admission.k8s.io/v1"
VERSIONS = (API_VERSION, "admission.k8s.io/v1beta1")  # which differ in nothing that is used here
MAX_BYTES = 4 * 1024 * 1024  # old and new object; etcd keeps no object above 1.5 MiB
MAX_WARNING = 250  # characters; the API server cuts at 256

_KIND = "AdmissionReview"
_POD_VERSION = "v1"
_MAX_NAME = 320


class ReviewError(BadInputError):
    """Not an AdmissionReview that can be answered: there is no uid to answer with."""

    hint = "this endpoint is for a ValidatingWebhookConfiguration with admissionReviewVersions [v1]"


class ReviewedPodError(BadInputError):
    """A review of something that is not a pod we can read."""


@dataclass(frozen=True, slots=True)
class AdmissionRequest:
    """A question of the API server."""

    uid: str
    operation: str  # CREATE, UPDATE, ...
    resource: str  # "pods", with its group before a slash where it has one
    sub_resource: str  # "resize" for an in-place resize
    namespace: str
    name: str
    dry_run: bool
    # old, new: the objects as decoded JSON, None where absent
    old: Mapping[str, object] | None
    new: Mapping[str, object] | None
    version: str = API_VERSION  # in which the answer is expected

    @property
    def is_pod_resize(self) -> bool:
        """Whether this is the one kind of request that a resize check is about."""
        return (self.operation, self.resource, self.sub_resource) == ("UPDATE", "pods", "resize")


@dataclass(frozen=True, slots=True)
class AdmissionAnswer:
    """Whether the API server may go on."""

    allowed: bool
    # message, code, reason: the Status that a client sees where it is not allowed
    message: str = ""
    code: int = 403
    reason: str = "Forbidden"
    warnings: Sequence[str] = ()  # shown by kubectl
    audit: Mapping[str, str] = field(default_factory=dict)  # annotations of the API server's audit log
    retry_seconds: int = 0  # becomes Retry-After, on which client-go repeats the request by itself


def decode_review(body: bytes) -> AdmissionRequest:
    """Read a request. Raises ReviewError."""
    if len(body) > MAX_BYTES:
        raise ReviewError(f"AdmissionReview: {len(body)} bytes, at most {MAX_BYTES} are read")
    try:
        root = Field(json.loads(body, parse_constant=_no_constant))
        version = root.get("apiVersion").text(_MAX_NAME)
        if version not in VERSIONS or (not root.get("request").present and version != API_VERSION):
            raise root.get("apiVersion").error(f"must be {API_VERSION}, not {version[:80]!r}")
        if (kind := root.get("kind").text(_MAX_NAME)) != _KIND:
            raise root.get("kind").error(f"must be {_KIND}, not {kind[:80]!r}")
        return _request(root.get("request"), version)
    except (ValueError, RecursionError) as error:
        raise ReviewError(f"AdmissionReview: not JSON: {str(error)[:200]}") from error
    except FieldError as error:
        raise ReviewError(f"AdmissionReview: {error}") from error


def _no_constant(text: str) -> object:
    raise ValueError(f"{text} is no JSON number")


def _request(request: Field, version: str) -> AdmissionRequest:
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
        old=_object(request.get("oldObject")),
        new=_object(request.get("object")),
        version=version,
    )


def _object(field: Field) -> Mapping[str, object] | None:
    if not field.present:
        return None
    if not isinstance(field.value, dict):
        raise field.error("must be an object")
    return field.value


def reviewed_pods(request: AdmissionRequest) -> tuple[Pod, Pod]:
    """The pod before and after. Raises ReviewedPodError: one is absent or cannot be read, or they are two different pods."""
    if request.old is None or request.new is None:
        raise ReviewedPodError("the review lacks object or oldObject")
    try:
        old = decode_pod(request.old)
        new = decode_pod(request.new, (request.old, old))  # a resize leaves the status alone
    except AgentError as error:
        raise ReviewedPodError(str(error), hint=error.hint) from error
    if (old.namespace, old.name, old.uid) != (new.namespace, new.name, new.uid):
        raise ReviewedPodError(f"object and oldObject are two pods: {new.namespaced_name} and {old.namespaced_name}")
    if why := _missing(request, old, new):
        raise ReviewedPodError(f"the review is not complete: {why}")
    return old, new


def _missing(request: AdmissionRequest, old: Pod, new: Pod) -> str:
    """What shows that this is not all of two pods, of which a resize changes the sizes alone; "" where nothing does."""
    for name, document in (("oldObject", request.old), ("object", request.new)):
        version = (document or {}).get("apiVersion", _POD_VERSION)
        if version != _POD_VERSION:
            return f"{name} is a Pod of {str(version)[:80]!r}, only {_POD_VERSION} is read"
    if not old.containers:
        return "oldObject has no containers"
    if [(each.name, each.kind) for each in old.containers] != [(each.name, each.kind) for each in new.containers]:
        return "object and oldObject have other containers"
    if old.scheduler_name != new.scheduler_name:
        return "object and oldObject have other schedulers"
    return ""


def encode_answer(uid: str, answer: AdmissionAnswer, version: str = API_VERSION) -> bytes:
    """The AdmissionReview that answers the request `uid`."""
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
        response["warnings"] = [_warning(each) for each in answer.warnings]
    if answer.audit:
        response["auditAnnotations"] = dict(answer.audit)
    review = {"apiVersion": version, "kind": _KIND, "response": response}
    return json.dumps(review, separators=(",", ":")).encode()


def _warning(text: str) -> str:
    return text if len(text) <= MAX_WARNING else text[: MAX_WARNING - 2] + " …"
