"""The HTTP endpoints of the API server and of the kubelet. Writes are accepted, but not stored.

A pod is encoded once for each change. Encoding 250 of them for each list would stall the simulated runtime.
"""

import json
import random
import threading
import time
from collections.abc import Collection

from benchmarks.large_node.pods import NODE, Pod, encode_pod
from tests.support.kube.servers import Answer, Asked

_KUBELET_CONFIG = {"cpuManagerPolicy": "none", "cgroupDriver": "systemd", "maxPods": 500, "kubeReserved": {"cpu": "1"}}
_NODE = {
    "kind": "Node",
    "metadata": {"name": NODE, "uid": NODE, "resourceVersion": "1"},
    "spec": {},
    "status": {"nodeInfo": {"kubeletVersion": "v1.34.3"}},
}


class PodAPI:
    """The node's pods and their watch events. Thread-safe. The resource version is the number of events."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._pods: dict[str, bytes] = {}
        self._events: list[bytes] = []
        self._random = random.Random(0)
        self._is_available = True

    def set_available(self, *, is_available: bool) -> None:
        """Begin or end an outage of the API server, which ends its watches. The kubelet still responds."""
        with self._changed:
            self._is_available = is_available
            self._changed.notify_all()

    def publish(self, pod: Pod, started: Collection[str]) -> None:
        with self._changed:
            kind = b"MODIFIED" if pod.uid in self._pods else b"ADDED"
            self._pods[pod.uid] = self._add_event(kind, pod, started)

    def delete(self, pod: Pod) -> None:
        with self._changed:
            self._add_event(b"DELETED", pod, pod.cpu_millis)
            del self._pods[pod.uid]

    def answer(self, asked: Asked, to: Answer) -> None:
        if not self._is_available and asked.path.startswith("/api"):
            to.json({"kind": "Status", "message": "the server is shutting down"}, 503)
        elif asked.method != "GET":
            to.json(asked.body)
        elif asked.path.endswith("/pods") and asked.watch:
            self._watch(int(asked.query["resourceVersion"]), float(asked.query["timeoutSeconds"]), to)
        elif asked.path.endswith("/pods"):
            to.raw(self._list(is_shuffled=asked.path == "/pods"))  # the kubelet lists a Go map
        elif asked.path == "/configz":
            to.json({"kubeletconfig": _KUBELET_CONFIG})
        elif asked.path == f"/api/v1/nodes/{NODE}":
            to.json(_NODE)
        else:
            to.json({"kind": "Status", "message": "not found"}, 404)

    def _add_event(self, kind: bytes, pod: Pod, started: Collection[str]) -> bytes:
        encoded = json.dumps(encode_pod(pod, started, len(self._events) + 1), separators=(",", ":")).encode()
        self._events.append(b'{"type":"%s","object":%s}\n' % (kind, encoded))
        self._changed.notify_all()
        return encoded

    def _list(self, *, is_shuffled: bool) -> bytes:
        with self._changed:
            items, version = list(self._pods.values()), len(self._events)
        if is_shuffled:
            self._random.shuffle(items)
        return b'{"kind":"PodList","metadata":{"resourceVersion":"%d"},"items":[%s]}' % (version, b",".join(items))

    def _watch(self, version: int, seconds: float, to: Answer) -> None:
        deadline = time.monotonic() + seconds
        to.open()
        while events := self._wait_for_events(version, deadline):
            to.send_raw(b"".join(events))
            version += len(events)
        to.end()

    def _wait_for_events(self, version: int, deadline: float) -> list[bytes]:
        with self._changed:
            self._changed.wait_for(
                lambda: len(self._events) > version or not self._is_available, deadline - time.monotonic()
            )
            return self._events[version:] if self._is_available else []
