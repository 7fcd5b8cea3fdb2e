"""Lists the queue-related objects of a live cluster once, using a kubeconfig."""

from collections.abc import Iterator
from http import HTTPStatus
from pathlib import Path

from pinfold.parts.queues.accountant.kind_watch import DRA_KINDS, KINDS, LIST_BOUNDS, WatchedKind, note_unlisted_gpus
from pinfold.parts.queues.formats.queue_objects import QueueObjects, decode_objects, joined
from pinfold.support.kube.access import AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.kube.kubeconfig import read_kubeconfig
from pinfold.support.kube.paged_list import list_pages


def list_cluster_objects(kubeconfig: Path) -> QueueObjects:
    """List every kind of object that queue accounting needs.

    Kinds that the user is not allowed to list are skipped, and the result contains a note for each of them.
    Raises AccessError if the Queues cannot be listed.
    """
    access = read_kubeconfig(kubeconfig)
    return joined([_list_objects_of_kind(access, kind) for kind in KINDS])


def _list_objects_of_kind(connection: ConnectionSettings, kind: WatchedKind) -> QueueObjects:
    try:
        return decode_objects(list(_list_documents(connection, kind)))
    except AccessError as error:
        status = error.status if isinstance(error, StatusError) else None
        if kind.optional and status == HTTPStatus.NOT_FOUND:
            return QueueObjects()
        if kind in DRA_KINDS:
            return note_unlisted_gpus(kind, error)
        if status != HTTPStatus.FORBIDDEN or kind.name == "Queue":
            raise
        text = f"{kind.name}: omitted from the result, because this account is not allowed to list objects of this kind"
        return QueueObjects(others=(text,)) if kind.optional else QueueObjects(gaps=(text,))


def _list_documents(connection: ConnectionSettings, kind: WatchedKind) -> Iterator[object]:
    """Yield all objects of a kind, as one List document per page."""
    server = HTTPClient(connection)
    for page in list_pages(server, kind.path, {}, size=LIST_BOUNDS.page, max_bytes=LIST_BOUNDS.page_bytes):
        yield {"apiVersion": kind.api_version, "kind": f"{kind.name}List", "items": page.get("items")}
