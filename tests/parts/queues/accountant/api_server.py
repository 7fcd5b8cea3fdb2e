"""A fake API server for accountant tests, with lists, watches, a Lease, TokenReviews and SubjectAccessReviews."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from pinfold.parts.queues.accountant.kind_watch import KINDS
from tests.parts.queues.accountant.leases import LeaseStore
from tests.support.kube.servers import Answer, Asked, RunningHTTPServer, served

AUDIENCE = "pinfold-queues"
ACCOUNT = "system:serviceaccount:kube-system:"
_KIND_AT = {kind.path: kind.name for kind in KINDS}
Object = dict[str, Any]


class APIServer:
    """A fake API server. A token has the form ACCOUNT/NODE/AUDIENCE, and is valid unless it starts with "invalid".

    rules: the permissions of each ServiceAccount, such as "get queues" or "get /metrics"; "*" allows everything.
    generated: for large lists, by kind: the number of objects, and a function that builds one.
    failing: the HTTP status with which to answer requests, by kind. "PodList" affects only the lists of pods.
    """

    def __init__(self, *objects: Object) -> None:
        self.leases = LeaseStore()
        self.leases.put("", 1)
        self.rules: dict[str, set[str]] = {}
        self.generated: dict[str, tuple[int, Callable[[int], Object]]] = {}
        self.failing: dict[str, int] = {}
        self.reviews_fail = False
        self.part = RunningHTTPServer("")
        self._objects: dict[tuple[str, str], Object] = {}
        self._events: list[tuple[str, Object]] = []
        self._changed = threading.Condition()
        self._held: set[int] = set()  # watches that are paused
        self._are_all_held = False
        self._pod_watches: list[int] = []
        self._closed = False
        for each in objects:
            self.put(each)

    def put(self, obj: Object, event: str = "MODIFIED") -> None:
        with self._changed:
            kind, name = obj["kind"], obj["metadata"]["name"]
            metadata = {"uid": f"{kind}-{name}", **obj["metadata"], "resourceVersion": str(len(self._events) + 2)}
            self._objects[kind, name] = {**obj, "metadata": metadata}
            self._events.append((event, self._objects[kind, name]))
            if event == "DELETED":
                del self._objects[kind, name]
            self._changed.notify_all()

    @contextmanager
    def delaying_last_pod_watch(self) -> Iterator[None]:
        self._held.add(self._pod_watches[-1])
        try:
            yield
        finally:
            with self._changed:
                self._held.clear()
                self._changed.notify_all()

    def pause_pod_watches(self, *, paused: bool = True) -> None:
        """Pause or resume all pod watches, including future ones. Lists still succeed."""
        with self._changed:
            self._are_all_held = paused
            self._changed.notify_all()

    @contextmanager
    def running(self) -> Iterator[APIServer]:
        with served(self._answer, keep_alive=True) as self.part:
            try:
                yield self
            finally:
                with self._changed:
                    self._closed = True
                    self._changed.notify_all()

    def count(self, resource: str) -> int:
        return sum(each.path.endswith(resource) for each in self.part.asked)

    def _answer(self, asked: Asked, to: Answer) -> None:
        if "/leases" in asked.path:
            self.leases.answer(asked, to)
        elif asked.path.endswith("reviews") and self.reviews_fail:
            to.json({"message": "etcdserver: request timed out"}, 500)
        elif asked.path.endswith("reviews"):
            review = self._token if asked.body["kind"] == "TokenReview" else self._access
            to.json({"kind": asked.body["kind"], "status": review(asked.body["spec"])}, 201)
        elif status := self.failing.get(
            kind := _KIND_AT[asked.path], 0 if asked.watch else self.failing.get(f"{kind}List")
        ):
            to.json({"message": "failing"}, status)
        elif asked.watch:
            end = time.monotonic() + int(asked.query["timeoutSeconds"])
            self._watch(_KIND_AT[asked.path], int(asked.query["resourceVersion"]), end, to)
        else:
            to.json(self._page(_KIND_AT[asked.path], int(asked.query.get("continue", 0)), int(asked.query["limit"])))

    def _token(self, spec: Object) -> Object:
        account, node, audience = (*spec["token"].split("/"), "", "")[:3]
        if account.startswith("invalid") or audience not in spec.get("audiences", ["api"]):
            return {"error": "invalid bearer token"}
        extra = {"authentication.kubernetes.io/node-name": [node]} if node else {}
        user = {"username": ACCOUNT + account, "groups": ["system:authenticated"], "extra": extra}
        return {"authenticated": True, "audiences": [audience], "user": user}

    def _access(self, spec: Object) -> Object:
        wanted = spec.get("resourceAttributes") or spec["nonResourceAttributes"]
        rule = f"{wanted['verb']} {wanted.get('resource') or wanted['path']}"
        return {"allowed": not self.rules.get(spec["user"].removeprefix(ACCOUNT), set()).isdisjoint({rule, "*"})}

    def _page(self, kind: str, first: int, limit: int) -> Object:
        with self._changed:
            items = [each for key, each in self._objects.items() if key[0] == kind]
            metadata = {"resourceVersion": str(len(self._events) + 1)}
        count, make = self.generated.get(kind, (len(items), items.__getitem__))
        items = [make(number) for number in range(first, min(count, first + limit))]
        metadata |= {"continue": str(first + limit)} if first + limit < count else {}
        return {"kind": f"{kind}List", "metadata": metadata, "items": items}

    def _watch(self, kind: str, version: int, end: float, to: Answer) -> None:
        """Like the real server, end the watch at its timeout. A paused watch does not end."""
        sent, this = version - 1, threading.get_ident()
        if kind == "Pod":
            self._pod_watches.append(this)

        def is_held() -> bool:
            return this in self._held or (kind == "Pod" and self._are_all_held)

        to.open()
        while True:
            with self._changed:
                while not self._closed and (len(self._events) == sent or is_held()):
                    if not is_held() and time.monotonic() >= end:
                        to.end()
                        return
                    self._changed.wait(None if is_held() else end - time.monotonic())
                if self._closed:
                    return
                events, sent = self._events[sent:], len(self._events)
            to.send(*({"type": event, "object": each} for event, each in events if each["kind"] == kind))


def token(account: str, node: str = "", audience: str = AUDIENCE) -> str:
    return f"{account}/{node}/{audience}"


def kubeconfig(path: Path, url: str) -> Path:
    path.write_text(
        f"current-context: c\ncontexts: [{{name: c, context: {{cluster: c, user: u}}}}]\n"
        f"clusters: [{{name: c, cluster: {{server: '{url}'}}}}]\nusers: [{{name: u, user: {{}}}}]\n"
    )
    return path
