"""The choice of victims among 30 to 60 pods in deep trees, with CPUs, memory or GPUs as the scarce resource.

No brute-force search is possible at this size. A second implementation of the rules checks the agent's choice, and makes random
attempts of its own to find a reclaim that the agent has missed. It takes the fair shares and the node's admission from the agent.
"""

import random
from dataclasses import replace
from math import inf

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.quantity import Quantity
from pinfold.model.queue import POD_GROUP_ANNOTATION, Preemptibility
from pinfold.model.state import EMPTY_STATE, PodRecord
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.accounting.accountant import Accountant, AccountantOptions
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.host.gate import HostQueues
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.values import PodGroup, Queue, ResourceQuantities
from pinfold.parts.teams.rules.reclaim import decide_evictions
from pinfold.parts.teams.rules.trial import QueueInputs, Trial
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.grants import fresh, remove_all
from pinfold.policies.managers import ManagerConfig, start
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.observation import Observation
from pinfold.topology.machine import RawCPU, discover
from tests.harness.nodes import GIB, machine, named
from tests.harness.pods import guaranteed
from tests.harness.snapshots import snapshot_of
from tests.parts.teams.queued_host import LABEL, PREEMPTIBILITY

GPU, PRIORITY = "nvidia.com/gpu", "InQuotaQueuePriority"
UNITS = (1000, GIB, 1)
ATTEMPTS = 12
TOPOLOGY = discover(RawCPU(cpu, cpu // 2 * 2, cpu // 48, cpu // 48, cpu // 16) for cpu in range(96))


class Case:
    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        policy = rng.choice(["none", "none", "single-numa-node"])
        config = ManagerConfig(cpu_policy="static", reserved_cpus=CPUSet.parse("0"), topology_policy=policy)
        self.managers = start(machine(TOPOLOGY, memory_gib=200), config)
        self.scarce = rng.choice([0, 0, 1, 2])
        self.capacity = [[95, 300, 90], [95, 80, 90], [95, 300, 30]][self.scarce]
        sizes = {"cpu": self.capacity[0], "memory": self.capacity[1] * GIB, GPU: self.capacity[2], "pods": 110}
        amounts = {name: Quantity.of(size) for name, size in sizes.items()}
        self.node = NodeCapacity(amounts, amounts)
        self.queues, self.leaves, self.groups, self.sizes = {}, [], [], {}
        for name in "abc"[: rng.choice([2, 3])]:
            self.draw_queue(name, "", rng.choice([0.2, 0.4, 0.6]))
        self.state = replace(EMPTY_STATE, grants=fresh(self.managers))
        own = rng.choice(self.leaves)
        others = [leaf for leaf in self.leaves if leaf != own] * 6 + [own]
        for number in range(70):
            size = [rng.choice([1, 2, 4] if index == self.scarce else [1]) for index in range(3)]
            size[2] = size[2] // 2 if self.scarce == 2 else rng.choice([0, 1])
            pod = self.draw_pod(f"p{number}", rng.choice(others), size, rng.random() < 0.9)
            if len(self.state.pods) < 60:
                self.state = self.admit(self.state, pod, number) or self.state
        size = [rng.choice([2, 4]), 2, 0]
        size[self.scarce] = rng.choice([4, 6, 8, 12])
        self.pod = self.draw_pod("new", own, size, rng.random() < 0.6)
        if preferences := rng.choice(["", "", "", "whole-cores", "one-l3-cache", "numa-node=1"]):
            self.pod = replace(self.pod, annotations={**self.pod.annotations, CPU_PREFERENCES: preferences})
        self.by_priority = rng.random() < 0.7
        options = AccountantOptions(QueueOptions(queue_priority_in_quota_reclaim=self.by_priority), reclaim=True)
        accountant = Accountant(options, started=0)
        accountant.local_node = "node"
        accountant.take_objects(QueueObjects(queues=tuple(self.queues.values()), pod_groups=tuple(self.groups)), now=0)
        self.gate = HostQueues.of(accountant, LABEL, None, 100.0, ResizeRule.PER_CONTAINER)
        self.shares = self.gate._divide(self.node, self.state, [self.pod])[0]

    def draw_queue(self, name: str, parent: str, part: float) -> None:
        rng, quota, limit = self.rng, [], []
        for index, (whole, unit) in enumerate(zip(self.capacity, UNITS, strict=True)):
            fair = round(whole * part) * unit
            quota.append(rng.choice([fair] * 6 + [0, -1] if index == self.scarce else [-1, -1, -1, fair]))
            limit.append(rng.choice([-1] * 9 + [2 * fair]))
        weights = ResourceQuantities(*(rng.choice([0, 1, 1, 3]) for _ in UNITS))
        self.queues[name] = Queue(
            name,
            parent=parent,
            priority=rng.choice([1, 2, 3]),
            deserved=ResourceQuantities(*quota),
            limit=ResourceQuantities(*limit),
            over_quota_weight=weights,
        )
        if len(name) == 4 or rng.random() < 0.45:
            self.leaves.append(name)
            return
        for child in "xy"[: rng.choice([1, 2, 2])]:
            self.draw_queue(name + child, name, part * rng.choice([0.4, 0.6, 1]))

    def draw_pod(self, name: str, in_queue: str, size: list[int], is_preemptible: bool):
        self.sizes[name] = in_queue, [count * unit for count, unit in zip(size, UNITS, strict=True)], is_preemptible
        container = guaranteed(str(size[0]), f"{size[1]}Gi")
        amounts = {**container.resources.requests, **({GPU: Quantity.of(size[2])} if size[2] else {})}
        pod = named(name, replace(container, resources=replace(container.resources, requests=amounts, limits=amounts)))
        if self.rng.random() < 0.2:
            kind = Preemptibility.PREEMPTIBLE if is_preemptible else Preemptibility.NON_PREEMPTIBLE
            self.groups.append(PodGroup(pod.namespace, name, in_queue, preemptibility=kind))
            return replace(pod, annotations={POD_GROUP_ANNOTATION: name})
        return replace(pod, labels={LABEL: in_queue} | ({PREEMPTIBILITY: "preemptible"} if is_preemptible else {}))

    def admit(self, state, pod, now: float = 99.0):
        verdict = admit_pod(snapshot_of(self.managers, self.node, state), pod)
        record = PodRecord(pod, admitted_seconds=now, source="manifests")
        return replace(state, grants=verdict.grants, pods={**state.pods, pod.uid: record}) if verdict.admitted else None

    # --- the second implementation; the name of a queue starts with those of its ancestors ---

    def held(self, name: str, uids) -> list[float]:
        own = [self.sizes[uid][1] for uid in uids if self.sizes[uid][0].startswith(name)]
        return [sum(size[index] for size in own) for index in range(3)]

    def bound(self, name: str, kind: str) -> list[float]:
        given = (self.queues[name].deserved, self.queues[name].limit, self.shares[name].fair_share)
        quota, limit, fair = ([inf if amount == -1 else amount for amount in amounts] for amounts in given)
        share = [inf if quota[i] == inf == limit[i] else min(max(quota[i], fair[i]), limit[i]) for i in range(3)]
        return {"quota": quota, "limit": limit, "fair": fair, "share": share}[kind]

    def exceeds(self, name: str, uids, kind: str, *, only_requested: bool = False) -> bool:
        triples = zip(self.held(name, uids), self.bound(name, kind), self.sizes["new"][1], strict=True)
        return any(held > bound for held, bound, asked in triples if asked or not only_requested)

    def path(self) -> list[str]:
        own = self.sizes["new"][0]
        return [own[: length + 1] for length in range(len(own))]

    def sides(self, victim: str) -> tuple[str, str]:
        theirs = self.sizes[victim][0]
        return next((ours, theirs[: len(ours)]) for ours in self.path() if not theirs.startswith(ours))

    def find_rule(self, victim: str, gone) -> str:
        (ours, theirs), running = self.sides(victim), list(self.state.pods)
        is_under_quota = not self.exceeds(ours, [*running, "new"], "quota")
        outranks = self.by_priority and is_under_quota and self.queues[ours].priority > self.queues[theirs].priority
        if is_under_quota and not outranks:
            triples = zip(self.held(theirs, running), self.bound(theirs, "quota"), self.sizes["new"][1], strict=True)
            differences = [held - quota for held, quota, asked in triples if asked and quota != inf] or [0]
            if max(differences) <= 0 and min(differences) < 0:
                return ""
        left = [uid for uid in running if uid not in gone]
        if self.exceeds(theirs, left, "share"):
            return "MaintainFairShare"
        if is_under_quota and self.exceeds(theirs, left, "quota"):
            return "GuaranteeDeservedQuota"
        return PRIORITY if outranks else ""

    def may_reclaim(self) -> bool:
        after = [*self.state.pods, "new"]
        fixed = [uid for uid in after if not self.sizes[uid][2]]
        is_over_quota = "new" in fixed and any(self.exceeds(name, fixed, "quota") for name in self.path())
        return not is_over_quota and not self.exceeds(self.path()[-1], after, "fair")

    def is_fair(self, victims) -> bool:
        after = [*(uid for uid in self.state.pods if uid not in victims), "new"]
        for ours, theirs in set(map(self.sides, victims)):
            involved = self.held(theirs, victims)
            for index in range(3):
                our_share, their_share = (self.shares[name].fair_share[index] for name in (ours, theirs))
                held = self.held(ours, after)[index]
                if their_share <= 0 or not held or not (involved[index] or self.sizes["new"][1][index]):
                    continue
                saturation = held / our_share if our_share else inf
                if saturation > 1 and saturation >= self.held(theirs, after)[index] / their_share:
                    return False
        return True

    def fits(self, victims) -> bool:
        pods = {uid: record for uid, record in self.state.pods.items() if uid not in victims}
        if any(self.exceeds(name, [*pods, "new"], "limit", only_requested=True) for name in self.path()):
            return False
        state = replace(self.state, pods=pods, grants=remove_all(self.managers, self.state.grants, list(victims)))
        return self.admit(state, self.pod) is not None

    def list_rules(self, order) -> list[str]:
        return [self.find_rule(uid, order[:position]) for position, uid in enumerate(order)]

    def attempt(self) -> float:
        """Return the victims by priority of one random reclaim; infinity if it fails."""
        own, rng = self.path()[-1], self.rng
        pool = [uid for uid in self.state.pods if self.sizes[uid][2] and self.sizes[uid][0] != own]
        center = rng.choice([8, 24, 40, 56, 72, 88, None])
        rng.shuffle(pool)
        if center is not None:
            pool.sort(key=lambda uid: min(abs(cpu - center) for cpu in self.state.grants.cpu.held_by(uid)))
        order = []
        for forbidden in (("", PRIORITY), ("",)):
            for uid in pool:
                if uid not in order and self.find_rule(uid, order) not in forbidden:
                    order.append(uid)
            if self.fits(order):
                break
        else:
            return inf
        for uid in order[::-1]:
            rest = [other for other in order if other != uid]
            order = rest if self.fits(rest) else order
        rules = self.list_rules(order)
        return rules.count(PRIORITY) if all(rules) and self.is_fair(order) else inf

    def compare(self) -> str:
        if self.fits(()):
            return "none"
        trial = Trial(self.managers, self.node, Observation(), QueueInputs(reclaim=self.gate))
        evictions = decide_evictions(trial, self.state, [self.pod])
        order, rules = [eviction.uid for eviction in evictions], [eviction.rule for eviction in evictions]
        if order:
            assert all(self.sizes[uid][2] for uid in order)
            assert (self.may_reclaim(), self.is_fair(order), self.fits(order)) == (True, True, True)
            assert rules == self.list_rules(order)
            assert not any(self.fits(set(order) - {uid}) for uid in order)
            if PRIORITY not in rules:
                return "best"
        fewest = min(self.attempt() for _ in range(ATTEMPTS)) if self.may_reclaim() else inf
        if not order:
            return "none" if fewest == inf else "missed"
        return "best" if rules.count(PRIORITY) <= fewest else "needless priority"


def compare(seeds: range) -> dict[str, list[int]]:
    results = {}
    for seed in seeds:
        try:
            results.setdefault(Case(seed).compare(), []).append(seed)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
    return results


@pytest.mark.parametrize(
    "seeds",
    [pytest.param(range(40), marks=pytest.mark.long), pytest.param(range(40, 600), marks=pytest.mark.exhaustive)],
    ids=str,
)
def test_victims_are_allowed_and_no_random_attempt_is_better(seeds):
    results = compare(seeds)
    assert results.keys() == {"best", "none"}, results


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("seed", [245, 1109])
def test_near_victims_are_found_if_the_saturation_rule_forbids_the_preferred_ones(seed):
    assert Case(seed).compare() == "best"
