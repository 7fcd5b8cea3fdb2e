"""The choice of victims on a host, compared with a brute-force search under a second implementation of the reclaim rules.

The oracle takes only the fair shares and the node's admission from the agent.
"""

import random
from dataclasses import replace
from functools import cache
from itertools import combinations

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.quantity import Quantity
from pinfold.model.state import EMPTY_STATE, PodRecord
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.accounting.accountant import Accountant, AccountantOptions
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.host.gate import HostQueues
from pinfold.parts.queues.rules.fair_share import with_fair_shares
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.values import QueueShare, ResourceQuantities
from pinfold.parts.teams.rules.reclaim import decide_evictions
from pinfold.parts.teams.rules.trial import QueueInputs, Trial
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.grants import fresh, remove
from pinfold.policies.managers import ManagerConfig, start
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.observation import Observation
from pinfold.topology.machine import RawCPU, discover
from tests.harness.nodes import GIB, machine, named
from tests.harness.pods import guaranteed
from tests.harness.snapshots import snapshot_of
from tests.parts.teams.queued_host import LABEL, PREEMPTIBILITY, queue

INF = float("inf")
PRIORITY = "InQuotaQueuePriority"
# the threads, L3 cache and NUMA node of each core; cores with one thread beside others are efficiency cores
MACHINES = {
    "hybrid": [(2, 0, 0)] * 5 + [(1, 0, 0)] * 6,
    "caches": [(2, cache, 0) for cache in range(3) for _ in range(3)],
    "numa": [(2, node, node) for node in range(2) for _ in range(4)],
    "four-nodes": [(1, node, node) for node in range(4) for _ in range(4)],
}
PREFERENCES = {
    "hybrid": ["performance-cores", "efficiency-cores", "whole-cores", "performance-cores,whole-cores"],
    "caches": ["one-l3-cache", "one-l3-cache,whole-cores", "one-thread-per-core"],
    "numa": ["numa-node=1", "whole-cores", "one-l3-cache", "numa-node=0,whole-cores"],
    "four-nodes": ["numa-node=2", "one-l3-cache", "one-numa-node"],
}


@cache
def start_node(name: str, policy: str, memory_policy: str, isolated: str):
    cpus = []
    for threads, l3, node in MACHINES[name]:
        core = len(cpus)
        cpus += [RawCPU(core + thread, core, node, node, l3) for thread in range(threads)]
    built = machine(discover(cpus), memory_gib=len(cpus) // (cpus[-1].numa + 1) + 2)
    if name == "hybrid":
        built = replace(built, core_types={"performance": CPUSet.parse("0-9"), "efficiency": CPUSet.parse("10-15")})
    config = ManagerConfig(
        cpu_policy="static",
        reserved_cpus=CPUSet.parse("0"),
        topology_policy=policy,
        memory_policy=memory_policy,
        reserved_memory={0: {"memory": GIB}} if memory_policy == "Static" else {},
        isolated_cpus=CPUSet.parse(isolated),
    )
    memory = sum(sizes["memory"] for sizes in built.numa_memory.values()) - GIB
    amounts = {"cpu": Quantity.of(len(cpus) - 1), "memory": Quantity.of(memory), "pods": Quantity.of(110)}
    return start(built, config), NodeCapacity(amounts, amounts)


class Case:
    """A fragmented, full node with random queues, and one waiting pod."""

    def __init__(self, seed: int, *, is_crowded: bool = False) -> None:
        self.rng = rng = random.Random(seed)
        self.machine = name = rng.choice(list(MACHINES))
        policy = rng.choice(["none", "none", "single-numa-node", "restricted", "best-effort"])
        isolated = rng.choice([""] * 7 + ["12-15"])
        self.managers, self.node = start_node(name, policy, rng.choice(["None", "Static"]), isolated)
        self.by_priority = rng.random() < 0.7
        is_flat = rng.random() < 0.4
        self.parents = {leaf: "" if is_flat else rng.choice(["", "x", "x", "y"]) for leaf in "abcd"} | {
            "x": "",
            "y": "",
        }
        self.queues = {name: self.draw_queue(name) for name in self.parents}
        self.sizes = {}  # by UID: the queue, millicores and bytes, and whether it is preemptible
        self.state = replace(EMPTY_STATE, grants=fresh(self.managers))
        most_pods, cpu_counts = (14, [1, 1, 1, 1, 1, 2, 2]) if is_crowded else (10, [1, 1, 2, 2, 2, 3, 4])
        for number in range(22):
            if number in (9, 12, 15) and self.state.pods:
                self.state = self.without(self.state, [rng.choice(list(self.state.pods))])
            pod = self.draw_pod(f"p{number}", rng.choice("abbbcccdd"), rng.choice(cpu_counts), rng.random() < 0.9)
            if len(self.state.pods) < most_pods:
                self.state = self.admit(self.state, pod, number) or self.state
        self.pod = self.draw_pod(
            "new", "a", rng.choice([2, 2, 3, 4, 4, 6]), rng.random() < 0.5, is_split=rng.random() < 0.15
        )
        if rng.random() < 0.6:
            self.pod = replace(self.pod, annotations={CPU_PREFERENCES: rng.choice(PREFERENCES[name])})
        options = AccountantOptions(QueueOptions(queue_priority_in_quota_reclaim=self.by_priority), reclaim=True)
        accountant = Accountant(options, started=0)
        accountant.local_node = "node"
        accountant.take_objects(QueueObjects(queues=tuple(self.queues.values())), now=0)
        self.gate = HostQueues.of(accountant, LABEL, None, 100.0, ResizeRule.PER_CONTAINER)
        self.shares = self.divide(accountant, options.queues)

    def draw_queue(self, name: str):
        rng = self.rng
        quota = rng.choice({"a": [4, 6, 8, 8], "x": [4, 8, 12, 16], "y": [2, 6, 10]}.get(name, [0, 2, 4, 6, 8]))
        limit = rng.choice([-1, -1, 12]) if name == "x" else -1
        found = queue(name, quota, limit, parent=self.parents[name], priority=rng.choice([1, 2, 3]) + (name in "ax"))
        if name in "bc" and rng.random() < 0.2:
            found = replace(found, deserved=found.deserved._replace(memory=rng.choice([2, 5]) * GIB))
        return found

    def draw_pod(self, name: str, in_queue: str, cpus: int, is_preemptible: bool, *, is_split: bool = False):
        gib = self.rng.choice([1, 1, 2, 3]) + is_split
        self.sizes[name] = in_queue, (cpus * 1000, gib * GIB), is_preemptible
        containers = [guaranteed(str(cpus), f"{gib}Gi")]
        if is_split:
            containers = [
                guaranteed(str(cpus // 2), "1Gi"),
                guaranteed(str(cpus - cpus // 2), f"{gib - 1}Gi", "second"),
            ]
        labels = {LABEL: in_queue} | ({PREEMPTIBILITY: "preemptible"} if is_preemptible else {})
        return replace(named(name, *containers), labels=labels)

    def admit(self, state, pod, now: float = 50.0):
        verdict = admit_pod(snapshot_of(self.managers, self.node, state), pod)
        record = PodRecord(pod, admitted_seconds=now, source="manifests")
        return replace(state, grants=verdict.grants, pods={**state.pods, pod.uid: record}) if verdict.admitted else None

    def without(self, state, uids):
        for uid in uids:
            pods = {other: record for other, record in state.pods.items() if other != uid}
            state = replace(state, pods=pods, grants=remove(self.managers, state.grants, uid))
        return state

    # --- the second implementation ---

    def path(self, name: str) -> list[str]:
        return [*self.path(self.parents[name]), name] if name else []

    def held(self, name: str, uids) -> list[float]:
        own = [self.sizes[uid][1] for uid in uids if name in self.path(self.sizes[uid][0])]
        return [sum(size[index] for size in own) for index in (0, 1)]

    def divide(self, accountant, options):
        def amounts(name, uids):
            return ResourceQuantities(*map(float, self.held(name, uids)))

        shares = {
            name: QueueShare(own, amounts(name, self.state.pods), request=amounts(name, [*self.state.pods, "new"]))
            for name, own in self.queues.items()
        }
        total = ResourceQuantities(*(float(self.node.allocatable[name].number) for name in ("cpu", "memory")))
        return with_fair_shares(accountant.known.tree, shares, total._replace(cpu=total.cpu * 1000), options)

    def bound(self, name: str, kind: str) -> list[float]:
        own = self.queues[name]
        given = (own.deserved, own.limit, self.shares[name].fair_share)
        quota, limit, fair = ([INF if amount == -1 else amount for amount in amounts[:2]] for amounts in given)
        share = [min(max(quota[index], fair[index]), limit[index]) for index in (0, 1)]
        return {"quota": quota, "limit": limit, "fair": fair, "share": share}[kind]

    def exceeds(self, name: str, uids, kind: str) -> bool:
        return any(held > bound for held, bound in zip(self.held(name, uids), self.bound(name, kind), strict=True))

    def sides(self, one: str, other: str) -> tuple[str, str]:
        pairs = zip(self.path(self.sizes[one][0]), self.path(self.sizes[other][0]), strict=False)
        return next((ours, theirs) for ours, theirs in pairs if ours != theirs)

    def find_rule(self, reclaimer: str, victim: str, running, gone) -> str:
        ours, theirs = self.sides(reclaimer, victim)
        is_under_quota = not self.exceeds(ours, [*running, reclaimer], "quota")
        outranks = self.by_priority and is_under_quota and self.queues[ours].priority > self.queues[theirs].priority
        if is_under_quota and not outranks:
            pairs = zip(self.held(theirs, running), self.bound(theirs, "quota"), strict=True)
            differences = [held - quota for held, quota in pairs if quota != INF]
            if max(differences) <= 0 and min(differences) < 0:
                return ""
        left = [uid for uid in running if uid not in gone]
        if self.exceeds(theirs, left, "share"):
            return "MaintainFairShare"
        if is_under_quota and self.exceeds(theirs, left, "quota"):
            return "GuaranteeDeservedQuota"
        return PRIORITY if outranks else ""

    def is_fair(self, reclaimer: str, running, victims) -> bool:
        after = [*(uid for uid in running if uid not in victims), reclaimer]
        if any(self.exceeds(name, after, "limit") for name in self.path(self.sizes[reclaimer][0])):
            return False
        for ours, theirs in {self.sides(reclaimer, victim) for victim in victims}:
            for index in (0, 1):
                our_share, their_share = (self.shares[name].fair_share[index] for name in (ours, theirs))
                saturation = self.held(ours, after)[index] / our_share if our_share else INF
                if their_share > 0 and saturation > 1 and saturation >= self.held(theirs, after)[index] / their_share:
                    return False
        return True

    def list_reclaims(self, state, pod, spared=()) -> dict[frozenset[str], int]:
        """Return each allowed set that makes room and has no needless victim, with its fewest victims by priority."""
        uid, running = pod.uid, list(state.pods)
        own, _, is_preemptible = self.sizes[uid]
        fixed = [other for other in (*running, uid) if not self.sizes[other][2]]
        if self.exceeds(own, [*running, uid], "fair"):
            return {}
        if not is_preemptible and any(self.exceeds(name, fixed, "quota") for name in self.path(own)):
            return {}
        candidates = [other for other in running if self.sizes[other][2] and self.sizes[other][0] != own]
        candidates = [other for other in candidates if other not in spared]

        @cache
        def fits(victims: frozenset[str]) -> bool:
            after = [*(other for other in running if other not in victims), uid]
            is_within_limits = not any(self.exceeds(name, after, "limit") for name in self.path(own))
            return is_within_limits and self.admit(self.without(state, victims), pod) is not None

        if fits(frozenset()):
            return {}
        costs, found = {frozenset(): 0}, {}  # the cheapest order of a set ends with one of its members
        for size in range(1, len(candidates) + 1):
            for victims in map(frozenset, combinations(candidates, size)):
                before = [(victims - {last}, last) for last in victims if victims - {last} in costs]
                if not before or any(smaller < victims for smaller in found):
                    continue
                rules = [(costs[rest], self.find_rule(uid, last, running, rest)) for rest, last in before]
                if options := [cost + (rule == PRIORITY) for cost, rule in rules if rule]:
                    costs[victims] = min(options)
                    is_minimal = fits(victims) and not any(fits(victims - {one}) for one in victims)
                    if is_minimal and self.is_fair(uid, running, victims):
                        found[victims] = costs[victims]
        return found

    def has_cascade(self, victims) -> bool:
        """Return whether one of the victims would evict another pod in turn."""
        after = self.admit(self.without(self.state, victims), self.pod)
        return any(self.list_reclaims(after, self.state.pods[uid].pod, spared=["new"]) for uid in victims)

    def compare(self) -> str:
        """Check the agent's choice, and return its kind. A choice that is allowed but not the best is no error here."""
        allowed = self.list_reclaims(self.state, self.pod)
        trial = Trial(self.managers, self.node, Observation(), QueueInputs(reclaim=self.gate))
        evictions = decide_evictions(trial, self.state, [self.pod])
        order = [eviction.uid for eviction in evictions]
        if not order:
            return "missed" if allowed else "none"
        assert frozenset(order) in allowed
        rules = [self.find_rule("new", uid, self.state.pods, order[:position]) for position, uid in enumerate(order)]
        assert rules == [eviction.rule for eviction in evictions]
        fewest = min(allowed.values())
        if rules.count(PRIORITY) > fewest:
            return "needless priority"
        if not self.has_cascade(order):
            return "best"
        is_avoidable = any(cost == fewest and not self.has_cascade(victims) for victims, cost in allowed.items())
        return "needless cascade" if is_avoidable else "unavoidable cascade"


def compare(seeds: range, *, is_crowded: bool = False) -> dict[str, list[int]]:
    """Return the seeds by the kind of their result."""
    results = {}
    for seed in seeds:
        try:
            results.setdefault(Case(seed, is_crowded=is_crowded).compare(), []).append(seed)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
    return results


@pytest.mark.parametrize(
    "seeds",
    [
        range(6),
        pytest.param(range(6, 150), marks=pytest.mark.long),
        pytest.param(range(150, 1000), marks=pytest.mark.exhaustive),
    ],
    ids=str,
)
def test_the_best_allowed_victims_are_found_whenever_there_are_any(seeds):
    results = compare(seeds)
    assert results.keys() <= {"best", "none", "unavoidable cascade"}, results
    assert len(results["best"]) > len(seeds) // 5


@pytest.mark.parametrize(
    "seeds",
    [pytest.param(range(25), marks=pytest.mark.long), pytest.param(range(25, 200), marks=pytest.mark.exhaustive)],
    ids=str,
)
def test_the_same_holds_among_many_small_pods(seeds):
    results = compare(seeds, is_crowded=True)
    assert results.keys() <= {"best", "none", "unavoidable cascade"}, results
    assert results["best"]
