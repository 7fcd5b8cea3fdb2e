"""A fake API server for the report writer, and reports to write to it."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from pinfold.errors import AgentError
from pinfold.occupancy.delivery.kubernetes import ReportWriter
from pinfold.occupancy.delivery.options import WriterOptions
from pinfold.occupancy.formats.report import OBSERVED
from pinfold.occupancy.rules.values import Occupancy
from pinfold.support.kube.access import ConnectionSettings
from tests.harness.delays import delay
from tests.harness.nodes import named
from tests.harness.pods import app
from tests.harness.waiting import wait_until
from tests.occupancy.formats.occupancy_reports import labelled_pod, report_of, small_node
from tests.reconcile.resizing import Node
from tests.support.kube.servers import pod_list

TOPOLOGIES = "/apis/topology.node.k8s.io/v1alpha2/noderesourcetopologies/"


class Cluster:
    """A fake API server with a Node, pods and topology objects; supports annotation merge patches and server-side apply."""

    def __init__(self, *pods: str) -> None:
        self.pods: dict[str, dict[str, Any]] = {name: {"uid": name, "annotations": {}, "managers": []} for name in pods}
        self.topologies: dict[str, Any] = {}
        self.requests: list[tuple[str, str]] = []
        self.fail = 0
        self._failing = threading.Lock()  # the writer has two threads
        self.topology_owner = ""
        self.created = 0
        self.answers = threading.Event()  # cleared: requests wait
        self.answers.set()
        self.fields_known = True
        self.topologies_known = True
        self.nodes_readable = True
        self.races = 0  # patches of pods that lose against other writers
        self.url = ""

    def writes(self) -> int:
        return sum(method == "PATCH" for method, _ in self.requests)

    def reads(self) -> int:
        return sum(method == "GET" for method, _ in self.requests)

    def placement(self, name: str) -> Any:
        return self.pods[name]["annotations"].get(OBSERVED)

    def overwrite(self, name: str, value: str) -> None:
        self.pods[name]["annotations"][OBSERVED] = value
        fields: dict[str, Any] = {"f:metadata": {"f:annotations": {f"f:{OBSERVED}": {}}}}
        self.pods[name]["managers"] = [{"manager": "kai-exporter", "fieldsV1": fields}]

    def own_topology(self, owner: str) -> None:
        """Make another program or a user the owner of the object."""
        self.topology_owner = owner
        self.topologies["worker-1"] = {"metadata": {"uid": f"of-{owner}", "resourceVersion": "7"}}

    def answer(self, method: str, path: str, query: dict[str, str], body: Any) -> tuple[int, Any]:
        self.requests.append((method, path))
        self.answers.wait(5)
        with self._failing:
            if self.fail:
                self.fail -= 1
                return 503, {"message": "not now"}
        if method == "GET" and path.startswith("/api/v1/nodes/"):
            return (200, {"metadata": {"uid": "node-uid"}}) if self.nodes_readable else (403, {"message": "forbidden"})
        if path.startswith(TOPOLOGIES) and not self.topologies_known:
            return 404, "404 page not found"
        if path.startswith(TOPOLOGIES) and method in ("GET", "DELETE"):
            name = path.removeprefix(TOPOLOGIES)
            found = self.topologies.get(name)
            if method == "DELETE":
                assert found is not None
                assert body == {"preconditions": {"uid": found["metadata"]["uid"]}}
                del self.topologies[name]
            return (200, found) if found else (404, {"message": "not found"})
        if method == "GET" and ",metadata.name=" in query["fieldSelector"]:
            wanted = query["fieldSelector"].removeprefix("metadata.namespace=default,metadata.name=")
            return 200, pod_list(*(self._pod_object(name) for name in self.pods if name == wanted))
        if method == "GET":
            assert query["fieldSelector"] == "spec.nodeName=worker-1"
            return 200, pod_list(*map(self._pod_object, self.pods))
        if path.startswith(TOPOLOGIES):
            if self.topology_owner and query["force"] == "false":
                return 409, {"message": f'Apply failed with 1 conflict: conflict with "{self.topology_owner}": .zones'}
            if not self.fields_known:
                return 500, {
                    "message": "failed to create typed patch object: .attributes: field not declared in schema"
                }
            before = self.topologies.get(name := path.removeprefix(TOPOLOGIES))
            self.created += before is None
            uid = before["metadata"]["uid"] if before else f"object-{self.created}"
            self.topologies[name], self.topology_owner = {**body, "metadata": {**body["metadata"], "uid": uid}}, ""
            return 200 if before else 201, self.topologies[name]
        return self._patch_pod(path.rpartition("/")[2], body)

    def _patch_pod(self, name: str, body: Any) -> tuple[int, Any]:
        if name not in self.pods:
            return 404, {"message": f'pods "{name}" not found'}
        if self.races:
            self.races -= 1
            return 409, {"message": "the object has been modified; please apply your changes to the latest version"}
        if body["metadata"]["uid"] != self.pods[name]["uid"]:
            return 409, {"message": "Precondition failed: UID in precondition"}
        for key, value in body["metadata"]["annotations"].items():
            if value is None:
                self.pods[name]["annotations"].pop(key, None)
            else:
                self.pods[name]["annotations"][key] = value
        return 200, {}

    def _pod_object(self, name: str) -> Any:
        pod = self.pods[name]
        return {
            "metadata": {
                "uid": pod["uid"],
                "namespace": "default",
                "name": name,
                "annotations": pod["annotations"],
                "managedFields": pod["managers"],
            }
        }


@contextmanager
def serving(cluster: Cluster) -> Iterator[None]:
    class Handler(BaseHTTPRequestHandler):
        def _serve(self) -> None:
            parts = urlsplit(self.path)
            length = int(self.headers.get("Content-Length", "0"))
            body = json.loads(self.rfile.read(length)) if length else None
            delay()
            status, answer = cluster.answer(self.command, parts.path, dict(parse_qsl(parts.query)), body)
            data = json.dumps(answer).encode()
            delay()
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        do_GET = do_PATCH = do_DELETE = _serve  # noqa: N815 - the names are http.server's

        def log_message(self, format: str, *args: object) -> None:
            return

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    cluster.url = f"http://127.0.0.1:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True)
    thread.start()
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()


class RunningWriter:
    """A running writer and its recorded callbacks; `past` is the number of seconds that its clock is ahead."""

    def __init__(self, cluster: Cluster, options: WriterOptions, omitted: Callable[[AgentError], None]) -> None:
        self.errors: list[AgentError] = []
        self.mended: list[str] = []
        self.obstacles: list[AgentError | None] = []
        self.done = 0
        self.past = 0.0
        self.writer = ReportWriter(
            ConnectionSettings(cluster.url),
            options,
            self.errors.append,
            self._written,
            clock=lambda: time.monotonic() + self.past,
            on_skipped=omitted,
            on_obstacle=self.obstacles.append,
            on_restored=lambda what: self.mended.append(str(what)),
        )

    def _written(self) -> None:
        self.done += 1

    def show(self, node: Node) -> None:
        self.write(report_of(node))

    def write(self, report: Occupancy) -> None:
        """Write a report, and wait until that is done."""
        before = self.done
        self.writer.submit(report)
        wait_until(lambda: self.done > before, lambda: self.errors)


@contextmanager
def writing(
    cluster: Cluster, omitted: Callable[[AgentError], None] = lambda reason: None, **options: Any
) -> Iterator[RunningWriter]:
    with serving(cluster):
        running = RunningWriter(cluster, WriterOptions(**{"topology_interval_seconds": 0.0, **options}), omitted)
        with started(running.writer):
            yield running


@contextmanager
def started(writer: ReportWriter) -> Iterator[None]:
    with ExitStack() as stack:
        for worker in writer.workers:
            worker.start()
            stack.callback(worker.stop)
        yield


def busy_node() -> Node:
    node = small_node()
    node.want(labelled_pod(), named("web", app("cpu=500m", "cpu=1")))
    return node


VALUE = '[{"zone":"node-0","amount":{"cpu":"2","memory":"1073741824"}}]'
