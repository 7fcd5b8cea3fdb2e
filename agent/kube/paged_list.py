"""A one-off paginated list of API objects, for CLI commands. The agent itself uses `list_watch`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from agent.kube.access import AccessError
from agent.kube.client import HTTPClient
from agent.kube.objects import decode_json
from agent.kube.report_parts import MAX_LIST

Object = Mapping[str, Any]
_PAGE = "250"


def list_items(server: HTTPClient, path: str, query: Mapping[str, str]) -> Iterator[Object]:
    """Yield the objects at `path`. Raises AccessError."""
    position: dict[str, str] = {}
    while True:
        page: Object = decode_json(server.get(path, {**query, "limit": _PAGE, **position}, limit=MAX_LIST), path)
        if not isinstance(page.get("items"), list):
            raise AccessError(f"{path}: the response is not a list")
        yield from page["items"]
        if not (token := page.get("metadata", {}).get("continue")):
            return
        position = {"continue": token}
