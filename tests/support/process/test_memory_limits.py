"""Inputs just below the limits of docs/reference/limits.md fit into the memory limits of the chart's pods."""

import http.client
import json
import re
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from pinfold.checkpoints.formats import state
from pinfold.enforcement.formats import nri
from pinfold.model.quantity import Quantity
from pinfold.parts.queues.accountant.webhook import PATH
from pinfold.parts.queues.accounting import node_report
from pinfold.parts.queues.formats import admission_review
from pinfold.pods.sources import kubelet, listed_pods, pods_api
from pinfold.proto import nri_v1alpha1_pb2 as messages
from pinfold.support.kube import objects
from tests.enforcement.runtime.nri_runtime import FakeRuntime
from tests.harness import agents
from tests.harness.agents import TWO_SOCKETS, running
from tests.harness.certificates import make_ca, make_pair
from tests.harness.cgroup_v1 import cgroup_v1
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant import processes as accountant
from tests.parts.queues.accountant.clusters import report, trusting, upsize
from tests.pods.sources import pods_service
from tests.support.kube.servers import event, pod, pod_list, served

pytestmark = pytest.mark.long

VALUES = yaml.safe_load((Path(__file__).resolve().parents[3] / "charts/pinfold/values.yaml").read_text())
AGENT_LIMIT = Quantity.parse(VALUES["resources"]["limits"]["memory"]).value()
ACCOUNTANT_LIMIT = Quantity.parse(VALUES["accountant"]["resources"]["limits"]["memory"]).value()
OBJECT_BYTES = 3 << 20  # the API server's limit
BURSTABLE = {"requests": {"cpu": "1m", "memory": "1Ki"}, "limits": {"cpu": "1", "memory": "1Mi"}}
SHARE = kubelet.MAX_BYTES // 250 - 2000  # the bytes of each of 250 pods
# These tests measure memory, so nothing in them may time out before the test does, however busy the machine is.
PATIENCE_SECONDS = 280
PATIENT_ACCOUNTANT = f"""
from dataclasses import replace
from pinfold.parts.queues.accountant import server
from pinfold.commands.cli import main
patient = dict.fromkeys(("request_seconds", "body_seconds", "idle_seconds", "response_seconds"), {PATIENCE_SECONDS})
server.API_LIMITS = replace(server.API_LIMITS, **patient)
server.WEBHOOK_LIMITS = replace(server.WEBHOOK_LIMITS, **patient)
main()
"""


@pytest.fixture(autouse=True)
def _wait_patiently_for_the_agent(monkeypatch):
    monkeypatch.setattr(agents, "PATIENCE_SECONDS", PATIENCE_SECONDS)


def source(server):
    return {"url": server.url, "timeoutSeconds": PATIENCE_SECONDS}


def peak_bytes(process):
    peak = int(re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{process.pid}/status").read_text())[1]) << 10
    print(f"peak: {peak >> 20} MiB")
    return peak


def go_json(value):
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).replace("<", "\\u003c").encode()


def pods(count, *, metadata=(), spec=(), container=(), status=()):
    """Return pods as the items of a list, which begin with their metadata."""
    found = [pod(f"p{each}", metadata=dict(metadata), status=dict(status)) for each in range(count)]
    for each in found:
        del each["kind"], each["apiVersion"]
        each["spec"]["containers"][0].update(container)
        each["spec"].update(spec)
    return found


def variables(count, size):
    return [{"name": f"V{each}", "value": "v" * size} for each in range(count)]


def finished_status():
    container = {"name": "main", "containerID": f"containerd://{'a' * 64}", "state": {"terminated": {"exitCode": 0}}}
    return {"phase": "Succeeded", "containerStatuses": [container]}


SHAPES = {
    "environment": lambda: pods(250, container={"env": variables(SHARE // 70, 40)}),
    "annotations": lambda: pods(250, metadata={"annotations": {"example.com/note": "n" * SHARE}}),
    "managed fields": lambda: pods(
        250, metadata={"managedFields": [{"fieldsV1": {f"f:{each:05}": {} for each in range(SHARE // 13)}}]}
    ),
    "labels": lambda: pods(250, metadata={"labels": {f"k{each:05}": "" for each in range(SHARE // 12)}}),
    # one character outside the Basic Multilingual Plane makes Python store four bytes for each character
    "huge strings": lambda: pods(3, status={"message": "\U0001f600" + "<" * OBJECT_BYTES}),
    "tiny values": lambda: pods(3, container={"env": [{"name": "a"}] * (OBJECT_BYTES // 5)}),
    "most values": lambda: pods(1, spec={"unknown": [{"": {"": {"": {"": 0}}}}] * (objects.MAX_VALUES // 5 - 100)}),
    "containers": lambda: pods(
        listed_pods.MAX_CONTAINERS // 200 - 1,
        spec={"containers": [{"name": f"c{each}", "image": "a", "resources": BURSTABLE} for each in range(200)]},
    ),
    "unfinished": lambda: pods(listed_pods.MAX_PODS - 2, container={"env": variables(100, 120)}),
    "finished": lambda: pods(listed_pods.MAX_LISTED_PODS - 2, status=finished_status()),
}


@contextmanager
def agent_with_both_sources(directory, listed):
    """Run an agent with the chart's sources. After the list, a watch repeats the first pod and adds the pod `last`.

    It ends with the pod `other` of another node, which the agent reports as a problem.
    """
    last, done = pod("last", 12), threading.Event()
    whole = go_json(pod_list(*listed, last))
    assert len(whole) <= kubelet.MAX_BYTES
    changed = listed[0] | {"metadata": listed[0]["metadata"] | {"resourceVersion": "11"}}

    def answer(asked, to):
        if asked.path == "/pods":
            to.raw(whole)
        elif asked.path != "/api/v1/pods":
            to.json({}, 404)
        elif not asked.watch:
            end = int(asked.query.get("continue", "0")) + 250
            to.raw(go_json(pod_list(*listed[end - 250 : end], version=10, more=str(end) if end < len(listed) else "")))
        else:
            to.open()
            to.send_raw(go_json(event("MODIFIED", changed)) + b"\n")
            to.send(event("ADDED", last), event("ADDED", pod("other", 13) | {"spec": {"nodeName": "n2"}}))
            done.wait()

    with served(answer) as server:
        sources = {"manifests": None, "kubelet": source(server) | {"periodSeconds": 0.5}}
        node = {"name": "n1", "root": str(TWO_SOCKETS), "kubeletRoot": str(directory / "kubelet")}
        try:
            with running(directory, node=node, sources=sources | {"apiserver": source(server)}) as agent:
                yield agent, server
        finally:
            done.set()


QUICK = ("most values",)


@pytest.mark.parametrize(
    "shape", [each if each in QUICK else pytest.param(each, marks=pytest.mark.exhaustive) for each in SHAPES]
)
def test_pods_from_the_kubelet_and_the_api_server_fit(tmp_path, shape):
    with agent_with_both_sources(tmp_path, SHAPES[shape]()) as (agent, server):

        def has_read_both_sources():
            assert agent.process.poll() is None, agent.log()
            return sum(each.path == "/pods" for each in server.asked) > 1 and any(each.watch for each in server.asked)

        wait_until(has_read_both_sources, timeout=PATIENCE_SECONDS, interval=0.1)
        agent.until(lambda status: any("default/other" in each for each in status["problems"]))
        problems = agent.until_pod("last")["problems"]  # a pod with many labels is checked only in part
        assert len([each for each in problems if "keys were checked for mistakes" not in each]) == 1
        assert peak_bytes(agent.process) < AGENT_LIMIT


def test_pods_from_the_pods_api_fit(tmp_path):
    note = {"annotations": {"example.com/note": "n" * (pods_api.MAX_POD_BYTES - 2000)}}
    listed = [*pods(32, metadata=note), pod("last")]
    path = tmp_path / "pods.sock"
    with (
        pods_service.serving(path, pods_service.Kubelet(pods={each["metadata"]["uid"]: each for each in listed})),
        running(
            tmp_path, sources={"manifests": None, "pods": {"socket": str(path), "timeoutSeconds": PATIENCE_SECONDS}}
        ) as agent,
    ):
        agent.until_pod("last")
        assert peak_bytes(agent.process) < AGENT_LIMIT


@pytest.mark.parametrize("size", [0, 200_000], ids=["tiny annotations", "large annotations"])
def test_container_list_from_nri_fits(tmp_path, size):
    annotations = {f"{each:05}": "a" * size for each in range(1 if size else 20_000)}
    one = messages.SynchronizeRequest(containers=[messages.Container(id="c", annotations=annotations)])
    listed = one.SerializeToString() * (nri.MAX_MESSAGE // one.ByteSize() - 1)
    cgroups = cgroup_v1(tmp_path / "cgroups")
    for group in (cgroups / "cpuset", cgroups / "cpuset/pinfold"):  # the agent prepares its parent cgroup
        group.mkdir(exist_ok=True)
        for name in ("cpus", "effective_cpus", "mems", "effective_mems"):
            (group / f"cpuset.{name}").write_text("0-31\n" if name.endswith("cpus") else "0\n")
    enforcement = {
        "backend": "cgroup",
        "cgroupRoot": str(cgroups),
        "runtimeEndpoint": str(tmp_path / "cri.sock"),
        "nri": {"socket": str(tmp_path / "nri.sock")},
    }
    with (
        closing(FakeRuntime(tmp_path / "nri.sock", timeout_seconds=PATIENCE_SECONDS)) as runtime,
        served(lambda asked, to: to.json(pod_list())) as server,
        running(tmp_path, sources={"manifests": None, "kubelet": source(server)}, enforcement=enforcement) as agent,
    ):
        runtime.shake_hands(messages.SynchronizeRequest(more=True))
        assert runtime.call("Synchronize", listed).status.code == 0
        assert peak_bytes(agent.process) < AGENT_LIMIT


def test_state_file_with_the_annotations_of_its_pods_fits(tmp_path):
    listed = pod_list(*pods(250))
    with served(lambda asked, to: to.json(listed)) as server:
        sources = {"manifests": None, "kubelet": source(server)}
        with running(tmp_path, sources=sources) as agent:
            agent.until_pod("p249")
            agent.stop()
            path = agent.state / "pinfold_state"
            saved, note = state.decode(path.read_bytes()), {"example.com/note": "n" * SHARE}
            records = {uid: replace(each, pod=replace(each.pod, annotations=note)) for uid, each in saved.pods.items()}
            assert path.write_bytes(state.encode(replace(saved, pods=records))) > 0.95 * state.MAX_BYTES
            listed["items"].append(pod("last"))
            agent.start()
            agent.until_pod("last")
            assert not list(agent.state.glob("*damaged*"))
            assert peak_bytes(agent.process) < AGENT_LIMIT


def padded(body, size, value):
    """Return a JSON object with an additional list of `value`, so that it has almost `size` bytes."""
    return b'{"padding":[%s0],%s' % ((value + b",") * ((size - len(body) - 20) // (len(value) + 1)), body[1:])


def post_status(connection, path, body):
    with closing(connection):
        connection.request("POST", path, body)
        return connection.getresponse().status


@pytest.mark.parametrize(
    "value",
    [pytest.param(b'{"name":"a"}', marks=pytest.mark.exhaustive), b'{"":{"":{"":{}}}}'],
    ids=["variables", "nested objects"],
)
def test_concurrent_reviews_and_reports_fit(tmp_path, value):
    ca = make_ca(tmp_path)
    pair = make_pair(ca, tmp_path, "server", "accountant")
    accountant.write_objects(tmp_path / "objects.yaml", accountant.CLUSTER)
    review = json.loads(upsize("p1", "1", "2"))
    request = review["request"]
    new, request["object"] = json.dumps(request["object"]).encode(), "NEW"
    body = json.dumps(review).encode().replace(b'"NEW"', padded(new, admission_review.MAX_BYTES - 5000, value))
    small = node_report.encode_report(report(1, {"p1": 1.0}))
    values = 1 + value.count(b"{") + value.count(b"[")
    reported = padded(
        small, min(node_report.MAX_BYTES, (node_report.MAX_VALUES // values - 100) * (len(value) + 1)), value
    )
    with (
        accountant.serving(tmp_path, ca, pair, launcher=("-c", PATIENT_ACCOUNTANT)) as server,
        ThreadPoolExecutor(8) as threads,
    ):
        wait_until(lambda: server.send(small) and not server.readiness(), timeout=PATIENCE_SECONDS)

        def review_status():
            line = http.client.HTTPSConnection("127.0.0.1", server.webhook_port, context=trusting(ca.certificate))
            return post_status(line, PATH, body)

        def report_status():
            line = http.client.HTTPConnection("localhost")
            line.sock = socket.socket(socket.AF_UNIX)
            line.sock.connect(str(tmp_path / "q.sock"))
            return post_status(line, "/v1/reports", reported)

        assert list(threads.map(lambda send: send(), [review_status, report_status] * 4)) == [200] * 8
        assert peak_bytes(server.process) < ACCOUNTANT_LIMIT
