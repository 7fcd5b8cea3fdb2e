"""Tests that concurrent resizes never exceed the limit and leave no reservations, in a model of kube-apiserver.

The API server reviews a change, stores it if the pod is unchanged since the review, and otherwise reviews it again
with the current pod. A ResourceQuota or another webhook may reject an admitted resize. Watch events and node reports
are delayed.
"""

from collections import deque
from dataclasses import dataclass, replace
from random import Random

import pytest

from pinfold.model.pod import Pod
from pinfold.parts.queues.accounting.accountant import Accountant
from pinfold.parts.queues.accounting.ledger import REPORT_SECONDS
from pinfold.parts.queues.accounting.resize_check import decide
from tests.parts.queues.accounting.accountants import accountant, full, objects, reported
from tests.parts.queues.accounting.resizes import ROOM, stored

NAMES = ("x", "y", "z")


@dataclass(frozen=True)
class Size:
    """A pod as the API server stores it.

    word: the reason of the node's pending resize condition for generation `about`.
    """

    spec: int
    actual: int
    generation: int = 1
    word: str = ""
    about: int = 0

    @property
    def occupied(self) -> int:
        """The largest size that the pod has or may reach."""
        never = self.word == "Infeasible" and self.about == self.generation
        return self.actual if never else max(self.spec, self.actual)

    def pod(self, name: str) -> Pod:
        return stored(name, self.spec, self.generation, actual=self.actual, reason=self.word, about=self.about)


class Cluster:
    """A simulated API server with its clients, a node, and an accountant that receives their updates late."""

    def __init__(self, seed: int, *, reports: bool) -> None:
        self.random, self.now, self.reports = Random(seed), 0.0, reports
        self.pods = {name: Size(2, 2) for name in NAMES}
        # admitted but not yet stored: the pod as reviewed, and the new size
        self.requests: list[tuple[str, Size, int]] = []
        self.events: deque[tuple[str, Size]] = deque()
        self.sent: deque[dict[str, int]] = deque()  # reports in transit
        self.stamp = 0
        self.accountant: Accountant = accountant(ledger=True)
        self.accountant.take_objects(objects(), 0, {name: size.pod(name) for name, size in self.pods.items()})
        self.accountant.objects_seen = 0
        if reports:
            self.report()
            self.deliver_report()

    def put(self, name: str, size: Size) -> None:
        self.pods[name] = size
        self.events.append((name, size))

    def review(self, name: str, size: int) -> None:
        old = self.pods[name]
        if old.spec == size:
            return
        new = replace(old, spec=size, generation=old.generation + 1)
        answer, unready, self.accountant.ledger = decide(self.accountant, old.pod(name), new.pod(name), self.now)
        assert unready is None
        if answer.allowed:
            self.requests.append((name, old, size))

    def store(self) -> None:
        """Try to store one of the admitted requests."""
        if self.requests:
            name, old, size = self.requests.pop(self.random.randrange(len(self.requests)))
            if self.pods[name] is not old:
                self.review(name, size)
            elif self.random.random() < 0.8:  # otherwise a later admission step rejects it
                self.put(name, replace(old, spec=size, generation=old.generation + 1))

    def sync_node(self) -> None:
        """Simulate the kubelet syncing one pod."""
        name = self.random.choice(NAMES)
        size = self.pods[name]
        said = size.word and size.about == size.generation
        if size.spec == size.actual or (said and size.word == "Infeasible"):
            return
        word = self.random.choice(("", "", "Deferred", "Infeasible")) if size.spec > size.actual else ""
        done = size.actual if word else size.spec
        self.put(name, replace(size, actual=done, word=word, about=size.generation if word else 0))

    def report(self) -> None:
        self.sent.append({name: size.occupied for name, size in self.pods.items()})

    def deliver_report(self) -> None:
        if self.sent:
            self.stamp += 1
            pods = {name: reported(cores, name) for name, cores in self.sent.popleft().items()}
            self.accountant.take_report(full("n0", self.stamp, **pods), self.now)

    def watch(self) -> None:
        """Deliver some of the watch events, with only the latest state of each pod."""
        count = self.random.randint(0, len(self.events))
        news = dict(self.events.popleft() for _ in range(count))
        self.accountant.take_objects(objects(), self.now, {name: size.pod(name) for name, size in news.items()})
        if not self.events:
            self.accountant.objects_seen = self.now

    def step(self) -> None:
        self.now += 0.1
        if (chance := self.random.random()) < 0.4:
            self.review(self.random.choice(NAMES), self.random.randint(1, 8))
        elif chance < 0.7:
            self.store()
        elif chance < 0.8:
            self.sync_node()
        elif chance < 0.9:
            self.watch()
        elif self.reports:
            self.random.choice((self.report, self.deliver_report))()

    def settle(self) -> None:
        """Deliver all pending events and reports without starting new resizes."""
        self.requests.clear()
        self.now += REPORT_SECONDS
        while self.events:
            self.watch()
        if self.reports:
            self.report()
            while self.sent:
                self.deliver_report()
        self.accountant.objects_seen = self.now
        self.accountant.tick(self.now)


@pytest.mark.sampled(every=7)
@pytest.mark.parametrize("reports", [False, True], ids=["API server alone", "with node reports"])
@pytest.mark.parametrize("seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(5, 12))])
def test_concurrent_resizes_never_exceed_limit_and_leave_no_reservations(seed: int, reports: bool) -> None:
    cluster = Cluster(seed, reports=reports)
    most = 0
    for _ in range(300):
        cluster.step()
        held = sum(size.occupied for size in cluster.pods.values())
        assert held <= ROOM, cluster.pods
        most = max(most, held)
    assert most > ROOM - 2  # the test came close enough to the limit to exercise it
    cluster.settle()
    waiting = {name for name, size in cluster.pods.items() if size.word and size.about < size.generation}
    assert cluster.accountant.ledger.reservations.keys() <= waiting
