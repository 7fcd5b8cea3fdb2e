"""The extender as a process, with a scripted API server."""

import json
import os
import queue
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest
from click.testing import CliRunner

from pinfold.commands.cli import cli
from pinfold.occupancy.formats.heartbeat import Heartbeat
from pinfold.parts.scheduler.api import MAX_REQUEST_BYTES
from pinfold.parts.scheduler.cluster import WAKE_ANNOTATION
from pinfold.parts.scheduler.rules.room import NO_CPUS
from pinfold.support.kube.access import AccessConfigError, AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from tests.harness.forked import PINFOLD, start_process
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_for_value, wait_until
from tests.occupancy.cluster.agents import Worker
from tests.support.kube.servers import event, pod, served, write_kubeconfig


def unbound(name, cpu):
    document = pod(name, cpu=cpu, status={"phase": "Pending", "qosClass": "Guaranteed" if cpu else "BestEffort"})
    del document["spec"]["nodeName"]
    return document


class Cluster:
    """An API server with the node n1, which has 3 + 4 assignable CPUs, and the extender's client."""

    def __init__(self):
        self.report = Worker(in_pod=False).topology(Heartbeat(time.time(), 3600))
        self.has_crd, self.listed, self.events = True, [], queue.Queue()
        self.on_binding = lambda answer: answer.json({}, 201)
        self.port = reserve_port()

    def answer(self, asked, answer):
        kind = "Pod" if asked.path.startswith("/api/v1") else "NodeResourceTopology"
        if kind != "Pod" and not self.has_crd:
            answer.json({"message": "the server could not find the requested resource"}, 404)
        elif asked.watch:
            answer.open()
            end = time.monotonic() + int(asked.query["timeoutSeconds"])
            with suppress(queue.Empty):
                while kind == "Pod" and (each := self.events.get(timeout=max(end - time.monotonic(), 0))):
                    answer.send(each)
                    if each["type"] == "ERROR":
                        break
            answer.end()
        elif "limit" in asked.query:
            items = self.listed if kind == "Pod" else [self.report]
            answer.json({"kind": f"{kind}List", "metadata": {"resourceVersion": "1"}, "items": items})
        elif asked.method == "POST":
            self.on_binding(answer)
        else:
            name = asked.path.split("/")[6]
            answer.json(unbound(name, name.partition("-")[2]))  # pod a-4 has 4 CPUs

    def request(self, method, path, body=b""):
        client = HTTPClient(ConnectionSettings(f"http://127.0.0.1:{self.port}", timeout_seconds=30))
        return client.request_json(method, path, {}, body, limit=1 << 20)

    def status(self, path):
        try:
            return self.request("GET", path).status
        except AccessError:
            return 0

    def call(self, verb, **arguments):
        return json.loads(self.request("POST", f"/{verb}", json.dumps(arguments).encode()).body)

    def passing(self, name):
        return self.call("filter", Pod=unbound(name, name.partition("-")[2]), NodeNames=["n1"]).get("NodeNames")

    def bind(self, name):
        return self.call("bind", PodNamespace="default", PodName=name, PodUID=f"uid-{name}", Node="n1")

    @contextmanager
    def running(self, directory):
        with served(self.answer) as self.server:
            command = [*PINFOLD, "scheduler-extender", f"--port={self.port}"]
            environment = {**os.environ, "KUBECONFIG": f"/missing:{write_kubeconfig(directory, self.server.url)}"}
            process = start_process(command, sys.__stdout__, sys.__stderr__, environment)
            try:
                wait_for_value(lambda: self.status("/readyz" if self.has_crd else "/livez"), 200, timeout=120)
                yield self
            finally:
                process.terminate()
                self.events.put(None)
                process.wait()
        assert process.returncode == 0


@pytest.fixture(scope="module")
def idle(tmp_path_factory):
    with Cluster().running(tmp_path_factory.mktemp("extender")) as cluster:
        yield cluster


@pytest.fixture
def cluster(tmp_path):
    with Cluster().running(tmp_path) as cluster:
        yield cluster


def test_each_verb_answers_in_the_schedulers_format(idle):
    assert idle.call("filter", Pod=unbound("a", "8"), NodeNames=["n1", "n2"]) == {
        "NodeNames": ["n2"],
        "FailedAndUnresolvableNodes": {"n1": NO_CPUS},
    }
    assert idle.call("prioritize", Pod=unbound("a", "1"), NodeNames=["n1", "n2"]) == [{"Host": "n1", "Score": 10}]
    victims = {"Pods": [{"UID": "victim"}], "NumPDBViolations": 1}
    proposed = {"n1": victims, "n2": victims, "n3": {"Pods": None}}
    assert idle.call("preempt", Pod=unbound("a", "8"), NodeNameToMetaVictims=proposed) == {
        "NodeNameToMetaVictims": {"n2": victims}
    }
    assert b'pinfold_extender_nodes{state="exact"} 1.0' in idle.request("GET", "/metrics").body


def test_running_pod_does_not_block_the_preemption_for_its_own_resize(idle):
    resized, proposed = unbound("a", "8"), {"n1": {"Pods": [{"UID": "victim"}]}}
    resized["spec"]["nodeName"] = "n1"
    assert idle.call("preempt", Pod=resized, NodeNameToMetaVictims=proposed) == {"NodeNameToMetaVictims": proposed}
    assert idle.call("filter", Pod=resized, NodeNames=["n1"]) == {"NodeNames": ["n1"]}


def test_nominated_node_is_resolvable_while_its_victim_terminates(cluster):
    victim = pod("victim", 2, "4", metadata={"deletionTimestamp": "2027-01-01T00:00:00Z"})
    cluster.events.put(event("ADDED", victim))
    wait_until(lambda: not cluster.passing("a-4"))
    urgent = unbound("urgent", "4")
    urgent["status"]["nominatedNodeName"] = "n1"
    assert cluster.call("filter", Pod=urgent, NodeNames=["n1"])["FailedNodes"] == {"n1": NO_CPUS}
    elsewhere = {"n2": {"Pods": [{"UID": "other"}]}}
    assert cluster.call("preempt", Pod=urgent, NodeNameToMetaVictims=elsewhere) == {"NodeNameToMetaVictims": {}}


@pytest.mark.parametrize("verb", ["filter", "prioritize", "preempt", "bind"])
def test_malformed_requests_get_an_error(idle, verb):
    bad_pod = unbound("a", "many")
    bodies = [
        *(b"", b"{", b"[]", b"null", b"{}", b"\xff", b"[" * 100_000),
        {"Pod": 1, "NodeNames": ["n1"], "NodeNameToMetaVictims": {}},
        {"Pod": bad_pod, "NodeNames": ["n1"], "NodeNameToMetaVictims": {}},
        {"Pod": unbound("a", "1"), "NodeNames": [1], "NodeNameToMetaVictims": {"n1": {"Pods": [1]}}},
        {"Pod": unbound("a", "1"), "Nodes": {"items": []}, "NodeNameToVictims": {}},
        {"PodNamespace": "default", "PodName": "../secrets", "PodUID": "u", "Node": "n1"},
    ]
    for body in bodies:
        reply = idle.request("POST", f"/{verb}", body if isinstance(body, bytes) else json.dumps(body).encode())
        assert (reply.status, json.loads(reply.body)["Error"][:15]) == (400, "invalid request"), body
    assert idle.passing("a-1") == ["n1"]


def test_oversized_request_is_rejected_before_its_body(idle):
    with socket.create_connection(("127.0.0.1", idle.port)) as client:
        client.sendall(
            b"POST /filter HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % (MAX_REQUEST_BYTES + 1)
        )
        assert client.recv(12) == b"HTTP/1.1 413"


def test_only_one_of_several_concurrent_bindings_gets_the_room(cluster):
    with ThreadPoolExecutor(6) as pool:
        answers = list(pool.map(cluster.bind, [f"{name}-4" for name in "abcdef"]))
    assert sorted(NO_CPUS in each.get("Error", "") for each in answers) == [False] + [True] * 5
    assert sum(each.method == "POST" for each in cluster.server.asked) == 1


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(("status", "passing"), [(409, ["n1"]), (504, [])])
def test_room_is_freed_only_if_the_binding_has_certainly_failed(cluster, status, passing):
    cluster.on_binding = lambda answer: answer.json({"message": "no"}, status)
    assert str(status) in cluster.bind("a-4")["Error"]
    assert cluster.passing("b-4") == passing
    cluster.on_binding = lambda answer: answer.json({}, 201)
    assert (cluster.passing("a-4"), cluster.bind("a-4")) == (["n1"], {})  # its own attempt is not in its way


def test_binding_that_hangs_blocks_neither_filter_nor_shared_pods(cluster):
    release = threading.Event()
    cluster.on_binding = lambda answer: (release.wait(), answer.json({}, 201))
    with ThreadPoolExecutor(1) as pool:
        try:
            first = pool.submit(cluster.bind, "a-4")
            cluster.server.until(lambda: cluster.server.asked[-1].method == "POST")
            cluster.on_binding = lambda answer: answer.json({}, 201)
            assert (cluster.passing("b-4"), cluster.bind("shared")) == ([], {})
        finally:
            release.set()
        assert first.result() == {}


@pytest.mark.long(light=True)
def test_pod_that_is_missing_from_a_new_list_frees_its_room_and_wakes_the_next(cluster):
    cluster.events.put(event("ADDED", pod("invalid", 2, "many")))
    cluster.events.put(event("ADDED", pod("first", 3, "4")))
    wait_for_value(lambda: cluster.passing("b-4"), [])
    cluster.listed = [unbound("b-4", "4")]
    cluster.events.put(event("ERROR", {"code": 410}))
    (patch,) = wait_until(lambda: [each for each in cluster.server.asked if each.method == "PATCH"])
    assert (patch.path, patch.body["metadata"]["uid"]) == ("/api/v1/namespaces/default/pods/b-4/status", "uid-b-4")
    assert list(patch.body["metadata"]["annotations"]) == [WAKE_ANNOTATION]


@pytest.mark.long(light=True)
def test_only_guaranteed_pods_wait_for_the_first_lists(tmp_path):
    cluster = Cluster()
    cluster.has_crd = False
    with cluster.running(tmp_path):
        wait_until(lambda: "404" in cluster.call("filter", Pod=unbound("a", "1"), NodeNames=["n1"])["Error"])
        assert (cluster.status("/readyz"), cluster.passing("shared"), cluster.bind("shared")) == (503, ["n1"], {})
        assert "NodeResourceTopology" in cluster.bind("a-1")["Error"]
        cluster.has_crd = True
        wait_for_value(lambda: cluster.passing("a-1"), ["n1"])


@pytest.mark.parametrize("kubeconfig", ["", "/missing"])
def test_error_says_how_to_name_the_cluster(kubeconfig):
    environment = {"KUBECONFIG": kubeconfig, "KUBERNETES_SERVICE_HOST": None}
    error = CliRunner().invoke(cli, ["scheduler-extender"], env=environment).exception
    assert isinstance(error, AccessConfigError)
    assert "set KUBECONFIG" in error.hint
