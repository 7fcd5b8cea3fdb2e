"""The kinds of pod on the node, their sizes, and their Pod objects."""

import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

GIB = 1024  # in MiB
INIT, APP = "init", "app"


class Kind(StrEnum):
    """A kind of workload."""

    DATABASE = "database"  # has exclusive CPUs, and is resized
    BATCH = "batch"  # has exclusive CPUs
    SERVICE = "service"  # Guaranteed, in the shared pool
    AUTOSCALED = "autoscaled"  # the same, but resized
    WEB = "web"  # Burstable, as are the next two
    DAEMON = "daemon"
    CRON = "cron"


class Size(NamedTuple):
    """A request."""

    millis: int
    mib: int

    def plus(self, other: Size) -> Size:
        return Size(self.millis + other.millis, self.mib + other.mib)

    def minus(self, other: Size) -> Size:
        return Size(self.millis - other.millis, self.mib - other.mib)


NOTHING = Size(0, 0)
_HELPER = Size(100, 128)


def choose_sizes(kind: Kind, chance: random.Random, database_factor: int = 1) -> dict[str, Size]:
    """Return the requests of a new pod by container, in start order."""
    if kind is Kind.DATABASE:
        cpus = chance.choice([2, 4, 4, 6, 8]) * database_factor
        return {INIT: _HELPER, APP: Size(1000 * cpus, cpus * chance.choice([2, 4, 4, 6]) * GIB), "exporter": _HELPER}
    if kind is Kind.BATCH:
        return {APP: Size(chance.choice([1000, 2000, 4000]), chance.choice([2, 4, 8]) * GIB)}
    if kind in (Kind.DAEMON, Kind.CRON):
        return {APP: Size(100, 256)}
    sizes = {INIT: _HELPER} if chance.random() < 1 / 3 else {}
    sizes[APP] = Size(chance.choice([250, 500, 750, 1500]), chance.choice([1, 2, 2, 4, 4, 8]) * GIB)
    if chance.random() < 1 / 2:
        sizes["proxy"] = _HELPER
    return sizes


@dataclass(eq=False)
class Pod:
    """A pod that is bound to the node. Only the container `APP` is resized, and has pages."""

    uid: str
    kind: Kind
    sizes: Mapping[str, Size]  # as the kubelet has accepted them
    used_share: float  # of the memory request
    deferred: Size | None = None  # a resize for which the node's totals have no room yet
    is_running: bool = False
    pages: list[int] = field(default_factory=lambda: [0, 0])  # MiB by NUMA node
    name: str = ""  # if it is not the UID
    metadata: Mapping[str, Any] = frozendict()  # its labels and its owner
    resized_at: float = 0.0  # when the autoscaler last sent it a size
    has_resize_error: bool = False  # the kubelet cannot lower its memory limit
    is_ending: bool = False

    @property
    def is_guaranteed(self) -> bool:
        return self.kind not in (Kind.WEB, Kind.DAEMON, Kind.CRON)

    @property
    def request(self) -> Size:
        """The pod's request. No init container is larger than the others together."""
        lasting = [size for name, size in self.sizes.items() if name != INIT]
        return Size(sum(size.millis for size in lasting), sum(size.mib for size in lasting))

    @property
    def used_mib(self) -> int:
        return int(self.sizes[APP].mib * self.used_share)

    def encode(self) -> dict[str, Any]:
        """Return the Pod object of a Guaranteed pod."""
        spec: dict[str, Any] = {"restartPolicy": "Never" if self.kind is Kind.BATCH else "Always"}
        status: dict[str, Any] = {"phase": "Running" if self.is_running else "Pending", "qosClass": "Guaranteed"}
        status["conditions"] = [{"type": "Ready", "status": str(self.is_running)}]
        if self.deferred:
            status["conditions"].append({"type": "PodResizePending", "status": "True", "reason": "Deferred"})
        for name, size in self.sizes.items():
            desired = self.deferred if self.deferred and name == APP else size
            reported: dict[str, Any] = {"name": name, "state": {"waiting": {}}}
            if self.is_running:
                reported["state"] = {"terminated": {"exitCode": 0}} if name == INIT else {"running": {}}
                reported["resources"] = _encode_resources(size)
                reported["allocatedResources"] = reported["resources"]["requests"]
            prefix = "initContainer" if name == INIT else "container"
            spec.setdefault(f"{prefix}s", []).append({"name": name, "resources": _encode_resources(desired)})
            status.setdefault(f"{prefix}Statuses", []).append(reported)
        metadata: dict[str, Any] = {"name": self.name or self.uid, "uid": self.uid, **self.metadata}
        if self.is_ending:
            metadata["deletionTimestamp"] = "2030-01-01T00:00:00Z"
        return {"metadata": metadata, "spec": spec, "status": status}


def _encode_resources(size: Size) -> dict[str, dict[str, str]]:
    amounts = {"cpu": f"{size.millis}m", "memory": f"{size.mib}Mi"}
    return {"requests": amounts, "limits": amounts}
