"""Runs on the node, and tests agent and accountant processes against the real API server.

Usage: python -m tests.e2e.inside_queues SCENARIO NAMESPACE [SEED]

The namespace has a pod group of the same name, in a queue of the same name. Its pods are bound to the Node `simulated`.
"""

import json
import os
import re
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from pinfold.support.kube.client import HTTPClient
from pinfold.support.kube.kubeconfig import read_kubeconfig
from tests.e2e.unusual_pods import generate
from tests.harness.agents import TWO_SOCKETS, running
from tests.harness.certificates import make_ca, make_pair
from tests.harness.waiting import wait_for_value, wait_until
from tests.parts.queues.accountant.clusters import review
from tests.parts.queues.accountant.processes import serving

NAMESPACE, NODE = sys.argv[2], "simulated"
PODS, LIMIT = f"/api/v1/namespaces/{NAMESPACE}/pods", 1 << 26
POLLING = {"timeout": 120, "interval": 0.2}
server = HTTPClient(read_kubeconfig(Path(os.environ["KUBECONFIG"])))


def send(method, path, body, **query):
    kind = "application/json" if method == "POST" else "application/strategic-merge-patch+json"
    return json.loads(server.send(method, PODS + path, json.dumps(body).encode(), kind, query, limit=LIMIT))


def create(pod):
    return send("PATCH", f"/{send('POST', '', pod)['metadata']['name']}/status", {"status": pod["status"]})


@contextmanager
def kubectl_proxy():
    """Serve the API without authentication on the node's loopback address, and yield the port."""
    with subprocess.Popen(["kubectl", "proxy", "--port=0"], stdout=subprocess.PIPE, text=True) as process:
        try:
            yield int(process.stdout.readline().rpartition(":")[2])
        finally:
            process.kill()


@contextmanager
def stalling_proxy(port, flowing):
    """Yield the URL of a proxy that delivers no events of pod watches, old or new, while `flowing` is clear."""

    class Handler(socketserver.BaseRequestHandler):
        is_watch = has_headers = False

        def handle(self):
            with socket.create_connection(("127.0.0.1", port)) as upstream, suppress(OSError):
                threading.Thread(target=self.forward_responses, args=(upstream,), daemon=True).start()
                while data := self.request.recv(65536):
                    self.is_watch, self.has_headers = bool(re.match(rb"GET /api/v1/pods\S*watch=", data)), False
                    upstream.sendall(data)

        def forward_responses(self, upstream):
            with suppress(OSError):
                while data := upstream.recv(65536):
                    if self.is_watch and not self.has_headers:
                        headers, end, data = data.partition(b"\r\n\r\n")
                        self.has_headers = True
                        self.request.sendall(headers + end)
                    if self.is_watch:
                        flowing.wait()
                    self.request.sendall(data)

    socketserver.ThreadingTCPServer.daemon_threads = True
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{proxy.server_address[1]}"
        proxy.shutdown()


def accountant(directory, url, **section):
    directory.mkdir()
    ca = make_ca(directory)
    pair, sources = make_pair(ca, directory, "server", "accountant"), {"apiserver": {"url": url}}
    return serving(directory, ca, pair, sources, objects=[], apiserver=True, failOpen=False, **section)


def allocated_cores(replica):
    return replica.get("/v1/queue", name=NAMESPACE)["queue"]["allocated"]["cpu"] / 1000


def growth_code(replica, pod, cores):
    """Return the status code with which a replica would answer a resize of the pod."""
    new = json.loads(json.dumps(pod))
    new["spec"]["containers"][0]["resources"]["requests"]["cpu"] = str(cores)
    response = replica.review(review(pod, new, namespace=NAMESPACE, dryRun=True))
    return 200 if response["allowed"] else response["status"]["code"]


def unusual(directory, port, stack):
    """Every valid pod counts on its node and in its queue, whose limit is 100 cores."""
    pods = list(generate(int(sys.argv[3]), NAMESPACE, NODE))
    for each in pods:
        send("POST", "", each, dryRun="All")
    url = f"http://127.0.0.1:{port}"
    replica = stack.enter_context(accountant(directory / "accountant", url))
    stored = [create(each) for each in pods]
    wait_until(lambda: not replica.readiness(), replica.readiness, **POLLING)
    wait_for_value(lambda: allocated_cores(replica), len(pods), **POLLING)
    for each in stored:
        codes = [growth_code(replica, each, cores) for cores in (2, 101)]
        assert codes == [200, 403] or "resources" in each["spec"], (each["metadata"]["name"], codes)

    config = {
        "node": {"root": str(TWO_SOCKETS), "name": NODE, "kubeletRoot": str(directory / "kubelet")},
        "sources": {"apiserver": {"url": url}, "manifests": {"path": str(directory / "agent/manifests")}},
        "reports": {
            "spool": {"directory": str(directory / "spool")},
            "accountant": {"url": f"{directory}/accountant/q.sock"},
        },
    }
    agent = stack.enter_context(running(directory / "agent", **config))

    def reported():
        newest = max((directory / "spool").glob("*.json"), default=None)
        found = json.loads(newest.read_text())["pods"].values() if newest else []
        return {each["name"] for each in found if each["namespace"] == NAMESPACE}

    wait_for_value(reported, {each["metadata"]["name"] for each in pods}, **POLLING)
    wait_until(lambda: "epoch" in replica.client.get("/v1/nodes"), agent.log, **POLLING)
    problems = agent.status()["problems"]
    assert all("only the first 200 keys were checked" in problem for problem in problems), problems
    assert (allocated_cores(replica), replica.get("/v1/queues")["problems"]) == (len(pods), [])


def stalled(directory, port, stack):
    """Neither a new nor a running leader admits growth from a stalled watch. The queue's limit is 100 cores."""

    def create_pod(name, cores):
        (pod, *_) = generate(0, NAMESPACE, NODE)
        pod["metadata"]["name"] = name
        pod["spec"]["containers"][0]["resources"] = {"requests": {"cpu": str(cores)}}
        return create(pod)

    for each in range(110):  # more than one page
        create_pod(f"idle-{each}", 0)
    probe, flowing, replicas = create_pod("probe", 1), threading.Event(), []
    flowing.set()
    lease = {
        "name": "stalled",
        "namespace": NAMESPACE,
        "durationSeconds": 4,
        "renewDeadlineSeconds": 3,
        "retrySeconds": 1,
    }
    for name, url in (("a", f"http://127.0.0.1:{port}"), ("b", stack.enter_context(stalling_proxy(port, flowing)))):
        replicas.append(stack.enter_context(accountant(directory / name, url, lease=lease)))
        wait_until(lambda: growth_code(replicas[0], probe, 100) == 200, **POLLING)
    first, second = replicas
    wait_until(lambda: "[+]objects" in second.readiness(), second.readiness, **POLLING)

    flowing.clear()
    create_pod("missed-by-the-standby", 50)
    wait_until(lambda: growth_code(first, probe, 100) == 403, **POLLING)
    first.process.kill()
    assert wait_until(lambda: {growth_code(second, probe, 100)} - {503}, **POLLING) == {403}

    assert growth_code(second, probe, 50) == 200
    create_pod("missed-by-the-leader", 49)
    began = time.monotonic()
    wait_until(lambda: growth_code(second, probe, 50) != 200, **POLLING)
    print(f"the leader noticed its stalled watch after {time.monotonic() - began:.0f} s")


with tempfile.TemporaryDirectory(dir="/tmp") as name, kubectl_proxy() as proxy_port, ExitStack() as cleanup:
    {"unusual": unusual, "stalled": stalled}[sys.argv[1]](Path(name), proxy_port, cleanup)
