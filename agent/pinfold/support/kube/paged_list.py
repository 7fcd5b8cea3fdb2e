"""A one-off paginated list of API objects. To follow their changes, use `list_watch`."""

from collections.abc import Iterator, Mapping
from typing import Any

from pinfold.support.kube.access import AccessError
from pinfold.support.kube.client import HTTPClient
from pinfold.support.kube.objects import decode_json
from pinfold.support.kube.pagination import read_pages

MAX_LIST = 64 << 20


type Object = Mapping[str, Any]
_PAGE = 250


def list_items(server: HTTPClient, path: str, query: Mapping[str, str]) -> Iterator[Object]:
    """Yield the objects at `path`. Raises AccessError."""
    for page in list_pages(server, path, query):
        if not isinstance(page.get("items"), list):
            raise AccessError(f"{path}: the response is not a list")
        yield from page["items"]


def list_pages(
    server: HTTPClient, path: str, query: Mapping[str, str], *, size: int = _PAGE, max_bytes: int = MAX_LIST
) -> Iterator[Object]:
    """Yield the pages of the list at `path`, each with at most `size` objects. Raises AccessError."""
    return read_pages(
        lambda each: decode_json(server.get(path, each, limit=max_bytes), path), {**query, "limit": str(size)}, path
    )
