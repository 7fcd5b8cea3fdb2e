"""Follows the `continue` tokens of a Kubernetes list, for clients that read each page as a whole."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

type Page = Mapping[str, Any]


def read_pages(get: Callable[[Mapping[str, str]], Page], query: Mapping[str, str]) -> Iterator[Page]:
    """Yield the pages of a list, and request each only when it is needed.

    get: requests one page with these query parameters.
    """
    position: Mapping[str, str] = {}
    while True:
        yield (page := get({**query, **position}))
        match page:
            case {"metadata": {"continue": str(token)}} if token:
                position = {"continue": token}
            case _:
                return
