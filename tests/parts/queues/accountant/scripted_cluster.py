"""A scripted API server with the kinds of objects that the accountant watches."""

import queue as queues
import threading
from typing import Any

from tests.support.kube.servers import Answer, Asked

KINDS = {
    "queues": "QueueList",
    "podgroups": "PodGroupList",
    "priorityclasses": "PriorityClassList",
    "nodes": "NodeList",
    "schedulingshards": "SchedulingShardList",
    "configs": "ConfigList",
    "topologies": "TopologyList",
    "resourceslices": "ResourceSliceList",
    "resourceclaims": "ResourceClaimList",
    "pods": "PodList",
}


class Cluster:
    """A scripted API server with a list and an event stream for each kind of object."""

    def __init__(self) -> None:
        self.items: dict[str, list[dict[str, Any]]] = {}
        self.events: dict[str, queues.Queue[dict[str, Any] | None]] = {}
        self.refusing = threading.Event()

    def kind(self, path: str) -> str:
        return path.rpartition("/")[2]

    def stream(self, kind: str) -> queues.Queue[dict[str, Any] | None]:
        return self.events.setdefault(kind, queues.Queue())

    def answer(self, asked: Asked, answer: Answer) -> None:
        kind = self.kind(asked.path)
        if self.refusing.is_set():
            answer.json({"message": "down"}, 503)
        elif asked.watch:
            answer.open()
            while (event := self.stream(kind).get()) is not None:
                answer.send(event)
            answer.end()
        else:
            # Elements of a real list carry neither kind nor apiVersion.
            items = [
                {key: value for key, value in item.items() if key not in ("kind", "apiVersion")}
                for item in self.items.get(kind, [])
            ]
            answer.json({"kind": KINDS[kind], "metadata": {"resourceVersion": "10"}, "items": items})


def stored(obj: dict[str, Any], uid: str, version: int = 1) -> dict[str, Any]:
    return {**obj, "metadata": {**obj["metadata"], "uid": uid, "resourceVersion": str(version)}}
