"""Accountant processes that share one API server and are configured like the shipped Deployment."""

import http.client
import json
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from tests.harness.certificates import make_ca, make_pair
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.api_server import APIServer, token
from tests.parts.queues.accountant.clusters import node, pod, pod_group, queue, review, trusting
from tests.parts.queues.accountant.processes import RunningAccountant, serving


def running_pod(name, cpu, generation=1, group="pg"):
    found = {"kind": "Pod", **pod(name, str(cpu), nodeName="n1", group=group)}
    found["metadata"]["generation"] = generation
    return found


def growth(name, before=1, after=2, **changes):
    return review(running_pod(name, before, **changes), running_pod(name, after, 2, **changes))


class Deployment:
    def __init__(self, directory, api, stack):
        self.api, self.directory, self._stack = api, directory, stack
        self.ca = make_ca(directory)
        self._pair = make_pair(self.ca, directory, "server", "accountant")
        self.files = {"address": "127.0.0.1", "certificate": str(self._pair.certificate), "key": str(self._pair.key)}
        (directory / "token").write_text(token("pinfold-queues"))
        api.rules |= {"pinfold-queues": {"*"}, "agent": {"create selfreports"}, "reader": {"get queues"}}

    def start(self, name, *, duration=3600, api=(), **section) -> RunningAccountant:
        """Start a replica and wait until it is ready. `duration=None` runs it without a Lease."""
        (folder := self.directory / name).mkdir(exist_ok=True)
        forward = {"address": "127.0.0.1", "tokenFile": str(self.directory / "token"), "drainSeconds": 3}
        values = {
            "objects": [],
            "apiserver": True,
            "failOpen": False,
            "auth": {"kubernetes": True},
            "api": {**self.files, "port": reserve_port(), **dict(api)},
            "webhook": {**self.files, "port": reserve_port(), "knownPodsOnly": True},
            "grpc": {**self.files, "port": reserve_port()},
        }
        if duration is not None:
            times = {"durationSeconds": duration, "renewDeadlineSeconds": duration - 1, "retrySeconds": 1}
            values["lease"] = {"name": "queues", "namespace": "pinfold", "forward": forward, **times}
        values |= section
        sources = {"apiserver": {"url": self.api.part.url}}
        found = self._stack.enter_context(serving(folder, self.ca, self._pair, sources, **values))
        found.grpc_port = values["grpc"].get("port")
        wait_until(lambda: self.call(found, "/readyz")[0] == 200, lambda: self.call(found, "/readyz?verbose")[1])
        return found

    def call(self, replica, path, body=None, *, token="", certificate=None):
        """Send a request to the `api` port, and return the status and body."""
        context = trusting(self.ca.certificate, certificate and (certificate.certificate, certificate.key))
        with closing(http.client.HTTPSConnection("127.0.0.1", replica.api_port, timeout=30, context=context)) as line:
            content = json.dumps(body).encode() if isinstance(body, dict) else body
            headers = {"Authorization": f"Bearer {token}"} if token else {}
            line.request("GET" if body is None else "POST", path, content, headers)
            response = line.getresponse()
            return response.status, response.read().decode()


@contextmanager
def deployed(directory, *, pods=2, limit=10) -> Iterator[Deployment]:
    """Set up one-core pods p0, p1, ... on node n1, in a queue with a limit of `limit` cores."""
    objects = [queue("dept"), queue("leaf", "dept", limit * 1000), pod_group("pg", "leaf"), node("n1"), node("n2")]
    with (
        APIServer(*objects, *(running_pod(f"p{each}", 1) for each in range(pods))).running() as api,
        ExitStack() as stack,
    ):
        yield Deployment(directory, api, stack)
