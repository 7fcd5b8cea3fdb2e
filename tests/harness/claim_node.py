"""An agent process beside a fake API server with resource claims (DRA)."""

import threading
from contextlib import contextmanager
from queue import Empty, SimpleQueue

from tests.harness.agents import TWO_SOCKETS, running
from tests.harness.claims import claim_object, claiming_pod, slice_object
from tests.harness.device_node import has_exclusive_cpus
from tests.harness.waiting import wait_until
from tests.support.kube.servers import event, pod_list, served


class APIServer:
    """Serves pods, slices and claims. Like the Node authorizer, it rejects a request for the slices of other nodes."""

    def __init__(self):
        self.pods, self.claims = {}, {}
        self.slices = [slice_object({"gpu-0": 0, "gpu-1": 1})]
        self.faults = {}  # by "resourceslices" or "resourceclaims": an HTTP status, "hang", or a response
        self.denials = 0  # the first requests for a claim are forbidden
        self.over = threading.Event()
        self._events = SimpleQueue()

    def add(self, name, device=None, cpu="2"):
        self.pods[name] = claiming_pod(name, cpu, len(self.pods) + 2, has_claim=device is not None)
        self.claims[name] = claim_object(device or "")
        self._events.put(event("ADDED", self.pods[name]))

    def answer(self, asked, to):
        kind = "resourceclaims" if "/resourceclaims/" in asked.path else asked.path.rpartition("/")[2]
        fault = self.faults.get(kind)
        if fault == "hang":
            self.over.wait()
        elif fault is not None:
            to.json(*(({"message": "no"}, fault) if isinstance(fault, int) else (fault,)))
        elif kind == "resourceclaims":
            self.denials -= 1
            to.json(*(({}, 403) if self.denials >= 0 else (self.claims[asked.path.rpartition("/")[2]],)))
        elif kind in ("pods", "resourceslices") and asked.query.get("fieldSelector") != "spec.nodeName=n1":
            to.json({}, 403)
        elif asked.watch:
            to.open()
            while kind == "pods" and not self.over.is_set():
                self._send_event(to)
            self.over.wait()
        elif kind == "pods":
            to.json(pod_list(*self.pods.values(), version=len(self.pods) + 1))
        else:
            to.json({"kind": "ResourceSliceList", "metadata": {"resourceVersion": "1"}, "items": self.slices})

    def _send_event(self, to):
        try:
            to.send(self._events.get(timeout=0.1))
        except Empty:
            return


@contextmanager
def agent_of(tmp_path, api, wait=60.0, policy="single-numa-node"):
    upstream = {"socket": str(tmp_path / "kubelet.sock"), "waitSeconds": wait}
    with served(api.answer) as server:
        config = {
            "node": {"name": "n1", "root": str(TWO_SOCKETS)},
            "sources": {"manifests": None, "apiserver": {"url": server.url, "timeoutSeconds": 60}},
            "topologyManagerPolicy": policy,
            "podResources": {"socket": str(tmp_path / "pr/kubelet.sock"), "upstream": upstream},
        }
        try:
            with running(tmp_path, **config) as agent:
                yield agent, server
        finally:
            api.over.set()


def pinned(agent, name, is_done=has_exclusive_cpus):
    def find():
        return next(
            (pod for pod in agent.control.call("status", {})["pods"] if pod["name"] == name and is_done(pod)), None
        )

    return wait_until(find, lambda: agent.control.call("status", {})["pods"])
