"""Incremental computation gives the same results as full computation, over seeded random histories of a node."""

import json
import random
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import pytest

from pinfold.checkpoints.formats import state as state_format
from pinfold.checkpoints.repair.plan import DEFAULT_TOLERANCE_BYTES
from pinfold.daemon.publish.pod_events import PodEvents
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import add
from pinfold.model.quantity import Quantity
from pinfold.model.state import PodRecord, State
from pinfold.occupancy.formats.node_resource_topology import PodFingerprintCache
from pinfold.occupancy.formats.report import OccupancyEncoder, encode_changes, encode_occupancy
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.podresources.encoding import AnswersEncoder
from pinfold.podresources.values import Passed, PassedDevices
from pinfold.podresources.view import PodResourcesViewBuilder
from pinfold.pods.desired import DesiredPod
from pinfold.pods.sources.listed_pods import PodCache
from pinfold.policies.grants import fresh, refit, remove
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.tables import PodNUMAMemoryCache, pod_splits
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.resize.state import Actuation
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.reconcile.decide import decide, settle
from pinfold.reconcile.decision_log.rounds import DecisionRound
from pinfold.reconcile.observation import Observation, Plan
from pinfold.reconcile.unchanged_pods import UnchangedPodTracker
from pinfold.reconcile.wanted_pods import ending
from tests.harness.states import EPOCH
from tests.policies.nodes import machine, managers, pod
from tests.tools.replay.recordings import differences, to_records

ROOM = NodeCapacity({}, {"cpu": Quantity.of(20), "memory": Quantity.parse("30Gi"), "pods": Quantity.of(20)})
MACHINE = machine({0: "0-3", 1: "4-7", 2: "8-11", 3: "12-15"})
CONFIGURATIONS = [
    managers(MACHINE, memory_policy="Static", topology_policy="best-effort", scope=scope, cpu_policy=policy)
    for scope, policy in (("pod", "static"), ("container", "static"), ("container", "none"))
]
SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 40))]


@dataclass(frozen=True)
class Step:
    """One full reconciliation.

    last: the previous plan.
    """

    managers: Managers
    last: Plan
    seen: Observation
    retry: bool
    plan: Plan


def api_pod(rng: random.Random, number: int) -> dict[str, Any]:
    """Return a pod in a random phase. Its shape depends on its number, and it occasionally reuses another pod's name."""

    def sized(cpu: str, memory: str) -> dict[str, Any]:
        return {"requests": {"cpu": cpu, "memory": memory}, "limits": {"cpu": cpu, "memory": memory}}

    desired, other = (sized(rng.choice(["1", "1", "2", "500m"]), rng.choice(["1Gi", "1G", "5Gi", "9Gi"])) for _ in "ab")
    spec: dict[str, Any] = {"containers": [{"name": "app", "resources": desired}]}
    if number % 4 == 1:
        spec["initContainers"] = [{"name": "init", "resources": sized("3", "1Gi")}]
    if number % 4 == 2:
        spec["resources"] = sized("3", "9Gi")
    container = {
        "name": "app",
        "state": {rng.choice(["running", "running", "waiting"]): {}},
        "containerID": f"containerd://{number:032x}{rng.randrange(2):032x}",
        "allocatedResources": (other if rng.random() < 0.1 else desired)["requests"],
        "resources": other if rng.random() < 0.1 else desired,
    }
    metadata = {
        "uid": str(number),
        "namespace": "test",
        "name": f"pod-{rng.randrange(12) if rng.random() < 0.04 else number}",
        "creationTimestamp": f"2026-01-01T00:00:0{rng.randrange(3)}Z",
        **({"deletionTimestamp": "2026-01-02T00:00:00Z"} if rng.random() < 0.1 else {}),
    }
    status = {"phase": "Succeeded" if rng.random() < 0.1 else "Running", "containerStatuses": [container]}
    return {"metadata": metadata, "spec": spec, "status": status}


def manifest(rng: random.Random, number: int) -> DesiredPod:
    made = pod(str(number), cpu=rng.choice(["1", "2", "6", "300m"]), memory=rng.choice(["1Gi", "2Gi", "9Gi"]))
    uid = str(rng.randrange(12)) if rng.random() < 0.06 else made.uid if number % 2 else ""
    return DesiredPod(replace(made, uid=uid), fingerprint=rng.choice("aaab"))


def steps(rng: random.Random) -> Iterator[Step]:
    rules = rng.choice(CONFIGURATIONS)
    last, listed, files = Plan(State(EPOCH, grants=fresh(rules))), PodCache("apiserver"), dict[int, DesiredPod]()
    for now in range(80):
        for number in rng.sample(range(12), rng.choice([0, 1, 1, 1, 3])):
            if rng.random() < 0.3:
                listed.mark_deleted(str(number))
                files.pop(number, None)
            elif number < 8:
                listed.put(api_pod(rng, number))
            else:
                files[number] = manifest(rng, number)
        if reloaded := rng.random() < 0.05:
            rules = rng.choice(CONFIGURATIONS)
            last = replace(last, state=replace(last.state, grants=refit(rules, last.state.grants)))
        if rng.random() < 0.1:  # a repair changes a grant and leaves the record as it is
            grants = remove(rules, last.state.grants, rng.choice(last.state.grants.holders or [""]))
            last = replace(last, state=replace(last.state, grants=grants))
        if rng.random() < 0.03:  # a restart
            last = Plan(state_format.decode(state_format.encode(last.state)))
        seen = Observation(
            [*listed.build_source_view(0).wanted, *files.values()],
            silent_sources=frozenset(each for each in ("apiserver", "manifests") if rng.random() < 0.05),
            alive=frozenset((uid, "app") for uid in last.state.pods if rng.random() < 0.3),
            fresh_uids=[f"fresh-{now}-{number}" for number in files],
            now_seconds=float(now),
            paused=rng.random() < 0.1,
            cgroups_seen=True,
        )
        plan = decide(rules, ROOM, last.state, seen, last.refused, retry=reloaded)
        yield Step(rules, last, seen, reloaded, plan)
        last = replace(plan, state=settle(plan.state, Actuation()).state) if rng.random() < 0.5 else plan


@pytest.fixture(scope="module", params=SEEDS)
def history(request: pytest.FixtureRequest) -> list[Step]:
    return list(steps(random.Random(request.param)))


@pytest.fixture
def some_steps(history: list[Step]) -> list[Step]:
    """Return the steps as a consumer sees them: some are missed, and a failed write reverts to an earlier state."""
    rng = random.Random(0)
    return [history[index - 2 * (rng.random() < 0.1)] for index in range(2, len(history)) if rng.random() < 0.6]


@pytest.mark.sampled(every=2)
def test_skipping_unchanged_pods_gives_the_same_plan(history: list[Step]) -> None:
    steady, skipped = UnchangedPodTracker(), 0
    for step in history:
        state, seen = step.last.state, step.seen
        scope = steady.select_pods_to_reconcile(step.managers, state, seen.wanted)
        plan = decide(step.managers, ROOM, state, replace(seen, scope=scope), step.last.refused, retry=step.retry)
        assert scope == UnchangedPodTracker().select_pods_to_reconcile(step.managers, state, seen.wanted)
        assert plan == step.plan
        assert list(plan.state.pods) == list(step.plan.state.pods)
        assert ending(state, scope.wanted, uids=scope.uids) == ending(state, seen.wanted)
        skipped += len(state.pods) - len(scope.uids)
    assert skipped


def test_pods_with_duplicate_names_are_always_reconciled() -> None:
    twins = [replace(pod(uid, cpu="100m"), name="db") for uid in "ab"]
    state = State(EPOCH, pods={each.uid: PodRecord(each, source="kubelet") for each in twins})
    assert UnchangedPodTracker().select_pods_to_reconcile(
        CONFIGURATIONS[0], state, [DesiredPod(each, "kubelet") for each in twins]
    ).uids == [
        "a",
        "b",
    ]


def test_reconcile_scope_from_a_different_state_is_ignored(history: list[Step]) -> None:
    for step in history[::4]:
        seen = replace(
            step.seen,
            scope=UnchangedPodTracker().select_pods_to_reconcile(step.managers, step.plan.state, step.seen.wanted),
        )
        assert decide(step.managers, ROOM, step.last.state, seen, step.last.refused, retry=step.retry) == step.plan


def test_incremental_state_encoding_equals_full_encoding(some_steps: list[Step]) -> None:
    encoder = state_format.StateEncoder()
    for state in (step.plan.state for step in some_steps):
        data = encoder.encode(state)
        assert data == state_format.encode(state)
        assert json.dumps(state_format.encode_grants(state.grants), separators=(",", ":"))[1:-1].encode() in data


def test_decision_log_replays_although_it_has_only_changes(some_steps: list[Step]) -> None:
    rounds = []
    for step in some_steps:
        inputs = step.managers, ROOM, DEFAULT_TOLERANCE_BYTES, step.last.state, step.last.refused, step.seen
        rounds.append(DecisionRound(*inputs, step.plan, step.retry))
    assert differences(to_records(rounds)) == []


def test_incremental_podresources_response_matches_full_rebuild(some_steps: list[Step]) -> None:
    views, encoder, devices, rng = PodResourcesViewBuilder(), AnswersEncoder(), PassedDevices(), random.Random(0)
    gpu = Passed(v1.ContainerResources(devices=[v1.ContainerDevices(resource_name="gpu")]).SerializeToString())
    for state in (step.plan.state for step in some_steps):
        if rng.random() < 0.3:
            given = {("test", f"pod-{number}"): {"app": gpu} for number in range(rng.choice([0, 6, 12, 12]))}
            devices = PassedDevices(given, uids=frozenset(state.pods))
        full = PodResourcesViewBuilder().build_view(state, CPUSet(6), devices)
        assert encoder.encode(views.build_view(state, CPUSet(6), devices)) == AnswersEncoder().encode(full)


@pytest.mark.sampled(every=2)
def test_incremental_reports_match_full_rebuild(some_steps: list[Step]) -> None:
    node = NodeIdentity("n1")
    maker, encoder, splits, fingerprints = (
        OccupancyMaker(node),
        OccupancyEncoder(),
        PodNUMAMemoryCache(),
        PodFingerprintCache(),
    )
    base, received = maker.report(State(EPOCH), CONFIGURATIONS[0], ROOM, 0), dict[str, Any]()
    for step in some_steps:
        state = step.plan.state
        report = maker.report(state, step.managers, ROOM, 0)
        full = OccupancyMaker(node).report(state, step.managers, ROOM, 0)
        text = encode_occupancy(replace(full, totals=add(*(each.terms.effective for each in full.pods.values()))))
        assert encoder.encode(report) == text
        assert splits.bytes_by_pod(state.grants.memory, state.pods) == pod_splits(state.grants.memory, state.pods)
        changes, base = json.loads(encode_changes(base, report)), report
        received = {uid: each for uid, each in (received | changes["pods"]).items() if uid not in changes["gone"]}
        assert received == json.loads(text)["pods"]
        names = [(each.namespace, each.name) for each in report.pods.values()]
        assert fingerprints.compute(names) == PodFingerprintCache().compute(names)


def test_incremental_events_match_full_rebuild(some_steps: list[Step]) -> None:
    incremental, full = PodEvents(CONFIGURATIONS[0], State(EPOCH)), PodEvents(CONFIGURATIONS[0], State(EPOCH))
    for step in some_steps:
        state = step.plan.state
        copied = replace(state, pods={uid: replace(record) for uid, record in state.pods.items()})
        assert incremental.update(step.managers, state) == full.update(step.managers, copied)


@pytest.mark.parametrize("seed", SEEDS[:20])
def test_incrementally_updated_pod_list_equals_a_fresh_list(seed: int) -> None:
    rng, listed, objects = random.Random(seed), PodCache("apiserver"), dict[int, Any]()
    versions = {number: [api_pod(rng, number) for _ in range(2)] for number in range(4)}
    for _ in range(60):
        number, watched = rng.randrange(4), rng.random() < 0.6
        if rng.random() < 0.25:
            objects.pop(number, None)
        else:
            objects[number] = rng.choice(versions[number])
        if not watched:
            listed.replace(rng.sample(list(objects.values()), len(objects)))
        elif number in objects:
            listed.put(objects[number])
        else:
            listed.mark_deleted(str(number))
        first = PodCache("apiserver")
        first.replace(list(objects.values()))
        view, expected = listed.build_source_view(0), first.build_source_view(0)
        in_list_order = tuple(sorted(view.wanted, key=expected.wanted.index))  # a new list has no order of arrival
        assert replace(view, deleted=frozenset(), wanted=in_list_order) == expected
