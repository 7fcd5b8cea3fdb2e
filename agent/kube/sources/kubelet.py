"""The `kubelet` source: GET /pods of this node's kubelet, over https with a token or on its read-only port, every few seconds.

Source of the form: pkg/kubelet/server (getPods) of 1.36: a PodList of what the kubelet works on, static pods included. Each
answer begins with another pod, also while nothing changes.
"""

from __future__ import annotations

import hashlib
import time

from agent.kube.access import Access, AccessError
from agent.kube.client import Server
from agent.kube.objects import decode_json
from agent.kube.sources.listed_pods import ListedPods, items_of
from agent.kube.sources.source import Feed

NAME = "kubelet"
MAX_BYTES = 64 << 20  # 500 pods have about 5 MiB


class KubeletSource:
    """One kubelet. period_seconds: between the end of one request and the beginning of the next."""

    def __init__(self, access: Access, period_seconds: float = 5.0) -> None:
        self._server = Server(access)
        self._where = f"{access.url.rstrip('/')}/pods"
        self._period = period_seconds
        self._pods = ListedPods(NAME)
        self._seen = b""
        self._node = ""  # to which the pods are bound
        self.feed = Feed(NAME, self._poll, self._server.abort, local=True)

    def _poll(self) -> float:
        body = self._server.get("/pods", limit=MAX_BYTES)
        digest = _digest(body)
        if digest == self._seen:  # nothing has changed, as nearly always: not even parsed
            self.feed.heard()
            return self._period
        items = items_of(decode_json(body, self._where), self._where)
        self._check_node(items)
        self._pods.replace(items)
        self._seen = digest
        self.feed.publish(self._pods.view(time.monotonic()))
        return self._period

    def _check_node(self, items: list[object]) -> None:
        """Raises AccessError for the pods of another node than before: they say nothing about those that run here."""
        specs = [each.get("spec") for each in items if isinstance(each, dict)]
        nodes = {str(spec.get("nodeName", ""))[:80] for spec in specs if isinstance(spec, dict)} - {""}
        if self._node and nodes and self._node not in nodes:
            hint = "see that sources.kubelet.url is this node's kubelet; restart pinfold if the node has a new name"
            raise AccessError(f"{self._where}: lists pods of node {min(nodes)}, before of {self._node}", hint=hint)
        self._node = self._node or min(nodes, default="")


def _digest(body: bytes) -> bytes:
    """Of a list of pods, whatever their order."""
    pods = sorted(each.rstrip(b"}],\n") for each in body.split(b'{"metadata":'))
    return hashlib.sha256(b"\0".join(pods)).digest()
