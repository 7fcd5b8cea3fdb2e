"""A model of an API server, its clients and a node that answers resizes late, around a real accountant with a ledger.

The model computes every size itself, so that it can judge the accountant. Sizes are whole CPUs and whole GiB.
"""

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from operator import le
from random import Random
from typing import Any

from pinfold.model.queue import Preemptibility
from pinfold.parts.queues.accounting.accountant import Accountant, AccountantOptions
from pinfold.parts.queues.accounting.ledger import LedgerOptions
from pinfold.parts.queues.accounting.resize_check import decide
from pinfold.parts.queues.accounting.watched_pods import WatchedPodDecoder
from pinfold.parts.queues.formats.queue_objects import QueueObjects, decode_node
from pinfold.parts.queues.rules.resize_admission import ResizeAnswer
from pinfold.parts.queues.values import PodGroup
from pinfold.pods.formats.pods import decode_pod
from tests.parts.queues.build import queue

Size = tuple[int, int]  # CPUs and GiB
Sizes = Mapping[str, Size]  # by container; POD has the pod-level requests
POD, SIDECAR, INIT = "pod", "sidecar", "init"
GIB = 2**30

START: Mapping[str, Sizes] = {
    "pair": {"main": (3, 3), "cache": (1, 1)},
    "proxied": {SIDECAR: (1, 1), INIT: (2, 2), "main": (2, 2)},
    "pooled": {POD: (4, 4), "main": (1, 1), "cache": (1, 1)},
    "single": {"main": (2, 2)},
}
GROUPS = {"pair": ("a", False), "proxied": ("a", True), "pooled": ("b", False), "single": ("a", False)}
# the pods that count against each bound, and the bound for both resources
BOUNDS = {
    "limit of a": (("pair", "proxied", "single"), 15),
    "quota of a": (("pair", "single"), 10),
    "limit of dept": (tuple(START), 20),
}


def add(sizes: Iterable[Size]) -> Size:
    cpus, memory = zip((0, 0), *sizes, strict=True)
    return sum(cpus), sum(memory)


def largest(*sizes: Size) -> Size:
    cpus, memory = zip(*sizes, strict=True)
    return max(cpus), max(memory)


def container_total(sizes: Sizes) -> Size:
    running = add(size for name, size in sizes.items() if name not in (POD, INIT))
    return largest(running, add(sizes[name] for name in (SIDECAR, INIT) if name in sizes))


def total(sizes: Sizes) -> Size:
    return sizes.get(POD) or container_total(sizes)


def is_within(size: Size, bound: Size) -> bool:
    return all(map(le, size, bound, strict=True))


@dataclass(frozen=True)
class Status:
    """What the node says about a pod."""

    allocated: Sizes
    actual: Sizes
    generation: int = 1  # the latest that the node has seen
    pending: str = ""  # Deferred or Infeasible
    about: int = 0  # the generation of `pending`


@dataclass(frozen=True)
class StoredPod:
    """A pod in the API server."""

    name: str
    spec: Sizes
    status: Status
    generation: int = 1
    is_deleted: bool = False

    def encode(self) -> dict[str, Any]:
        def quantities(size: Size) -> dict[str, str]:
            return {"cpu": str(size[0]), "memory": f"{size[1]}Gi"}

        def reported(name: str) -> dict[str, Any]:
            allocated, actual = self.status.allocated[name], self.status.actual[name]
            return {"allocatedResources": quantities(allocated), "resources": {"requests": quantities(actual)}}

        spec: dict[str, Any] = {"schedulerName": "kai-scheduler", "nodeName": "n0"}
        status: dict[str, Any] = {"phase": "Running", "observedGeneration": self.status.generation}
        for name, size in self.spec.items():
            resources = {"resources": {"requests": quantities(size)}}
            if name == POD:
                spec |= resources
                status |= reported(name)
                continue
            kind = "initContainer" if name in (SIDECAR, INIT) else "container"
            restart = {"restartPolicy": "Always"} if name == SIDECAR else {}
            spec.setdefault(f"{kind}s", []).append({"name": name, **resources, **restart})
            status.setdefault(f"{kind}Statuses", []).append({"name": name, **reported(name)})
        if self.status.pending:
            condition = {"type": "PodResizePending", "status": "True", "reason": self.status.pending}
            status["conditions"] = [{**condition, "observedGeneration": self.status.about}]
        metadata = {"uid": self.name, "name": self.name, "namespace": "prod", "generation": self.generation}
        if self.is_deleted:
            metadata["deletionTimestamp"] = "2026-01-01T00:00:00Z"
        return {"metadata": {**metadata, "annotations": {"pod-group-name": self.name}}, "spec": spec, "status": status}


def build_objects(version: str) -> QueueObjects:
    def amounts(quota: int, limit: int) -> dict[str, Any]:
        return {"cpu": (quota * 1000, limit * 1000), "memory": (quota * GIB, limit * GIB)}

    own_limit, quota, parent_limit = (bound for _, bound in BOUNDS.values())
    queues = queue("dept", **amounts(-1, parent_limit)), queue("a", "dept", **amounts(quota, own_limit))
    kinds = {True: Preemptibility.PREEMPTIBLE, False: Preemptibility.NON_PREEMPTIBLE}
    groups = (PodGroup("prod", name, leaf, preemptibility=kinds[kind]) for name, (leaf, kind) in GROUPS.items())
    status = {"allocatable": {"cpu": "64", "memory": "256Gi"}, "nodeInfo": {"kubeletVersion": f"v{version}.0"}}
    node = decode_node({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n0"}, "status": status})
    return QueueObjects((*queues, queue("b", "dept")), tuple(groups), (), (), (node,))


class ResizedCluster:
    """Four pods in two queues. The node reads specs late and publishes its status late, and the watch is late too."""

    def __init__(self, version: str, *, ledger: bool = True) -> None:
        self.now = 0.0
        self.pods = {name: StoredPod(name, sizes, Status(sizes, sizes)) for name, sizes in START.items()}
        self.on_node = dict(self.pods)  # the spec that the node has read last, and its unpublished status
        self.events = deque(self.pods.values())
        self.objects, self.decoder = build_objects(version), WatchedPodDecoder(())
        self.accountant = Accountant(AccountantOptions(ledger=LedgerOptions() if ledger else None), started=0)
        self.watch()

    def put(self, pod: StoredPod) -> None:
        if pod != self.pods[pod.name]:
            self.pods[pod.name] = pod
            self.events.append(pod)

    def watch(self, count: int | None = None) -> None:
        """Deliver watch events, by default all, with only the latest state of each pod."""
        events = [self.events.popleft() for _ in range(len(self.events) if count is None else count)]
        latest = {pod.name: pod for pod in events}
        changes = {name: self.decoder.decode_watched_pod(pod.encode()) for name, pod in latest.items()}
        self.accountant.take_objects(self.objects, self.now, changes)
        if not self.events:
            self.accountant.objects_seen = self.now
        self.accountant.tick(self.now)

    def resize(self, name: str, **sizes: Size) -> ResizeAnswer:
        """Review a resize, and store it if it is admitted. As with the shipped webhook, a decrease is not recorded."""
        old = self.pods[name]
        new = replace(old, spec={**old.spec, **sizes}, generation=old.generation + 1)
        reviewed = decode_pod(old.encode()), decode_pod(new.encode())
        answer, unready, ledger = decide(self.accountant, *reviewed, self.now)
        assert unready is None
        floor = old.status.allocated if old.status.pending == "Infeasible" else old.spec
        if not all(is_within(size, floor[each]) for each, size in new.spec.items()):
            self.accountant.ledger = ledger
        if answer.allowed:
            self.put(new)
        return answer

    def read_spec(self, name: str) -> None:
        known, stored = self.on_node[name], self.pods[name]
        status = replace(known.status, generation=stored.generation)
        if stored.generation != known.generation:
            status = replace(status, pending="", about=0)
        self.on_node[name] = replace(stored, status=status)

    def answer(self, name: str, pending: str = "") -> None:
        """Let the node allocate the spec that it has read, or leave it pending. An infeasible resize is not retried."""
        pod = self.on_node[name]
        if pod.spec == pod.status.allocated or pod.status.pending == "Infeasible":
            return
        if pending:
            status = replace(pod.status, pending=pending, about=pod.generation)
        else:
            status = replace(pod.status, allocated=pod.spec, pending="", about=0)
        self.on_node[name] = replace(pod, status=status)

    def actuate(self, name: str) -> None:
        pod = self.on_node[name]
        self.on_node[name] = replace(pod, status=replace(pod.status, actual=pod.status.allocated))

    def publish(self, name: str) -> None:
        self.put(replace(self.pods[name], status=self.on_node[name].status))

    def sync(self, name: str, pending: str = "") -> None:
        """Let the node answer the pod's latest spec at once, without changing the containers."""
        self.read_spec(name)
        self.answer(name, pending)
        self.publish(name)
        self.watch()

    def find_reach(self, name: str, spec: Sizes | None = None) -> Size:
        """Return the largest size that the node has given the pod, or could give it without a further review.

        spec: a new spec for the pod.
        """
        known, stored = self.on_node[name], self.pods[name]
        sizes = [known.status.allocated, known.status.actual]
        is_infeasible = known.status.pending == "Infeasible"
        if not is_infeasible:
            sizes.append(known.spec)
        if spec is not None or not is_infeasible or known.generation != stored.generation:
            sizes.append(spec or stored.spec)
        return largest(*map(total, sizes))

    def find_exceeded(self, specs: Mapping[str, Sizes] | None = None) -> list[str]:
        """Return the bounds that the node could exceed, optionally with some new specs."""
        reach = {name: self.find_reach(name, (specs or {}).get(name)) for name in self.pods}
        return [
            label
            for label, (names, bound) in BOUNDS.items()
            if not is_within(add(reach[name] for name in names), (bound, bound))
        ]


def propose(random: Random, pod: StoredPod) -> Sizes:
    """Return a spec with a move between containers, a return to the allocated size, a decrease, or any new size."""
    spec = dict(pod.spec)
    names = list(spec)
    containers = [name for name in names if name != POD]
    name, chance = random.choice(names), random.random()
    if chance < 0.2 and len(containers) > 1:
        first, second = random.sample(containers, 2)
        spec[first], spec[second] = spec[second], spec[first]
    elif chance < 0.3:
        spec = dict(pod.status.allocated)
    elif chance < 0.55:
        spec[name] = random.randint(1, spec[name][0]), random.randint(1, spec[name][1])
    else:
        cpus, memory = (random.choice((amount, random.randint(1, 7))) for amount in spec[name])
        spec[name] = cpus, memory
    if POD in spec:
        spec[POD] = largest(spec[POD], container_total(spec))
    return spec


def run_history(cluster: ResizedCluster, seed: int, steps: int) -> Counter[str]:
    """Run random resizes, and count the verdicts. The history ends when a bound is exceeded.

    A rejection is needless if the node could not have exceeded a bound with that resize.
    """
    random, counts = Random(seed), Counter[str]()
    for _ in range(steps):
        cluster.now += 0.1
        name, chance = random.choice(tuple(START)), random.random()
        pod = cluster.pods[name]
        if chance < 0.45 and (spec := propose(random, pod)) != pod.spec:
            is_decrease = pod.status.pending != "Infeasible" and is_within(total(spec), total(pod.spec))
            is_needless = not cluster.find_exceeded({name: spec})
            if cluster.resize(name, **spec).allowed:
                counts["admitted"] += 1
            else:
                counts["needless" if is_needless else "rejected"] += 1
                counts["rejected decreases"] += is_decrease or spec == pod.status.allocated
        elif chance < 0.8:
            pending = random.choice(("", "", "Deferred", "Infeasible"))
            if random.random() < 0.8:
                cluster.read_spec(name)
            cluster.answer(name, pending)
            if random.random() < 0.5:
                cluster.actuate(name)
            if random.random() < 0.8:
                cluster.publish(name)
        else:
            cluster.watch(random.choice((None, random.randint(0, len(cluster.events)))))
        if cluster.find_exceeded():
            counts["exceeded"] += 1
            break
    return counts
