"""The `apiserver` pod source, which lists and watches the pods that are bound to this node."""

import time
from collections.abc import Iterator, Mapping
from math import inf

from pinfold.model.queue import QUEUE_LABEL
from pinfold.pods.sources.listed_pods import MAX_LISTED_PODS, PodCache
from pinfold.pods.sources.source import PodSourceRunner
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from pinfold.support.kube.list_watch import ListLimits, ListWatch, WatchTimeouts
from pinfold.support.kube.objects import uid_of

NAME = "apiserver"
PATH = "/api/v1/pods"
MAX_PAGE_BYTES = 64 << 20
# one page is enough for almost every node
_BOUNDS = ListLimits(page=250, page_bytes=MAX_PAGE_BYTES, pages=MAX_LISTED_PODS // 250 + 1)
_PAUSE_SECONDS = 0.08  # the kubelet takes at least 0.3 s to start a pod
_WAIT_SECONDS = 0.001  # an event that was already buffered is read in less time
_WORK_SECONDS = 0.02  # the minimum time between two pauses, so that a backlog always shrinks


def is_pause_due(idle_seconds: float, seconds_since_pause: float) -> bool:
    """Return whether the watch should pause, so that the next events of a burst accumulate.

    Decoding them together takes less CPU time than waking up for each, and starting pods compete for that time.

    idle_seconds: how long the watch has waited for the current event.
    """
    return _WAIT_SECONDS < idle_seconds < _PAUSE_SECONDS and seconds_since_pause > _WORK_SECONDS


class APIServerSource:
    """A pod source for the pods that the API server has bound to one node."""

    def __init__(
        self,
        settings: ConnectionSettings,
        node_name: str,
        timeouts: WatchTimeouts | None = None,
        queue_label: str = QUEUE_LABEL,
    ) -> None:
        server = HTTPClient(settings)
        where = f"{settings.url.rstrip('/')}{PATH}"
        selection = {"fieldSelector": f"spec.nodeName={node_name}"}
        self._pods = PodCache(NAME, node_name, queue_label)
        self._idle_since = self._paused_at = -inf
        objects = ListWatch(
            server,
            where,
            PATH,
            "PodList",
            _BOUNDS,
            self._replace_pods,
            self._apply_watch_event,
            self._record_contact,
            selection,
            timeouts,
        )
        self.feed = PodSourceRunner(NAME, objects.list_and_watch, server.abort)

    def _replace_pods(self, objects: Iterator[object]) -> None:
        self._pods.replace(map(self._show_pod, objects))
        self._publish()

    def _show_pod(self, obj: object) -> object:
        if isinstance(obj, dict):
            self.feed.on_pod(obj, False)
        return obj

    def _apply_watch_event(self, kind: str, obj: Mapping[str, object]) -> None:
        arrived = time.monotonic()
        if kind == "DELETED":
            self._pods.mark_deleted(uid_of(obj))
        else:
            self._pods.put(obj)
        is_urgent = self._publish()
        self.feed.on_pod(obj, kind == "DELETED")
        if not is_urgent and is_pause_due(arrived - self._idle_since, arrived - self._paused_at):
            time.sleep(_PAUSE_SECONDS)
            self._paused_at = time.monotonic()
        self._idle_since = time.monotonic()

    def _record_contact(self) -> None:
        self.feed.record_contact()

    def _publish(self) -> bool:
        return self.feed.publish(self._pods.build_source_view(time.monotonic()))
