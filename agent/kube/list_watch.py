"""Lists the objects at an API server path once, then watches them for changes.

The rules are those of the client-go reflector (tools/cache/reflector.go):

* A closed watch is resumed at the last resourceVersion. Bookmark events keep that version up to date.
* 410 Gone is not an error. It is the API server's normal way to request a relist.
* Events arrive in resourceVersion order, so an event that is not newer than the last version is a duplicate.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from http import HTTPStatus

from agent.kube.access import AccessError
from agent.kube.client import HTTPClient, StatusError
from agent.kube.objects import decode_json, get_metadata_string, without_managed_fields
from agent.worker import STEADY_SECONDS, backoff_seconds

_MAX_EVENT_BYTES = 8 << 20  # the API server limits an object to 3 MiB
WATCH_SECONDS = 300  # the minimum watch timeout; the requested one is up to twice as long, at random
LATE_SECONDS = 30  # how long a watch may outlast its timeout before the server is considered dead
BOOKMARK = "BOOKMARK"
_log = logging.getLogger("pinfold")
_KINDS = ("ADDED", "MODIFIED", "DELETED", BOOKMARK)

Object = Mapping[str, object]


@dataclass(frozen=True, slots=True)
class WatchTimeouts:
    """The timeouts of a watch.

    watch_seconds: the minimum duration of one watch.
    late_seconds: how long a watch may be idle beyond its timeout before the server is considered dead.
    """

    watch_seconds: float = WATCH_SECONDS
    late_seconds: float = LATE_SECONDS


@dataclass(frozen=True, slots=True)
class ListLimits:
    """The size limits of a paginated list.

    page: the number of objects requested per page.
    page_bytes: the maximum size of a page.
    pages: the maximum number of pages.
    """

    page: int
    page_bytes: int
    pages: int


class _ResourceExpiredError(Exception):
    """The resourceVersion has expired (410 Gone), so a relist is needed."""


class ListWatch:
    """Lists and watches the objects at one API path.

    extract_items: extracts the objects from a page of the list.
    on_list: called with an iterator over all listed objects. Pages are decoded one at a time to save memory.
    on_event: called with the type (ADDED, MODIFIED or DELETED) and the object of each event.
    on_contact: called after each response or event from the server has been processed.
    extra_query: additional query parameters, such as a field selector.
    """

    def __init__(
        self,
        server: HTTPClient,
        display_url: str,
        path: str,
        extract_items: Callable[[Object], list[object]],
        limits: ListLimits,
        on_list: Callable[[Iterator[object]], None],
        on_event: Callable[[str, Object], None],
        on_contact: Callable[[], None],
        extra_query: Mapping[str, str] | None = None,
        timeouts: WatchTimeouts | None = None,
    ) -> None:
        self._server = server
        self._where = display_url
        self._path = path
        self._extract_items = extract_items
        self._limits = limits
        self._on_list = on_list
        self._on_event = on_event
        self._on_contact = on_contact
        self._extra_query = extra_query or {}
        self._timeouts = timeouts or WatchTimeouts()
        self._rng = random.Random()
        self._version = ""  # the last resourceVersion received; empty if a list is needed
        self._lists = 0  # lists since the last healthy watch
        self._is_watching = False  # whether a watch is open
        self._last = 0.0

    @property
    def resource_version(self) -> str:
        """The last processed resourceVersion; empty if the objects must be listed first."""
        return self._version

    def seconds_since_contact(self) -> float:
        """Return the seconds since the last contact with the API server.

        The result is 0 while a watch is open, because TCP keepalive detects a dead server within a minute.
        """
        return 0.0 if self._is_watching else time.monotonic() - self._last

    def _record_contact(self) -> None:
        self._last = time.monotonic()
        self._on_contact()

    def _on_watch_open(self) -> None:
        self._is_watching = True
        self._record_contact()

    def list_and_watch(self) -> float:
        """List the objects if needed, run one watch until it closes, and return the seconds to wait before the next call.

        Raises AccessError.
        """
        began = time.monotonic()
        got_events = False
        try:
            if not self._version:
                self._list()
            began = time.monotonic()
            for kind, obj in self._watch():
                got_events = True
                if kind != BOOKMARK:
                    self._on_event(kind, obj)
                self._record_contact()
        except _ResourceExpiredError as error:
            _log.info("listed again", extra={"facts": {"source": self._where, "error": error}})
            self._version = ""
        finally:
            if self._is_watching:
                self._is_watching, self._last = False, time.monotonic()
        good = got_events or time.monotonic() - began >= STEADY_SECONDS
        if good:
            self._lists = 0
        if self._version:  # the watch closed normally; if it delivered nothing, wait before the next one
            return 0.0 if good else self._rng.uniform(0.5, 1.0)
        return backoff_seconds(self._lists - 1, self._rng) if self._lists else 0.0

    def _list(self) -> None:
        """List all objects with a consistent read, not from a cache that may be stale."""
        self._lists += 1
        versions: list[str] = []
        self._on_list(self._iter_listed_objects(versions))
        self._version = versions[-1]
        self._record_contact()

    def _iter_listed_objects(self, versions: list[str]) -> Iterator[object]:
        """Yield the objects of all pages, then append the list's resourceVersion to `versions`."""
        more = ""
        for _ in range(self._limits.pages):
            query = {
                **self._extra_query,
                "limit": str(self._limits.page),
                **({"continue": more} if more else {}),
            }
            try:
                data = self._server.get(self._path, query, limit=self._limits.page_bytes)
            except StatusError as error:
                if error.status == HTTPStatus.GONE:  # the continue token has expired
                    raise _ResourceExpiredError(error) from error
                raise
            page = decode_json(without_managed_fields(data), self._where)
            del data
            more, version = get_metadata_string(page, "continue"), get_metadata_string(page, "resourceVersion")
            items = self._extract_items(page)
            del page
            if not more and not version:
                raise AccessError(f"{self._where}: the list has no resourceVersion")
            yield from items
            if not more:
                versions.append(version)
                return
        raise AccessError(f"{self._where}: the list exceeds {self._limits.pages} pages")

    def _watch(self) -> Iterator[tuple[str, Object]]:
        """Yield the events of one watch. The resourceVersion advances only after the caller has processed an event."""
        seconds = self._timeouts.watch_seconds * self._rng.uniform(1.0, 2.0)
        query = {
            **self._extra_query,
            "watch": "1",
            "allowWatchBookmarks": "true",
            "resourceVersion": self._version,
            "timeoutSeconds": str(max(round(seconds), 1)),
        }
        quiet = seconds + self._timeouts.late_seconds
        try:
            for line in self._server.stream_lines(
                self._path, query, limit=_MAX_EVENT_BYTES, idle_timeout_seconds=quiet, on_open=self._on_watch_open
            ):
                kind, obj, version = self._parse_event(decode_json(without_managed_fields(line), self._where))
                if _is_newer_resource_version(version, self._version):
                    yield kind, obj
                    self._version = version
        except StatusError as error:
            if error.status == HTTPStatus.GONE:
                raise _ResourceExpiredError(error) from error
            if error.status == HTTPStatus.GATEWAY_TIMEOUT:  # this server does not have that resourceVersion yet
                self._version = ""
            raise

    def _parse_event(self, event: Object) -> tuple[str, Object, str]:
        """Return the type, object and resourceVersion of a watch event.

        An invalid event forces a relist and raises AccessError.
        """
        kind, obj = event.get("type"), event.get("object")
        if not isinstance(obj, dict):
            raise self._force_relist("watch event has no object")
        if kind == "ERROR" and obj.get("code") == HTTPStatus.GONE:
            raise _ResourceExpiredError(obj.get("message"))
        if kind == "ERROR":
            raise self._force_relist(f"the watch failed: {obj.get('code')}: {str(obj.get('message', ''))[:300]}")
        version = get_metadata_string(obj, "resourceVersion")
        if not version:
            raise self._force_relist("watch event has no resourceVersion")
        if kind not in _KINDS:
            raise self._force_relist(f"watch event has unknown type {str(kind)[:40]!r}")
        return str(kind), obj, version

    def _force_relist(self, reason: str) -> AccessError:
        self._version = ""
        return AccessError(f"{self._where}: {reason}", hint="the objects are relisted automatically")


def _is_newer_resource_version(version: str, previous: str) -> bool:
    """Return whether a resourceVersion is newer than the previous one.

    Numeric versions are compared as numbers (KEP-5504). A non-numeric version counts as newer if the two differ.
    """
    if version.isdecimal() and previous.isdecimal():
        return int(version) > int(previous)
    return version != previous
