"""As much of an API server as a kubelet needs to run and resize pods. It does not resize static pods."""

import json
import threading
import uuid
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

_NODE = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node", "labels": {"kubernetes.io/os": "linux"}}}
_NODE_STATUS = {
    "allocatable": {"cpu": "6", "memory": "1800Mi", "hugepages-2Mi": "32Mi", "pods": "10"},
    "conditions": [{"type": "Ready", "status": "True"}],
}
_LISTS = {
    "pods": ("v1", "PodList"),
    "nodes": ("v1", "NodeList"),
    "services": ("v1", "ServiceList"),
    "csidrivers": ("storage.k8s.io/v1", "CSIDriverList"),
    "runtimeclasses": ("node.k8s.io/v1", "RuntimeClassList"),
}
# The kubelet exits after 140 s if its Node does not own its CSINode.
_CSI_METADATA = {"name": "node", "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "node"}]}
_OBJECTS = {
    "nodes": _NODE | {"status": _NODE_STATUS},
    "csinodes": {"apiVersion": "storage.k8s.io/v1", "kind": "CSINode", "metadata": _CSI_METADATA},
    "leases": _NODE | {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease"},
}


class APIServer(ThreadingHTTPServer):
    """Serves on loopback from its creation."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.pods: dict[str, Any] = {}
        self.events: list[str] = []  # the resource version is their number
        self.changed = threading.Condition()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def format_kubeconfig(self) -> str:
        cluster = {"name": "test", "cluster": {"server": f"http://127.0.0.1:{self.server_port}"}}
        context = {"name": "test", "context": {"cluster": "test"}}
        return json.dumps({"clusters": [cluster], "contexts": [context], "current-context": "test"})

    def put(self, name: str, **fields: Any) -> None:
        """Create a pod, or replace its `spec` or `status`."""
        with self.changed:
            kind = "MODIFIED" if name in self.pods else "ADDED"
            metadata = {"name": name, "namespace": "default", "uid": str(uuid.uuid4()), "generation": 0}
            pod = self.pods.setdefault(name, {"apiVersion": "v1", "kind": "Pod", "metadata": metadata})
            pod |= fields
            pod["metadata"]["generation"] += "spec" in fields
            self._announce(kind, pod)

    def delete(self, name: str) -> None:
        with self.changed:
            self._announce("DELETED", self.pods.pop(name))

    def _announce(self, kind: str, pod: Any) -> None:
        pod["metadata"]["resourceVersion"] = str(len(self.events) + 1)
        self.events.append(json.dumps({"type": kind, "object": pod}) + "\n")
        self.changed.notify_all()


class _Handler(BaseHTTPRequestHandler):
    server: APIServer

    def handle(self) -> None:
        with suppress(ConnectionError):  # a client was stopped; the traceback would be taken for the agent's
            super().handle()

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = parse_qs(url.query)
        *_, resource, name = url.path.removesuffix("/status").split("/")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if "sendInitialEvents" in query:  # as without the feature WatchList; the kubelet then lists and watches
            self.send_error(422)
            return
        if "watch" in query:
            self._watch(self.server.events if name == "pods" else [], int(query.get("resourceVersion", ["0"])[0]))
            return
        with self.server.changed:
            if self.command in ("POST", "PUT"):
                self._respond(body)
            elif name in _LISTS:
                version, kind = _LISTS[name]
                items = {"pods": list(self.server.pods.values()), "nodes": [_OBJECTS["nodes"]]}.get(name, [])
                metadata = {"resourceVersion": str(len(self.server.events))}
                self._respond({"apiVersion": version, "kind": kind, "metadata": metadata, "items": items})
            elif resource == "pods" and name in self.server.pods:
                if self.command == "PATCH":
                    self.server.put(name, status=json.loads(body)["status"])
                # Without a status to compare with, the kubelet's patch has the whole status, and needs no merge.
                self._respond(self.server.pods[name] | {"status": {}})
            elif resource in _OBJECTS:
                self._respond(_OBJECTS[resource])
            else:
                self.send_error(404)

    do_POST = do_PUT = do_PATCH = do_GET  # noqa: N815 - the names of the base class

    def _respond(self, body: Any) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(body if isinstance(body, bytes) else json.dumps(body).encode())

    def _watch(self, events: list[str], sent: int) -> None:
        self._respond(b"")
        with self.server.changed:
            while True:
                self.wfile.write("".join(events[sent:]).encode())
                sent = len(events)
                self.server.changed.wait()

    def log_message(self, *arguments: Any) -> None:
        return
