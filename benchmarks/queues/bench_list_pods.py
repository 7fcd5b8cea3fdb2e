"""Peak memory of an accountant while it lists a large cluster: 1,000 queues, 2,000 nodes and many pods.

A small API server on loopback sends pages of 6 kB pods, which consist mostly of fields that queues do not need. Each
pod has a main container with a unique size, and the same sidecar.
"""

import json
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError
from benchmarks.harness.row import Row, Target
from benchmarks.queues.bench_queue_server import NODES, cluster
from pinfold.parts.queues.accountant.client import QueueClient, QueueRequestError, QueueServerError, ServerAddress
from pinfold.parts.queues.accountant.kind_watch import KINDS, POD

PODS, QUICK_PODS = 50_000, 1_000
LIMIT_MIB = 400.0
_TIMEOUT_SECONDS = 1200.0
_PADDING: dict[str, Any] = {f"f:part-{number}": {"f:value": {}, ".": {}} for number in range(100)}
_OTHERS: dict[str, list[dict[str, Any]]] = {}  # the cluster without its pods, by kind
for _found in cluster():
    _OTHERS.setdefault(_found["kind"], []).append(_found)


def _pod(number: int) -> dict[str, Any]:
    sizes = {"main": {"cpu": f"{100 + number % 3000}m", "memory": str((1 << 30) + number)}}
    sizes["proxy"] = {"cpu": "100m", "memory": "128Mi"}
    resources = {name: {"requests": size, "limits": size} for name, size in sizes.items()}
    return {
        "metadata": {
            "name": f"worker-{number}",
            "namespace": "prod",
            "uid": f"{number:08x}-0000-4000-8000-000000000000",
            "resourceVersion": "7",
            "generation": 1,
            "annotations": {"pod-group-name": f"p{number % 600}"},
            "managedFields": [{"manager": "kubelet", "operation": "Update", "fieldsV1": _PADDING}],
        },
        "spec": {
            "schedulerName": "kai-scheduler",
            "nodeName": f"n{number % NODES}",
            "containers": [{"name": name, "resources": each} for name, each in resources.items()],
        },
        "status": {
            "phase": "Running",
            "conditions": [{"type": "PodScheduled", "status": "True"}],
            "containerStatuses": [
                {"name": name, "allocatedResources": sizes[name], "resources": each} for name, each in resources.items()
            ],
        },
    }


def rows(scale: Scale) -> Iterator[Row]:
    count = scale.pick(PODS, QUICK_PODS)
    with tempfile.TemporaryDirectory() as name, api_server(count) as url:
        yield Row(
            f"peak with 1,000 queues, 2,000 nodes, {count:,} pods",
            Figure.of([peak(Path(name), url, count)]),
            "MiB",
            target=_target(scale),
        )


def _target(scale: Scale) -> Target | None:
    return None if scale.quick else Target("< 400 MiB", "least", LIMIT_MIB)


@contextmanager
def api_server(count: int) -> Iterator[str]:
    """Run an API server with `count` pods. Its watches deliver no events."""
    ended = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            url = urlsplit(self.path)
            query = dict(parse_qsl(url.query))
            self.close_connection = True
            self.send_response(200)
            if "watch" in query:
                self.send_header("Transfer-Encoding", "chunked")
                self.end_headers()
                self.wfile.flush()
                ended.wait()
                return
            kind = next(each.name for each in KINDS if each.path == url.path)
            body = page(kind, query, count)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            return

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        ended.set()
        server.shutdown()
        server.server_close()


def page(kind: str, query: dict[str, Any], pods: int) -> bytes:
    others = _OTHERS.get(kind, [])
    count = pods if kind == POD.name else len(others)
    begin = int(query.get("continue", 0))
    end = min(begin + int(query["limit"]), count)
    items = [_pod(number) for number in range(begin, end)] if kind == POD.name else others[begin:end]
    metadata = {"resourceVersion": "9", **({"continue": str(end)} if end < count else {})}
    return json.dumps({"kind": f"{kind}List", "metadata": metadata, "items": _with_uids(items)}).encode()


def _with_uids(items: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{**each, "metadata": {"uid": each["metadata"]["name"], **each["metadata"]}} for each in items]


def peak(directory: Path, url: str, count: int) -> float:
    """Return the accountant's peak memory in MiB by the time it has listed all pods. Raises CannotRunError."""
    socket = directory / "q.sock"
    config = directory / "config.yaml"
    section = {"apiserver": True, "socket": str(socket), "api": {"port": 0}}
    config.write_text(json.dumps({"sources": {"apiserver": {"url": url}}, "queues": section}))
    command = [sys.executable, "-m", "pinfold", "queues", "serve", "--config", str(config)]
    process = subprocess.Popen(command, stderr=subprocess.DEVNULL)
    client, end = QueueClient(ServerAddress(str(socket))), time.monotonic() + _TIMEOUT_SECONDS
    try:
        while not is_synced(client):
            if process.poll() is not None or time.monotonic() > end:
                raise CannotRunError(f"the accountant did not list {count} pods")
            time.sleep(0.2)
        status = Path(f"/proc/{process.pid}/status").read_text(encoding="ascii")
    finally:
        process.terminate()
        process.wait()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


def is_synced(client: QueueClient) -> bool:
    """Return whether the accountant has finished its initial list of every kind."""
    try:
        client.get("/v1/queues")
    except QueueServerError, QueueRequestError:
        return False
    return True
