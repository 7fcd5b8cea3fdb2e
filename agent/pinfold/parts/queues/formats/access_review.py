"""JSON encoding of TokenReviews (authentication.k8s.io/v1) and SubjectAccessReviews (authorization.k8s.io/v1)."""

import base64
import json
from dataclasses import dataclass, replace
from math import inf

from pinfold.errors import AgentError
from pinfold.support.parsing.fields import Field, FieldError

TOKEN_REVIEWS = "/apis/authentication.k8s.io/v1/tokenreviews"
ACCESS_REVIEWS = "/apis/authorization.k8s.io/v1/subjectaccessreviews"
MAX_BYTES = 256 * 1024
# user info `extra` keys that identify a token, its pod or its node
_TOKEN_EXTRAS_PREFIX = "authentication.kubernetes.io/"
_MAX_TEXT = 4096


class AccessReviewError(AgentError):
    """The API server's response is not a valid TokenReview or SubjectAccessReview."""

    hint = "check that sources.apiserver names a Kubernetes API server"


@dataclass(frozen=True, slots=True)
class User:
    """An authenticated caller."""

    name: str
    groups: tuple[str, ...] = ()
    uid: str = ""
    extra: tuple[tuple[str, tuple[str, ...]], ...] = ()

    @property
    def without_token_extras(self) -> User:
        """A copy of the user without the `extra` fields that vary per token.

        Removing those fields lets all pods of a ServiceAccount share one SubjectAccessReview result.
        """
        return replace(self, extra=tuple(each for each in self.extra if not each[0].startswith(_TOKEN_EXTRAS_PREFIX)))


@dataclass(frozen=True, slots=True)
class RBACAction:
    """An action that RBAC authorizes: a verb on a resource of an API group, or on a URL path."""

    verb: str
    group: str = ""
    resource: str = ""
    path: str = ""

    def __str__(self) -> str:
        return f"{self.verb} {self.path or f'{self.resource}.{self.group}'}"


def encode_token_review(token: str, audience: str) -> bytes:
    """Encode a TokenReview request.

    audience: the expected audience; if empty, the API server uses its own audience.
    """
    spec = {"token": token, **({"audiences": [audience]} if audience else {})}
    return json.dumps({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": spec}).encode()


def decode_token_review(data: bytes, audience: str) -> User | None:
    """Return the user from a TokenReview response, or None if the token is invalid or is for another audience.

    Raises AccessReviewError if the response is malformed.
    """
    try:
        status = _decode_review_status(data, "TokenReview")
        # An authenticator without audience support accepts any audience and returns none.
        if not status.get("authenticated").boolean() or (
            audience and audience not in _decode_string_list(status.get("audiences"))
        ):
            return None
        user = status.get("user")
        extra = tuple(
            sorted((key, _decode_string_list(values)) for key, values in user.get("extra").entries(_MAX_TEXT))
        )
        name = user.get("username").text(_MAX_TEXT)
        return (
            User(name, _decode_string_list(user.get("groups")), user.get("uid").text(_MAX_TEXT), extra)
            if name
            else None
        )
    except FieldError as error:
        raise AccessReviewError(f"TokenReview: {error}") from error


def encode_access_review(user: User, action: RBACAction) -> bytes:
    """Encode a SubjectAccessReview that checks whether the user may perform the action cluster-wide."""
    attributes = (
        {"nonResourceAttributes": {"verb": action.verb, "path": action.path}}
        if action.path
        else {"resourceAttributes": {"verb": action.verb, "group": action.group, "resource": action.resource}}
    )
    spec = {"user": user.name, "groups": user.groups, "uid": user.uid, "extra": dict(user.extra), **attributes}
    return json.dumps({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": spec}).encode()


def decode_access_review(data: bytes) -> bool:
    """Return whether a SubjectAccessReview response allows the action. Raises AccessReviewError if it is malformed."""
    try:
        return bool(_decode_review_status(data, "SubjectAccessReview").get("allowed").boolean())
    except FieldError as error:
        raise AccessReviewError(f"SubjectAccessReview: {error}") from error


def parse_token_expiry(token: str) -> float:
    """Return the Unix time at which a JWT expires, or infinity for any other token. The signature is not checked."""
    try:
        return float(json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["exp"])
    except ValueError, LookupError, TypeError, OverflowError, RecursionError:
        return inf


def _decode_review_status(data: bytes, kind: str) -> Field:
    try:
        root = Field(json.loads(data))
    except (ValueError, RecursionError) as error:
        raise AccessReviewError(f"{kind}: invalid JSON: {str(error)[:200]}") from error
    if root.get("kind").text(_MAX_TEXT) != kind:
        raise root.get("kind").error(f"must be {kind}")
    return root.get("status")


def _decode_string_list(field: Field) -> tuple[str, ...]:
    return tuple(each.text(_MAX_TEXT) for each in field.elements(_MAX_TEXT))
