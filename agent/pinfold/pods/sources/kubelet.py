"""The `kubelet` pod source, which polls the kubelet's /pods endpoint over HTTPS or on its read-only port.

The response is a PodList of all pods that the kubelet manages, including static pods. Pod order varies between responses
even if nothing has changed. Source: pkg/kubelet/server (getPods) of 1.36.
"""

import hashlib
import sys
import time
from collections.abc import Generator
from contextlib import closing
from typing import NamedTuple

from pinfold.model.queue import QUEUE_LABEL
from pinfold.pods.sources.listed_pods import PodCache, UnchangedPod
from pinfold.pods.sources.source import PodSourceRunner
from pinfold.support.kube.access import AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from pinfold.support.kube.list_reader import ListReader
from pinfold.support.kube.objects import decode_object, uid_of

NAME = "kubelet"
MAX_BYTES = 64 << 20  # 500 pods have about 5 MiB


class _ListedPod(NamedTuple):
    """What identifies a pod of a response."""

    digest: bytes  # the hash of its text
    uid: str
    node: str


class KubeletSource:
    """A pod source that polls one kubelet.

    period_seconds: the delay between the end of one request and the start of the next.
    """

    def __init__(
        self, settings: ConnectionSettings, period_seconds: float = 5.0, queue_label: str = QUEUE_LABEL
    ) -> None:
        self._server = HTTPClient(settings)
        self._where = f"{settings.url.rstrip('/')}/pods"
        self._period = period_seconds
        self._pods = PodCache(NAME, queue_label=queue_label)
        self._seen: dict[bytes, _ListedPod] | None = None  # the pods of the last response, by hash
        self._node = ""  # the node that the listed pods are bound to
        self.feed = PodSourceRunner(NAME, self._poll, self._server.abort, is_local_kubelet=True)

    def _poll(self) -> float:
        listed: dict[str, _ListedPod] = {}
        with (
            self._server.open("/pods", limit=MAX_BYTES) as read,
            closing(self._iter_pods(ListReader(read, "PodList", self._where), listed)) as pods,
        ):
            self._pods.replace(pods)
        before, self._seen = self._seen, {each.digest: each for each in listed.values()}
        if self._seen == before:  # the common case
            self.feed.record_contact()
        else:
            self.feed.publish(self._pods.build_source_view(time.monotonic()))
        return self._period

    def _iter_pods(self, reader: ListReader, listed: dict[str, _ListedPod]) -> Generator[object]:
        """Yield the pods of a response, and add them to `listed` by UID. A pod with an unchanged text is not decoded."""
        seen = self._seen or {}

        def decode(text: bytes) -> object:
            digest = hashlib.sha256(text).digest()
            if known := seen.get(digest):
                listed[known.uid] = known
                return UnchangedPod(known.uid)
            obj = decode_object(text, self._where)
            listed[uid_of(obj)] = _ListedPod(digest, uid_of(obj), _node_of(obj))
            return obj

        yield from reader.items(decode)
        self._check_node_name_unchanged({each.node for each in listed.values()} - {""})

    def _check_node_name_unchanged(self, nodes: set[str]) -> None:
        """Raise AccessError if the pods belong to a different node than in earlier responses."""
        if self._node and nodes and self._node not in nodes:
            hint = (
                "check that sources.kubelet.url points to this node's kubelet; restart pinfold if the node was renamed"
            )
            raise AccessError(
                f"{self._where}: the node name in the pod list changed from {self._node} to {min(nodes)}", hint=hint
            )
        self._node = self._node or min(nodes, default="")


def _node_of(obj: object) -> str:
    spec = obj.get("spec") if isinstance(obj, dict) else None
    return sys.intern(str(spec.get("nodeName", ""))[:80]) if isinstance(spec, dict) else ""
