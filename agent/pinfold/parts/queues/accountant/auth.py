"""Authentication and authorization for the accountant's network ports.

The rules are in `pinfold.parts.queues.accounting.permissions`.
"""

from dataclasses import replace
from http import HTTPStatus

from pinfold.config.schema import QueuesAuthSection
from pinfold.errors import AgentError
from pinfold.parts.queues.accountant.access_reviews import AccessReviewClient
from pinfold.parts.queues.accountant.api import error_response
from pinfold.parts.queues.accountant.forwarding import LEDGER_PATH, REVIEW_PATH
from pinfold.parts.queues.accounting.permissions import (
    ACTIONS,
    NODE_PREFIX,
    Permission,
    has_permission,
    node_name_of_user,
)
from pinfold.parts.queues.formats.access_review import User
from pinfold.support.servers.routes import Request, Response

PROBES = ("/livez", "/readyz", "/healthz")
_REQUIRED_PERMISSIONS = frozendict(
    {  # by path; all other paths require READ
        "/metrics": Permission.METRICS,
        "/v1/reports": Permission.REPORT_ANY_NODE,
        "/v1/release": Permission.RELEASE,
        REVIEW_PATH: Permission.REPLICA,
        LEDGER_PATH: Permission.REPLICA,
    }
)


class AuthError(AgentError):
    """The caller failed authentication or authorization.

    status: 401, 403, or 503 if the API server is unreachable.
    """

    def __init__(self, status: HTTPStatus, message: str, hint: str) -> None:
        super().__init__(message, hint=hint)
        self.status = status


class Authorizer:
    """The authenticator and authorizer of API requests.

    auth_config: the `auth` configuration, or None if it is absent.
    review_client: the TokenReview and SubjectAccessReview client, or None unless `auth.kubernetes` is set.
    """

    def __init__(self, auth_config: QueuesAuthSection | None, review_client: AccessReviewClient | None) -> None:
        self._section = auth_config
        self._reviews = review_client

    async def authorize_request(self, request: Request) -> Request | Response:
        """Authorize an HTTP request, and return either the request or an error response.

        If the caller may report for only one node, the returned request's `peer` is set to that node's user name.
        """
        protected = self._section is not None and self._section.protectMetrics
        if request.path in PROBES or (request.path == "/metrics" and not protected):
            return request
        try:
            node = await self.check_permission(request, _REQUIRED_PERMISSIONS.get(request.path, Permission.READ))
        except AuthError as error:
            challenge = {"WWW-Authenticate": "Bearer"} if error.status is HTTPStatus.UNAUTHORIZED else {}
            return replace(error_response(str(error), error.status, error.hint), headers=challenge)
        return replace(request, peer=node and f"{NODE_PREFIX}{node}")

    async def check_permission(self, request: Request, permission: Permission) -> str:
        """Check that the caller has a permission. Raises AuthError if not.

        Returns the node that the caller is restricted to, or "" if the caller is unrestricted.
        """
        try:
            user = await self._authenticate(request, permission)
            if await self._has_permission(user, permission):
                return ""
            if permission is Permission.REPORT_ANY_NODE and (node := node_name_of_user(user)):
                permission = Permission.REPORT_OWN_NODE
                if await self._has_permission(user, permission):
                    return node
        except AuthError:
            raise
        except AgentError as error:
            text = "the accountant cannot verify credentials with the API server"
            raise AuthError(
                HTTPStatus.SERVICE_UNAVAILABLE, text, "try again; see the accountant's log for the cause"
            ) from error
        rbac = f", or allow `{ACTIONS[permission]}` in a ClusterRole" if self._reviews is not None else ""
        text = f"user {user.name!r} does not have the permission {permission}"
        raise AuthError(HTTPStatus.FORBIDDEN, text, f"grant the permission in queues.auth.users{rbac}")

    async def _authenticate(self, request: Request, permission: Permission) -> User:
        if request.peer:
            return User(request.peer, request.groups)
        if self._section is None or self._reviews is None:
            hint = "use a certificate that is signed by the accountant's clientCA"
            raise AuthError(HTTPStatus.FORBIDDEN, "this path requires a client certificate", hint)
        audience = self._section.audience
        # Prometheus sends its pod's default token.
        for accepted in ("", audience) if permission is Permission.METRICS else (audience,):
            if request.token and (user := await self._reviews.authenticate_token(request.token, accepted)) is not None:
                return user
        text = (
            f"the token is invalid, has expired, or was not issued for the audience {audience}"
            if request.token
            else "no credentials"
        )
        hint = f"send a token from `kubectl create token SERVICEACCOUNT --audience={audience}`"
        raise AuthError(HTTPStatus.UNAUTHORIZED, text, hint)

    async def _has_permission(self, user: User, permission: Permission) -> bool:
        if has_permission(user, permission, None if self._section is None else self._section.users):
            return True
        if user.name.startswith(NODE_PREFIX) and permission is Permission.REPORT_ANY_NODE:
            return False  # avoid one SubjectAccessReview per node
        return self._reviews is not None and await self._reviews.is_allowed(user, ACTIONS[permission])
