"""The permissions of the accountant's API, and the RBAC rules that grant them."""

from collections.abc import Collection, Mapping
from enum import StrEnum

from pinfold.parts.queues.formats.access_review import RBACAction, User

NODE_PREFIX = "system:node:"  # prefix of a kubelet's user name
API_GROUP = "queues.pinfold.dev"  # exists only in RBAC rules
_SERVICE_ACCOUNT_PREFIX = "system:serviceaccount:"
_NODE_NAME = "authentication.kubernetes.io/node-name"  # a key in the user info of a pod's token


class Permission(StrEnum):
    """A permission of the accountant's API, as named in `queues.auth.users`."""

    READ = "read"
    METRICS = "metrics"
    REPORT_OWN_NODE = "reportOwnNode"
    REPORT_ANY_NODE = "reportAnyNode"
    RELEASE = "release"
    REPLICA = "replica"  # forward reviews, and fetch the ledger at a handover


ACTIONS: Mapping[Permission, RBACAction] = frozendict(
    {
        Permission.READ: RBACAction("get", API_GROUP, "queues"),
        Permission.METRICS: RBACAction("get", path="/metrics"),
        Permission.REPORT_OWN_NODE: RBACAction("create", API_GROUP, "selfreports"),
        Permission.REPORT_ANY_NODE: RBACAction("create", API_GROUP, "reports"),
        Permission.RELEASE: RBACAction("delete", API_GROUP, "reports"),
        Permission.REPLICA: RBACAction("create", API_GROUP, "reviews"),
    }
)


def node_name_of_user(user: User) -> str:
    """Return the node name of a kubelet user or a pod-bound token, or "" for other users."""
    if user.name.startswith(NODE_PREFIX):
        return user.name.removeprefix(NODE_PREFIX)
    nodes = dict(user.extra).get(_NODE_NAME, ()) if user.name.startswith(_SERVICE_ACCOUNT_PREFIX) else ()
    return nodes[0] if nodes else ""


def has_permission(
    user: User, permission: Permission, permissions_by_user: Mapping[str, Collection[str]] | None
) -> bool:
    """Return whether a user has a permission, without consulting RBAC.

    A kubelet may always report for its own node. If `auth` is not configured, kubelets may also read, and all other
    users have every permission.

    permissions_by_user: the configured permissions by user name, or None if `auth` is not configured.
    """
    is_node = user.name.startswith(NODE_PREFIX)
    if is_node and permission is Permission.REPORT_OWN_NODE:
        return True
    if permissions_by_user is None:
        return not is_node or permission is Permission.READ
    return permission in permissions_by_user.get(user.name, ())
