"""Eviction turns, in a simulated workload whose replicas are replaced at random."""

from datetime import UTC, datetime
from math import inf
from random import Random

import pytest

from pinfold.pods.formats.workloads.replicas import decode_replicas
from pinfold.policies.pods.replicas import ReplicaListing, Workload, find_turn

TURN_SECONDS = 20.0


class ChangingWorkload:
    """A ReplicaSet whose first replicas were created within one second. Only the first one is never replaced."""

    def __init__(self, chance: Random, count: int, replacement_seconds: float) -> None:
        self._chance, self._replacement_seconds = chance, replacement_seconds
        self.now = chance.uniform(1.7e9, 1.8e9)
        self.replicas = [self._create(self.now - 86400) for _ in range(count)]
        self.replaced = 0
        self._replace_at = self.now + chance.uniform(0, replacement_seconds)

    def _create(self, seconds):
        uid, created = f"{self._chance.getrandbits(64):016x}", datetime.fromtimestamp(seconds, UTC)
        owners = [{"kind": "ReplicaSet", "name": "web", "controller": True}]
        metadata = {"uid": uid, "name": uid, "ownerReferences": owners, "creationTimestamp": f"{created:%FT%TZ}"}
        return decode_replicas([{"metadata": metadata}], Workload("ReplicaSet", "web"))[0]

    def advance_to(self, seconds):
        self.now = seconds
        while self._replace_at <= seconds:
            self.replicas[self._chance.randrange(1, len(self.replicas))] = self._create(self._replace_at)
            self._replace_at += self._replacement_seconds
            self.replaced += 1

    def find_turn(self, replica):
        """Each agent gets the replicas in another order."""
        replicas = tuple(self._chance.sample(self.replicas, len(self.replicas)))
        return find_turn(ReplicaListing(replica.uid, self.now, replicas), TURN_SECONDS, self.now)


@pytest.mark.parametrize(("count", "replacement_seconds"), [(300, 600), (30, 600), (30, 30), (3, 25), (300, inf)])
def test_each_replica_and_each_replacement_adds_at_most_one_turn_to_the_wait(count, replacement_seconds):
    for seed in range(100):
        workload = ChangingWorkload(Random(seed), count, replacement_seconds)
        began = workload.now
        while (start := workload.find_turn(workload.replicas[0])) > workload.now:
            workload.advance_to(start + 0.1)  # the agent lists the replicas again when its turn is due
        turns = (workload.now - began) / TURN_SECONDS
        assert turns <= count + min(workload.replaced, count), seed


@pytest.mark.parametrize("count", [2, 3, 12])
def test_only_one_replica_has_its_turn_at_any_time(count):
    workload, owners = ChangingWorkload(Random(count), count, 70), set()
    for _ in range(300):
        workload.advance_to(workload.now + 7)
        current = [each for each in workload.replicas if workload.find_turn(each) <= workload.now]
        assert len(current) == (workload.now % TURN_SECONDS < TURN_SECONDS / 2)
        owners.update(current)
    assert len(owners) > count
