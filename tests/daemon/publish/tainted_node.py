"""An API server with one Node, whose taints are patched as the real server does it."""

from collections.abc import Callable
from dataclasses import dataclass, field

from pinfold.reconcile.startup_taint import STARTUP_TAINT
from tests.support.kube.servers import Answer, Asked, pod_list

STARTUP = {"key": STARTUP_TAINT, "effect": "NoSchedule"}
DEDICATED = {"key": "dedicated", "value": "pinned", "effect": "NoSchedule"}


@dataclass
class TaintedNode:
    """The Node `n1`. All other reads get an empty list of pods.

    taints: None if the Node is not registered.
    before_patch: runs before a patch is applied, and can return the status and the message of an error.
    after_patch: runs as a mutating webhook does.
    """

    taints: list[dict[str, str]] | None
    version: int = 1
    reads: int = 0
    before_patch: Callable[[], tuple[int, str] | None] = lambda: None
    after_patch: Callable[[], None] = lambda: None
    patches: list[object] = field(default_factory=list)

    def add(self, taint: dict[str, str]) -> None:
        self.taints, self.version = [*(self.taints or ()), taint], self.version + 1

    def answer(self, asked: Asked, to: Answer) -> None:
        if asked.path != "/api/v1/nodes/n1":
            return to.raw(b"") if asked.watch else to.json(pod_list())
        self.reads += asked.method == "GET"
        if self.taints is None:
            return to.json({"message": 'nodes "n1" not found'}, 404)
        if asked.method == "PATCH":
            self.patches.append(asked.body)
            if error := self.before_patch():
                return to.json({"message": error[1]}, error[0])
            if asked.body.get("metadata", {}).get("resourceVersion", str(self.version)) != str(self.version):
                return to.json({"message": "the object has been modified"}, 409)
            self.taints, self.version = asked.body["spec"]["taints"], self.version + 1  # a merge patch replaces a list
            self.after_patch()
        spec = {"taints": self.taints} if self.taints else {}
        return to.json({"metadata": {"name": "n1", "resourceVersion": str(self.version)}, "spec": spec})
