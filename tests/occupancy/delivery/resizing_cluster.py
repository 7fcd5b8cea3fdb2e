"""A fake API server whose pods a test resizes in the kubelet's steps, and on which an agent writes annotations."""

import threading
from typing import Any

from tests.occupancy.delivery.report_cluster import Cluster
from tests.support.kube.servers import Answer, Asked, event, pod, pod_list


class ResizingCluster(Cluster):
    """Pass `serve` to `tests.support.kube.servers.served`, and call `close` to end the watches."""

    def __init__(self) -> None:
        super().__init__()
        self.objects: dict[str, dict[str, Any]] = {}
        self._events: list[dict[str, Any]] = []  # the resource version is the number of events
        self._changed = threading.Condition()
        self._is_closed = False

    def put(self, name: str, desired: str, allocated: str = "", actual: str = "") -> None:
        """Create or update a running Guaranteed pod with these CPUs. A size that is omitted equals the one before it."""
        allocated = allocated or desired
        actual = actual or allocated
        applied = {"cpu": actual, "memory": "64Mi"}
        container = {
            "name": "main",
            "state": {"running": {}},
            "allocatedResources": {"cpu": allocated, "memory": "64Mi"},
            "resources": {"requests": applied, "limits": applied},
        }
        conditions = [{"type": "PodResizeInProgress", "status": "True"}] if actual != allocated else []
        status = {"qosClass": "Guaranteed", "containerStatuses": [container], "conditions": conditions}
        with self._changed:
            stored = self.pods.setdefault(name, {"uid": name, "annotations": {}, "managers": []})
            metadata = {"annotations": stored["annotations"], "creationTimestamp": "2026-01-01T00:00:00Z"}
            kind = "MODIFIED" if name in self.objects else "ADDED"
            self.objects[name] = pod(name, cpu=desired, uid=name, metadata=metadata, status=status)
            self._announce(kind, self.objects[name])

    def delete(self, name: str) -> None:
        with self._changed:
            del self.pods[name]
            self._announce("DELETED", self.objects.pop(name))

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _announce(self, kind: str, changed: dict[str, Any]) -> None:
        metadata = {**changed["metadata"], "resourceVersion": str(len(self._events) + 1)}
        self._events.append(event(kind, {**changed, "metadata": metadata}))
        self._changed.notify_all()

    def serve(self, asked: Asked, to: Answer) -> None:
        if asked.watch:
            self._stream_events(int(asked.query["resourceVersion"]), to)
        elif asked.path == "/api/v1/pods":
            with self._changed:
                listed = pod_list(*self.objects.values(), version=len(self._events))
            to.json(listed)
        else:
            status, answer = self.answer(asked.method, asked.path, dict(asked.query), asked.body)
            to.json(answer, status)

    def _stream_events(self, seen: int, to: Answer) -> None:
        to.open()
        while not self._is_closed:
            with self._changed:
                self._changed.wait_for(lambda seen=seen: self._is_closed or len(self._events) > seen)
                events, seen = self._events[seen:], len(self._events)
            to.send(*events)
