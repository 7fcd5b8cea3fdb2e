"""A fake API server for accountant tests, with lists, watches, a Lease, TokenReviews and SubjectAccessReviews."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from agent.accountant.kind_watch import KINDS
from tests.accountant.leases import LeaseStore
from tests.kube.servers import Answer, Asked, RunningHTTPServer, served

AUDIENCE = "pinfold-queues"
ACCOUNT = "system:serviceaccount:kube-system:"
_KIND_AT = {kind.path: kind.name for kind in KINDS}
Object = dict[str, Any]


class APIServer:
    """A fake API server. A token has the form ACCOUNT/NODE/AUDIENCE, and is valid unless it starts with "invalid".

    rules: the permissions of each ServiceAccount, such as "get queues" or "get /metrics"; "*" allows everything.
    generated: for large lists, by kind: the number of objects, and a function that builds one.
    """

    def __init__(self, *objects: Object) -> None:
        self.leases = LeaseStore()
        self.leases.put("", 1)
        self.rules: dict[str, set[str]] = {}
        self.generated: dict[str, tuple[int, Callable[[int], Object]]] = {}
        self.reviews_fail = False
        self.part = RunningHTTPServer("")
        self._objects: dict[tuple[str, str], Object] = {}
        self._events: list[tuple[str, Object]] = []
        self._changed = threading.Condition()
        self._held: set[int] = set()  # watches that are paused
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
        elif asked.watch:
            self._watch(_KIND_AT[asked.path], int(asked.query["resourceVersion"]), to)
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
        if kind in self.generated:
            count, make = self.generated[kind]
            items = [make(number) for number in range(first, min(count, first + limit))]
            metadata |= {"continue": str(first + limit)} if first + limit < count else {}
        return {"kind": f"{kind}List", "metadata": metadata, "items": items}

    def _watch(self, kind: str, version: int, to: Answer) -> None:
        sent, this = version - 1, threading.get_ident()
        if kind == "Pod":
            self._pod_watches.append(this)
        to.open()
        while True:
            with self._changed:
                while not self._closed and (len(self._events) == sent or this in self._held):
                    self._changed.wait()
                if self._closed:
                    return
                events, sent = self._events[sent:], len(self._events)
            to.send(*({"type": event, "object": each} for event, each in events if each["kind"] == kind))


def token(account: str, node: str = "", audience: str = AUDIENCE) -> str:
    return f"{account}/{node}/{audience}"
