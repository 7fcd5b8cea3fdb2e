"""Follows the `continue` tokens of a Kubernetes list."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from pinfold.support.kube.access import AccessError

type Page = Mapping[str, Any]


class EndlessListError(AccessError):
    """The server repeats a `continue` token."""

    hint = "check that each proxy before the API server forwards the query parameter `continue`, and caches no response"


def record_token(token: str, seen: set[str], where: str) -> None:
    """Add a token to those that a list has had. Raises EndlessListError if it is among them."""
    if token in seen:
        raise EndlessListError(f"{where}: the list never ends, because the server repeats a continue token")
    seen.add(token)


def read_pages(get: Callable[[Mapping[str, str]], Page], query: Mapping[str, str], where: str) -> Iterator[Page]:
    """Yield the pages of a list, and request each only when it is needed. Raises EndlessListError if a token repeats.

    get: requests one page with these query parameters.
    where: names the list in that error.
    """
    position: Mapping[str, str] = {}
    tokens: set[str] = set()
    while True:
        yield (page := get({**query, **position}))
        match page:
            case {"metadata": {"continue": str(token)}} if token:
                record_token(token, tokens, where)
                position = {"continue": token}
            case _:
                return
