"""One list of an API server's objects, then watches that go on from where they were; no other reads.

The rules are the reflector's (client-go tools/cache/reflector.go): a watch that ends is resumed at the last resourceVersion,
which bookmarks keep fresh. 410 Gone is the API server's ordinary way to ask for a new list, and no error. Events come in the
order of their resourceVersion, so one that is not newer than what is known is a repetition.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from http import HTTPStatus

from agent.kube.access import AccessError
from agent.kube.client import Server, StatusError
from agent.kube.objects import decode_json, metadata_text, without_managed_fields
from agent.worker import STEADY_SECONDS, backoff

_MAX_EVENT_BYTES = 8 << 20  # the API server's own bound of an object is 3 MiB
WATCH_SECONDS = 300  # asked of the server, and as much again at random
LATE_SECONDS = 30  # by how much a server may end a watch late before it counts as dead
BOOKMARK = "BOOKMARK"
_log = logging.getLogger("pinfold")
_KINDS = ("ADDED", "MODIFIED", "DELETED", BOOKMARK)

Object = Mapping[str, object]


@dataclass(frozen=True, slots=True)
class Pace:
    """watch_seconds: how long one watch lasts at least. late_seconds: silence beyond its end that means a dead server."""

    watch_seconds: float = WATCH_SECONDS
    late_seconds: float = LATE_SECONDS


@dataclass(frozen=True, slots=True)
class ListBounds:
    """page: objects that are asked for at a time. page_bytes, pages: more than that is refused."""

    page: int
    page_bytes: int
    pages: int


class _GoneError(Exception):
    """The server asks for a new list."""


class ListWatch:
    """The objects at one path. items: those of a page of its list. selection: of the query, such as a field selector.

    replace: called with all objects of a list, as they come: a page is decoded when the one before has been used, so that
    only what `replace` keeps takes memory. change: called with each event, ADDED, MODIFIED or DELETED, and its object. heard:
    called at every sign of life, once it has been dealt with.
    """

    def __init__(
        self,
        server: Server,
        where: str,
        path: str,
        items: Callable[[Object], list[object]],
        bounds: ListBounds,
        replace: Callable[[Iterator[object]], None],
        change: Callable[[str, Object], None],
        heard: Callable[[], None],
        selection: Mapping[str, str] | None = None,
        pace: Pace | None = None,
    ) -> None:
        self._server = server
        self._where = where
        self._path = path
        self._items = items
        self._bounds = bounds
        self._replace = replace
        self._change = change
        self._told = heard
        self._selection = selection or {}
        self._pace = pace or Pace()
        self._rng = random.Random()
        self._version = ""  # of the last thing heard; "" where a list is needed
        self._lists = 0  # since a watch was last followed well
        self._standing = False  # a watch is open
        self._last = 0.0

    @property
    def version(self) -> str:
        """The resourceVersion up to which all changes were passed on; empty while a list is needed."""
        return self._version

    def silent_seconds(self) -> float:
        """For how long the objects may have changed without notice.

        Not at all while a watch is open: it breaks within a minute when the server has gone.
        """
        return 0.0 if self._standing else time.monotonic() - self._last

    def _heard(self) -> None:
        self._last = time.monotonic()
        self._told()

    def _agreed(self) -> None:
        self._standing = True
        self._heard()

    def follow(self) -> float:
        """A list where one is needed, then one watch to its end. The seconds until the next turn. Raises AccessError."""
        began = time.monotonic()
        news = False
        try:
            if not self._version:
                self._list()
            began = time.monotonic()
            for kind, obj in self._watch():
                news = True
                if kind != BOOKMARK:
                    self._change(kind, obj)
                self._heard()
        except _GoneError as error:
            _log.info("listed again", extra={"facts": {"source": self._where, "error": error}})
            self._version = ""
        finally:
            if self._standing:
                self._standing, self._last = False, time.monotonic()
        good = news or time.monotonic() - began >= STEADY_SECONDS
        if good:
            self._lists = 0
        if self._version:  # the server ended the watch in order; one that brought nothing is not begun again at once
            return 0.0 if good else self._rng.uniform(0.5, 1.0)
        return backoff(self._lists - 1, self._rng) if self._lists else 0.0

    def _list(self) -> None:
        """All pages, of one moment: the newest state, not what a cache may be behind with."""
        self._lists += 1
        versions: list[str] = []
        self._replace(self._pages(versions))
        self._version = versions[-1]
        self._heard()

    def _pages(self, versions: list[str]) -> Iterator[object]:
        """The objects of a list. versions: gets the list's resourceVersion."""
        more = ""
        for _ in range(self._bounds.pages):
            query = {
                **self._selection,
                "limit": str(self._bounds.page),
                **({"continue": more} if more else {}),
            }
            try:
                data = self._server.get(self._path, query, limit=self._bounds.page_bytes)
            except StatusError as error:
                if error.status == HTTPStatus.GONE:  # the list has taken longer than the server keeps its moment
                    raise _GoneError(error) from error
                raise
            page = decode_json(without_managed_fields(data), self._where)
            del data
            more, version = metadata_text(page, "continue"), metadata_text(page, "resourceVersion")
            items = self._items(page)
            del page
            if not more and not version:
                raise AccessError(f"{self._where}: a list without resourceVersion")
            yield from items
            if not more:
                versions.append(version)
                return
        raise AccessError(f"{self._where}: a list of more than {self._bounds.pages} pages")

    def _watch(self) -> Iterator[tuple[str, Object]]:
        """Events of one watch to its end. An event counts as heard once the next one is asked for."""
        seconds = self._pace.watch_seconds * self._rng.uniform(1.0, 2.0)
        query = {
            **self._selection,
            "watch": "1",
            "allowWatchBookmarks": "true",
            "resourceVersion": self._version,
            "timeoutSeconds": str(max(round(seconds), 1)),
        }
        quiet = seconds + self._pace.late_seconds
        try:
            for line in self._server.lines(
                self._path, query, limit=_MAX_EVENT_BYTES, quiet_seconds=quiet, agreed=self._agreed
            ):
                kind, obj, version = self._event(decode_json(without_managed_fields(line), self._where))
                if _newer(version, self._version):
                    yield kind, obj
                    self._version = version
        except StatusError as error:
            if error.status == HTTPStatus.GONE:
                raise _GoneError(error) from error
            if error.status == HTTPStatus.GATEWAY_TIMEOUT:  # a version that this server does not know (yet)
                self._version = ""
            raise

    def _event(self, event: Object) -> tuple[str, Object, str]:
        """Kind, object and version. Raises AccessError, and then a list is needed."""
        kind, obj = event.get("type"), event.get("object")
        if not isinstance(obj, dict):
            raise self._broken("an event without object")
        if kind == "ERROR" and obj.get("code") == HTTPStatus.GONE:
            raise _GoneError(obj.get("message"))
        if kind == "ERROR":
            raise self._broken(f"the watch ended: {obj.get('code')}: {str(obj.get('message', ''))[:300]}")
        version = metadata_text(obj, "resourceVersion")
        if not version:
            raise self._broken("an event without resourceVersion")
        if kind not in _KINDS:
            raise self._broken(f"an event of type {str(kind)[:40]!r}")
        return str(kind), obj, version

    def _broken(self, what: str) -> AccessError:
        self._version = ""
        return AccessError(f"{self._where}: {what}", hint="it is listed again")


def _newer(version: str, than: str) -> bool:
    """Versions are numbers of one ascending count (KEP-5504); others are taken as they come."""
    if version.isdecimal() and than.isdecimal():
        return int(version) > int(than)
    return version != than
