"""The `kubelet` pod source, which polls the kubelet's /pods endpoint over HTTPS or on its read-only port.

The response is a PodList of all pods that the kubelet manages, including static pods. Pod order varies between responses
even if nothing has changed. Source: pkg/kubelet/server (getPods) of 1.36.
"""

from __future__ import annotations

import hashlib
import time

from agent.kube.access import AccessError, ConnectionSettings
from agent.kube.client import HTTPClient
from agent.kube.objects import decode_json
from agent.kube.sources.listed_pods import PodCache, pod_list_items
from agent.kube.sources.source import PodSourceRunner

NAME = "kubelet"
MAX_BYTES = 64 << 20  # 500 pods have about 5 MiB


class KubeletSource:
    """A pod source that polls one kubelet.

    period_seconds: the delay between the end of one request and the start of the next.
    """

    def __init__(self, settings: ConnectionSettings, period_seconds: float = 5.0) -> None:
        self._server = HTTPClient(settings)
        self._where = f"{settings.url.rstrip('/')}/pods"
        self._period = period_seconds
        self._pods = PodCache(NAME)
        self._seen = b""
        self._node = ""  # the node that the listed pods are bound to
        self.feed = PodSourceRunner(NAME, self._poll, self._server.abort, is_local_kubelet=True)

    def _poll(self) -> float:
        body = self._server.get("/pods", limit=MAX_BYTES)
        digest = _hash_pod_list(body)
        if digest == self._seen:  # the common case: nothing has changed, so skip parsing
            self.feed.record_contact()
            return self._period
        items = pod_list_items(decode_json(body, self._where), self._where)
        self._check_node_name_unchanged(items)
        self._pods.replace(items)
        self._seen = digest
        self.feed.publish(self._pods.build_source_view(time.monotonic()))
        return self._period

    def _check_node_name_unchanged(self, items: list[object]) -> None:
        """Raise AccessError if the pods belong to a different node than in earlier responses."""
        specs = [each.get("spec") for each in items if isinstance(each, dict)]
        nodes = {str(spec.get("nodeName", ""))[:80] for spec in specs if isinstance(spec, dict)} - {""}
        if self._node and nodes and self._node not in nodes:
            hint = (
                "check that sources.kubelet.url points to this node's kubelet; restart pinfold if the node was renamed"
            )
            raise AccessError(
                f"{self._where}: the node name in the pod list changed from {self._node} to {min(nodes)}", hint=hint
            )
        self._node = self._node or min(nodes, default="")


def _hash_pod_list(body: bytes) -> bytes:
    """Return a hash of a pod list that does not depend on the order of the pods."""
    pods = sorted(each.rstrip(b"}],\n") for each in body.split(b'{"metadata":'))
    return hashlib.sha256(b"\0".join(pods)).digest()
