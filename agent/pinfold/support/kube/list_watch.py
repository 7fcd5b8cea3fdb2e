"""Lists the objects at an API server path once, then watches them for changes.

The rules are those of the client-go reflector (tools/cache/reflector.go):

* A closed watch is resumed at the last resourceVersion. Bookmark events keep that version up to date.
* 410 Gone is not an error. It is the API server's normal way to request a relist.
* Events arrive in resourceVersion order, so an event that is not newer than the last version is a duplicate.

An open watch proves nothing, because a server or a proxy can stop delivering events without closing it. A *sync* proves that
the receiver has every change up to the moment at which the sync began. It follows a watch that has outlasted its timeout, and
`request_sync`. On a new connection, it reads the first page of a list, which has the current resourceVersion:

* If that page is the whole list, it replaces the objects.
* Otherwise a short watch resumes at the last resourceVersion. The sync is complete when that watch reaches the current
  version, or when the server ends it with nothing left to send. If neither happens, the objects are listed again.
"""

import logging
import random
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from http import HTTPStatus
from math import inf

from pinfold.support.kube.access import AccessError
from pinfold.support.kube.client import HTTPClient, RequestTimeoutError, StatusError
from pinfold.support.kube.list_reader import ListReader
from pinfold.support.kube.objects import (
    MAX_OBJECT_BYTES,
    decode_object,
    get_metadata_string,
    require_object,
    room_to_decode,
)
from pinfold.support.kube.pagination import record_token
from pinfold.support.process.worker import STEADY_SECONDS, backoff_seconds

WATCH_SECONDS = 300  # the minimum watch timeout; the requested one is up to twice as long, at random
LATE_SECONDS = 30  # how long a watch may outlast its timeout before it is considered stalled
_SYNC_WATCH_SECONDS = 1  # the timeout of the short watch of a sync; the API server takes whole seconds
_SYNC_LATE_SECONDS = 2.0
_DRAINED_SECONDS = 0.5  # a watch that was idle for this long before it ended had nothing left to send
_SYNC_ATTEMPTS = 5
BOOKMARK = "BOOKMARK"
_log = logging.getLogger("pinfold")
_KINDS = ("ADDED", "MODIFIED", "DELETED", BOOKMARK)

type Object = Mapping[str, object]


@dataclass(frozen=True, slots=True)
class WatchTimeouts:
    """The timeouts of a watch.

    watch_seconds: the minimum duration of one watch.
    late_seconds: how long a watch may be idle beyond its timeout before it is considered stalled.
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


class _MorePagesError(Exception):
    """The first page of a list is not the whole list."""


class _WatchStalledError(Exception):
    """A watch has delivered nothing for longer than its timeout."""


class _WatchInterruptedError(Exception):
    """`request_sync` has interrupted a watch."""


class ListWatch:
    """Lists and watches the objects at one API path.

    list_kind: the kind of the list, such as "PodList".
    on_list: called with an iterator over all listed objects, which are decoded one at a time to save memory. If the
        iterator raises an error, it must change nothing, because older events can follow. After an error beyond the first
        page, only another list follows.
    on_event: called with the type (ADDED, MODIFIED or DELETED) and the object of each event.
    on_contact: called after each response or event from the server has been processed.
    extra_query: additional query parameters, such as a field selector.
    on_sync: called after each list or sync.
    """

    def __init__(
        self,
        server: HTTPClient,
        display_url: str,
        path: str,
        list_kind: str,
        limits: ListLimits,
        on_list: Callable[[Iterator[object]], None],
        on_event: Callable[[str, Object], None],
        on_contact: Callable[[], None],
        extra_query: Mapping[str, str] | None = None,
        timeouts: WatchTimeouts | None = None,
        on_sync: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_sync = on_sync
        self.synced_at = -inf  # when the last complete list or sync began, on the monotonic clock
        self.stalled_at = inf  # when a watch was found stalled, if no list or sync has been completed since
        self._sync_requested_at = -inf
        self._has_ended_watch = False  # whether the server has ever ended a watch itself
        self._server = server
        self._where = display_url
        self._path = path
        self._list_kind = list_kind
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
        self._is_syncing = False
        self._listing_since = -inf  # when the current call of `list_and_watch` began
        self._last = 0.0

    @property
    def resource_version(self) -> str:
        """The last processed resourceVersion; empty if the objects must be listed first."""
        return self._version

    def seconds_since_contact(self) -> float:
        """Return the seconds since the last contact with the API server.

        The result is 0 while a watch is open. A watch that turns out to be stalled counts up to its last event.
        """
        return 0.0 if self._is_watching else time.monotonic() - self._last

    def _record_contact(self) -> None:
        self._last = time.monotonic()
        self._on_contact()

    def _on_watch_open(self) -> None:
        self._is_watching = True
        if self._is_sync_due and not self._is_syncing:  # `request_sync` was too early to interrupt this watch
            self._server.abort()
        elif self.stalled_at == inf:
            self._record_contact()

    def request_sync(self) -> None:
        """Start a sync now. It is complete when `synced_at` is not before the time of this call. Thread-safe."""
        self._sync_requested_at = time.monotonic()
        if self._is_watching:
            self._server.abort()

    @property
    def _is_sync_due(self) -> bool:
        return self._sync_requested_at > self.synced_at or self.stalled_at < inf

    def record_empty(self) -> None:
        """Record that the objects are known not to exist, because the server does not have their kind."""
        self._version = ""
        self._on_list(iter(()))
        self._record_sync(self._listing_since)

    def _record_sync(self, began: float) -> None:
        self.synced_at, self.stalled_at = began, inf
        self._record_contact()
        self._on_sync()

    def list_and_watch(self) -> float:
        """List the objects if needed, run one watch until it closes, and return the seconds to wait before the next call.

        Raises AccessError.
        """
        began = self._listing_since = time.monotonic()
        got_events = False
        try:
            if self._is_sync_due:
                self._server.disconnect()
                self._sync()
            if not self._version:
                self._list()
            began = time.monotonic()
            seconds = self._timeouts.watch_seconds * self._rng.uniform(1.0, 2.0)
            for _ in self._apply_events(seconds, self._timeouts.late_seconds):
                got_events = True
        except _ResourceExpiredError as error:
            _log.info("listed again", extra={"facts": {"source": self._where, "error": error}})
            self._version = ""
        except _WatchStalledError:
            level = logging.WARNING if self._has_ended_watch else logging.DEBUG
            _log.log(level, "watch stalled", extra={"facts": {"source": self._where}})
            self.stalled_at = min(self.stalled_at, time.monotonic())
            return 0.0
        except _WatchInterruptedError:
            return 0.0
        if self._is_sync_due and self._version:
            return 0.0
        good = got_events or time.monotonic() - began >= STEADY_SECONDS
        if good:
            self._lists = 0
        if self._version:  # the watch closed normally; if it delivered nothing, wait before the next one
            return 0.0 if good else self._rng.uniform(0.5, 1.0)
        return backoff_seconds(self._lists - 1, self._rng) if self._lists else 0.0

    def _sync(self) -> None:
        """Catch up with the server, or clear the resourceVersion so that the objects are listed again."""
        if not self._version:
            return
        began = time.monotonic()
        versions: list[str] = []
        try:
            with closing(self._iter_listed_objects(versions, first_page_only=True)) as objects:
                self._on_list(objects)
            self._version = versions[-1]
        except _MorePagesError:
            if not self._watch_until(versions[-1]):
                self._version = ""
                return
        self._record_sync(began)

    def _watch_until(self, version: str) -> bool:
        """Apply the events up to a resourceVersion. Return False if the server does not show that it has sent them all."""

        def has_reached() -> bool:
            return bool(version) and not _is_newer_resource_version(version, self._version)

        self._is_syncing = True
        try:
            for _ in range(_SYNC_ATTEMPTS):
                if has_reached():
                    return True
                last_event = time.monotonic()
                with closing(self._apply_events(_SYNC_WATCH_SECONDS, _SYNC_LATE_SECONDS)) as events:
                    for kind in events:
                        if has_reached():
                            return True
                        last_event = last_event if kind == BOOKMARK else time.monotonic()
                if time.monotonic() - last_event >= _DRAINED_SECONDS:
                    return True
        except _WatchStalledError:
            pass
        finally:
            self._is_syncing = False
        return False

    def _list(self) -> None:
        """List all objects with a consistent read, not from a cache that may be stale."""
        self._lists += 1
        began, versions = time.monotonic(), list[str]()
        with closing(self._iter_listed_objects(versions)) as objects:
            self._on_list(objects)
        self._version = versions[-1]
        self._record_sync(began)

    def _iter_listed_objects(self, versions: list[str], *, first_page_only: bool = False) -> Generator[object]:
        """Yield the objects of all pages, and append the resourceVersion of each page to `versions`.

        first_page_only: raise _MorePagesError instead of reading a second page.
        """
        more, tokens = "", set[str]()
        for _ in range(self._limits.pages):
            more, version = yield from self._read_page(more)
            versions.append(version)
            if not more:
                return
            if first_page_only:
                raise _MorePagesError
            record_token(more, tokens, self._where)
        raise AccessError(f"{self._where}: the list exceeds {self._limits.pages} pages")

    def _read_page(self, token: str) -> Generator[object, None, tuple[str, str]]:
        """Yield the objects of one page. Return the continue token of the next page, and the list's resourceVersion."""
        query = {**self._extra_query, "limit": str(self._limits.page), **({"continue": token} if token else {})}
        try:
            with self._server.open(self._path, query, limit=self._limits.page_bytes) as read:
                reader = ListReader(read, self._list_kind, self._where)
                yield from reader.items(lambda text: decode_object(text, self._where))
        except StatusError as error:
            if error.status == HTTPStatus.GONE:  # the continue token has expired
                raise _ResourceExpiredError(error) from error
            raise
        page = reader.envelope
        more, version = get_metadata_string(page, "continue"), get_metadata_string(page, "resourceVersion")
        if not more and not version:
            raise AccessError(f"{self._where}: the list has no resourceVersion")
        return more, version

    def _apply_events(self, seconds: float, late_seconds: float) -> Generator[str]:
        """Run one watch, and yield the type of each event after it has been applied.

        seconds: the timeout that the server is asked for.
        """
        query = {
            **self._extra_query,
            "watch": "1",
            "allowWatchBookmarks": "true",
            "resourceVersion": self._version,
            "timeoutSeconds": str(max(round(seconds), 1)),
        }
        idle, is_stalled = seconds + late_seconds, False
        lines = self._server.stream_lines(
            self._path, query, limit=MAX_OBJECT_BYTES, idle_timeout_seconds=idle, on_open=self._on_watch_open
        )
        try:
            for line in lines:
                with room_to_decode(line):
                    kind = self._apply_event(line)
                if kind:
                    self._record_contact()
                    yield kind
        except StatusError as error:
            if error.status == HTTPStatus.GONE:
                raise _ResourceExpiredError(error) from error
            if error.status == HTTPStatus.GATEWAY_TIMEOUT:  # this server does not have that resourceVersion yet
                self._version = ""
            raise
        except AccessError as error:
            if is_stalled := isinstance(error, RequestTimeoutError):
                raise _WatchStalledError from error
            if self._is_watching and self._sync_requested_at > self._listing_since:
                raise _WatchInterruptedError from error
            raise
        else:
            if self._sync_requested_at > self._listing_since:  # an interrupted stream can look as if it had ended
                raise _WatchInterruptedError
            self._has_ended_watch = True
        finally:
            lines.close()
            if self._is_watching and not is_stalled and self.stalled_at == inf:
                self._last = time.monotonic()
            self._is_watching = False

    def _apply_event(self, line: bytes) -> str:
        """Apply a watch event and return its type. Return "" if it is a duplicate."""
        kind, obj, version = self._parse_event(line)
        if not _is_newer_resource_version(version, self._version):
            return ""
        if kind != BOOKMARK:
            self._on_event(kind, obj)
        self._version = version
        return kind

    def _parse_event(self, line: bytes) -> tuple[str, Object, str]:
        """Return the type, object and resourceVersion of a watch event.

        An invalid event forces a relist and raises AccessError.
        """
        event = require_object(decode_object(line, self._where), self._where)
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
