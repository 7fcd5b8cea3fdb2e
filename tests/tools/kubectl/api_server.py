"""A loopback API server that lists objects, and a helper that runs the plugin through kubectl."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import yaml

from tests.support.kube.servers import Answer, Asked, certificate, served

_DISCOVERY = {  # enough for `kubectl get nodes` and `kubectl get pods`
    "/api": {"kind": "APIVersions", "versions": ["v1"]},
    "/apis": {"kind": "APIGroupList", "groups": []},
    "/api/v1": {
        "kind": "APIResourceList",
        "groupVersion": "v1",
        "resources": [
            {"name": "nodes", "kind": "Node", "verbs": ["list"]},
            {"name": "pods", "kind": "Pod", "namespaced": True, "verbs": ["list"]},
        ],
    },
}


@dataclass
class APIServer:
    """A minimal API server.

    objects: the objects to serve, by plural resource name.
    prefix: prepended to all paths, as behind a proxy.
    failures: the Status with which each of the next requests fails.
    events: what the watches send, in order. None ends a watch.
    """

    objects: dict[str, list[dict[str, Any]]]
    forbidden: set[str] = field(default_factory=set)  # request paths that return 403
    prefix: str = ""
    requests: list[Asked] = field(default_factory=list)
    failures: list[dict[str, Any]] = field(default_factory=list)
    events: SimpleQueue[dict[str, Any] | None] = field(default_factory=SimpleQueue)
    may_watch: bool = True
    sent: list[tuple[str, str]] = field(default_factory=list)  # the resource and the name of each listed object

    def answer(self, asked: Asked, to: Answer) -> None:
        self.requests.append(asked)
        *scope, plural = asked.path.split("/")
        if asked.path in _DISCOVERY:
            to.json(_DISCOVERY[asked.path], Content_Type="application/json")
        elif self.failures:
            status = {"apiVersion": "v1", "kind": "Status", "status": "Failure"} | self.failures.pop(0)
            to.json(status, status["code"], Content_Type="application/json")
        elif asked.path in self.forbidden or ("watch" in asked.query and not self.may_watch):
            status = {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "Forbidden", "code": 403}
            to.json(
                status | {"message": f'{plural} is forbidden: User "dev" cannot list it'},
                403,
                Content_Type="application/json",
            )
        elif plural not in self.objects or not asked.path.startswith(f"{self.prefix}/api"):
            to.raw(b"404 page not found", 404, Content_Type="text/plain")
        elif "watch" in asked.query:
            to.open()
            for event in iter(self.events.get, None):
                to.send(event)
            to.end()
        else:
            namespace = scope[-1] if "namespaces" in scope else ""
            items = [each for each in self.objects[plural] if _matches(each, asked, namespace)]
            first = int(asked.query.get("continue", 0))
            end = first + int(asked.query.get("limit", len(items)))
            metadata: dict[str, Any] = {"continue": str(end)} if end < len(items) else {"resourceVersion": "7"}
            if end < len(items) and not asked.query.keys() & {"labelSelector", "fieldSelector"}:
                metadata["remainingItemCount"] = len(items) - end
            self.sent += [(plural, each["metadata"]["name"]) for each in items[first:end]]
            to.json(
                {"apiVersion": "v1", "kind": "List", "metadata": metadata, "items": items[first:end]},
                Content_Type="application/json",
            )


def _matches(document: dict[str, Any], asked: Asked, namespace: str) -> bool:
    metadata = document["metadata"]
    fields = {"metadata.name": metadata["name"], "spec.nodeName": document.get("spec", {}).get("nodeName")}
    return namespace in ("", metadata.get("namespace")) and all(
        values.get(term.partition("=")[0]) == term.partition("=")[2]
        for selector, values in (("labelSelector", metadata.get("labels", {})), ("fieldSelector", fields))
        for term in filter(None, asked.query.get(selector, "").split(","))
    )


@dataclass
class User:
    """A user's environment: kubectl, the plugin and a kubeconfig."""

    environment: dict[str, str]

    def kubectl(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["kubectl", *arguments],
            env=self.environment,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )


@contextmanager
def user_of(server: APIServer, directory: Path, kubectl_directory: Path) -> Iterator[User]:
    """Serve the API over TLS, and yield a user who can access it.

    KUBECONFIG lists two files. The contexts are `main`, and `team` with the namespace team.
    """
    pair = certificate(directory)
    with served(server.answer, pair) as part:
        cluster = {"server": part.url + server.prefix, "certificate-authority": str(pair[0])}
        contexts = {"main": {}, "team": {"namespace": "team"}}
        files = {
            directory / "clusters.yaml": {
                "clusters": [{"name": "c", "cluster": cluster}],
                "users": [{"name": "u", "user": {"token": "t"}}],
            },
            directory / "contexts.yaml": {
                "contexts": [
                    {"name": name, "context": {"cluster": "c", "user": "u", **more}} for name, more in contexts.items()
                ],
                "current-context": "main",
            },
        }
        for path, content in files.items():
            path.write_text(yaml.safe_dump({"apiVersion": "v1", "kind": "Config", **content}))
        programs = os.pathsep.join([str(kubectl_directory), str(Path(sys.executable).parent)])
        environment = {"PATH": programs, "HOME": str(directory), "KUBECONFIG": os.pathsep.join(map(str, files))}
        try:
            yield User(environment | {"PYTHONPATH": os.environ.get("PYTHONPATH", "")})
        finally:
            server.events.put(None)
