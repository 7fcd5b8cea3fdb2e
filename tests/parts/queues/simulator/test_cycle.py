"""Tests of the scheduling cycle: eligible jobs, their order, their next pods, and the effects of each action."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.rules.options import Profile, QueueOptions
from pinfold.parts.queues.rules.reclaim import Strategy
from pinfold.parts.queues.rules.tree import build
from pinfold.parts.queues.simulator.cycle import EventKind, JobAnswer, ask
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.room import Room
from pinfold.parts.queues.simulator.shards import part_of
from pinfold.parts.queues.simulator.simulation import charged, simulate
from pinfold.parts.queues.simulator.snapshot import take_snapshot, unallocated
from pinfold.parts.queues.values import Queue
from tests.parts.queues.build import amounts
from tests.parts.queues.simulator.cycles import answer, job, node, play, queue, read, victims
from tests.parts.queues.simulator.random_clusters import worlds


def test_sibling_queues_can_reclaim_when_parent_is_at_its_limit() -> None:
    queues = [queue("dept", gpu=(8, 8)), queue("a", "dept", gpu=(4, -1)), queue("b", "dept", gpu=(4, -1))]
    runs = [*job("a1", "a", on="n1", gpu=4), *job("a2", "a", on="n1", gpu=4, day=2)]
    objects = read(node(gpu=16), queues, runs, job("b1", "b", gpu=4))
    found = answer(objects, "b1")
    assert found.event is not None
    assert (found.event.kind, victims(found)) == (EventKind.RECLAIMED, ["t/a2-0"])
    assert {event.job for event in play(objects).events} == {"t/b1"}


def test_eviction_cannot_help_job_that_exceeds_ancestor_limit() -> None:
    queues = [queue("dept", cpu=(2000, 2000)), queue("team", "dept", cpu=(3000, 3000)), queue("other")]
    found = answer(read(node(), queues, job("x", "other", on="n1", cpu=60), job("new", "team", cpu=3)), "new")
    assert found.event is None
    assert found.reason == (
        "queue dept: cpu limit 2 cores, allocated 0 cores, requested 3 cores; the job needs a limit of 3 cores"
    )


def test_pods_beyond_min_member_are_scheduled_individually() -> None:
    objects = read(node(), queue("team", cpu=(20_000, 20_000)), job("new", "team", 6, cpu=8))
    assert play(objects).shares["team"].allocated.cpu == 16_000
    gang = read(node(), queue("team", cpu=(20_000, 20_000)), job("new", "team", 6, spec={"minMember": 3}, cpu=8))
    assert play(gang).shares["team"].allocated.cpu == 0


def test_elastic_job_reclaims_only_up_to_its_queue_quota() -> None:
    queues = [queue("a", gpu=(2, -1)), queue("b", gpu=(2, -1))]
    objects = read(node(gpu=4), queues, job("runs", "a", 4, on="n1", gpu=1), job("new", "b", 3, gpu=1))
    assert victims(answer(objects, "new")) == ["t/runs-3"]
    assert {name: share.allocated.gpu for name, share in play(objects).shares.items()} == {"a": 2, "b": 2}


def with_pod_spec(objects: list[dict[str, Any]], **spec: Any) -> list[dict[str, Any]]:
    """Return the objects of a job with changed pod specs."""
    return [{**each, "spec": {**each["spec"], **spec}} if each["kind"] == "Pod" else each for each in objects]


@pytest.mark.parametrize(
    ("new", "reason"),
    [
        pytest.param(job("new", "dept", cpu=2), "queue dept has child queues", id="not a leaf queue"),
        pytest.param(job("new", "teem", cpu=2), "did you mean team?", id="a misspelt queue"),
        pytest.param(job("new", "team", 2, spec={"minMember": 3}, cpu=2), "minMember is 3", id="a pod is missing"),
        pytest.param(
            with_pod_spec(job("new", "team", cpu=2), schedulingGates=[{"name": "kueue"}]), "gate kueue", id="gated"
        ),
        pytest.param(
            with_pod_spec(job("new", "team", cpu=2), schedulerName="default-scheduler"),
            "uses the scheduler default-scheduler, not kai-scheduler",
            id="another scheduler",
        ),
        pytest.param(job("new", "team", on="n1", cpu=2), "the job has no pending pods", id="already running"),
    ],
)
def test_scheduler_ignores_unschedulable_jobs(new: list[dict[str, Any]], reason: str) -> None:
    objects = read(node(), queue("dept"), queue("team", "dept"), new)
    found = answer(objects, "new")
    assert found.event is None
    assert reason in found.reason
    assert not play(objects).events


def test_extra_pod_with_scheduling_gate_does_not_block_gang() -> None:
    gated = with_pod_spec(job("new", "team", 3, spec={"minMember": 2}, cpu=2))
    gated[-1]["spec"]["schedulingGates"] = [{"name": "kueue"}]
    assert answer(read(node(), queue("team"), gated), "new").event is not None


def test_jobs_start_in_order_of_priority_then_age() -> None:
    jobs = [
        *job("a-new", "team", day=4, cpu=8),
        *job("b-huge", "team", day=1, cpu=100),
        *job("c-old", "team", day=2, cpu=8),
        *job("d-urgent", "team", day=3, priority=75, cpu=8),
    ]
    objects = read(node(cpu=16), queue("team"), jobs)
    assert [event.job for event in play(objects).events] == ["t/d-urgent", "t/c-old"]
    reason = answer(objects, "a-new").reason
    assert reason.startswith("jobs ahead of this one use up the free capacity: t/d-urgent, t/c-old")
    assert reason.endswith("t/d-urgent has priority 75, and t/a-new has 50")


def test_result_explains_why_another_queue_is_scheduled_first() -> None:
    queues = [queue("high", priority=200), queue("low")]
    found = answer(read(node(cpu=8), queues, job("x", "high", cpu=8), job("new", "low", cpu=8)), "new")
    assert found.reason.endswith("queue high is scheduled before low by priority (-200, -100)")


def test_job_preempts_lower_priority_job_in_same_queue() -> None:
    queues, runs = queue("team", cpu=(8000, -1)), job("train", "team", on="n1", cpu=8)
    found = answer(read(node(cpu=8), queues, runs, job("serve", "team", priority=125, cpu=8)), "serve")
    assert found.event is not None
    assert (found.event.kind, victims(found)) == (EventKind.PREEMPTED, ["t/train-0"])
    equal = answer(read(node(cpu=8), queues, runs, job("serve", "team", cpu=8)), "serve")
    assert equal.event is None
    assert equal.refused[EventKind.PREEMPTED] == "queue team has no running preemptible pods of lower priority"


def test_capacity_is_checked_per_node() -> None:
    nodes = [node("n1", gpu=8), node("n2", gpu=8)]
    fixed = [*job("x", "a", on="n1", priority=125, gpu=4), *job("y", "a", on="n2", priority=125, gpu=4)]
    found = answer(read(nodes, queue("a"), queue("b"), fixed, job("new", "b", gpu=8)), "new")
    assert found.event is None
    assert "every node lacks at least gpu 4 GPUs" in found.reason
    loose = [*job("x", "a", on="n1", gpu=4), *job("y", "a", on="n2", gpu=4)]
    moved = answer(read(nodes, queue("a"), queue("b"), loose, job("new", "b", gpu=8)), "new")
    assert moved.event is not None
    assert (moved.event.kind, len(moved.victims)) == (EventKind.CONSOLIDATED, 1)


def test_gang_that_does_not_fit_does_not_block_single_pod() -> None:
    jobs = [*job("gang", "a", 2, spec={"minMember": 2}, cpu=8), *job("one", "a", day=2, cpu=8)]
    assert [event.job for event in play(read(node(cpu=8), queue("a"), jobs)).events] == ["t/one"]


def test_topology_constraints_keep_a_gang_together() -> None:
    nodes = [node(f"n{number}", gpu=2) for number in range(4)]
    for number, each in enumerate(nodes):
        each["metadata"]["labels"] = {"rack": f"r{number % 2}"}
    wide = {"minMember": 3, "topologyConstraint": {"requiredTopologyLevel": "rack"}}
    objects = read(nodes, queue("a"), job("new", "a", 3, spec=wide, gpu=2))
    assert answer(objects, "new").event is None
    narrow = answer(read(nodes, queue("a"), job("new", "a", 2, spec={**wide, "minMember": 2}, gpu=2)), "new")
    assert narrow.event is not None
    assert set(narrow.event.nodes) in ({"n0", "n2"}, {"n1", "n3"})


def test_semi_preemptible_group_loses_only_its_elastic_pods() -> None:
    queues = [queue("a", gpu=(2, -1)), queue("b", gpu=(6, -1))]
    semi = {"minMember": 2, "preemptibility": "semi-preemptible"}
    web = job("web", "a", 6, on="n1", priority=125, spec=semi, gpu=1)
    objects = read(node(gpu=8), queues, web, job("new", "b", 4, spec={"minMember": 4}, gpu=1))
    assert victims(answer(objects, "new", profile=Profile.MAIN)) == ["t/web-5", "t/web-4"]
    assert take_snapshot(objects, QueueOptions(profile=Profile.MAIN)).shares["a"].allocated_non_preemptible.gpu == 2
    assert answer(objects, "new").event is None, "KAI 0.18 goes by the priority class"
    (note,) = part_of(objects).remarks(Profile.V0_18)
    assert "ignores semi-preemptible in PodGroup t/web" in note
    assert not list(part_of(objects).remarks(Profile.parse("0.19")))


def test_preemption_delay_postpones_evictions() -> None:
    queues = [queue("a", gpu=(2, -1)), queue("b", gpu=(2, -1))]
    runs = job("runs", "a", 4, on="n1", gpu=1)
    objects = read(node(gpu=4), queues, runs, job("new", "b", spec={"preemptionDelay": "10m"}, gpu=1))
    made = 1_767_225_600  # 2026-01-01
    early = answer(objects, "new", now=made + 60)
    assert early.event is None
    assert "the job's preemption delay expires in 540 s" in early.reason
    assert answer(objects, "new", now=made + 601).event is not None


def test_failed_reclaim_names_rule_that_protects_victims() -> None:
    queues = [queue("high", priority=200, gpu=(4, -1)), queue("low", gpu=(8, -1))]
    found = answer(read(node(gpu=8), queues, job("old", "low", 8, on="n1", gpu=1), job("new", "high", gpu=2)), "new")
    assert found.event is None
    assert "queue low is within its deserved quota" in found.reason


def test_total_capacity_excludes_unready_nodes_and_non_kai_pods() -> None:
    down = node("n2", cpu=10, conditions=[{"type": "Ready", "status": "False"}])
    proxy = with_pod_spec(job("proxy", "", on="n1", cpu=4), schedulerName="default-scheduler")
    snapshot = take_snapshot(read(node(cpu=10), down, queue("a"), proxy, job("w", "a", cpu=20)), QueueOptions())
    assert snapshot.total.cpu == 6000
    assert snapshot.shares["a"].fair_share.cpu == 6000
    assert snapshot.room.free["n1"].cpu == 6000


@given(worlds, st.booleans())
def test_reclaim_prediction_matches_simulated_cycle(found: tuple[int, list[Queue], list[Job]], flag: bool) -> None:
    total, queues, jobs = found
    options, whole = QueueOptions(queue_priority_in_quota_reclaim=flag), amounts(gpu=total)
    tree, _ = build(queues)
    shares = charged(tree, jobs, whole, options)
    room = Room.whole(unallocated(shares, whole))
    first = {event.job for event in simulate(tree, jobs, whole, options, 1).events}
    assert first & {each.name for each in jobs if each.waiting} == {
        each.name for each in jobs if ask(each.name, tree, jobs, shares, whole, room, options).event is not None
    }


def test_minimum_runtime_protects_gang_but_not_elastic_pods() -> None:
    made = 1_767_225_600  # 2026-01-01
    holder = queue("a", gpu=(0, -1))
    holder["spec"]["reclaimMinRuntime"] = "1h"
    runs = job("runs", "a", 4, on="n1", spec={"minMember": 3}, gpu=1)
    runs[0]["metadata"]["annotations"] = {"kai.scheduler/last-start-timestamp": "2026-01-01T00:00:00Z"}

    def victims_for(gpus: int, now: float) -> list[str]:
        new = job("new", "b", gpu=gpus)
        return victims(answer(read(node(gpu=4), holder, queue("b", gpu=(4, -1)), runs, new), "new", now=now))

    assert victims_for(1, made + 60) == ["t/runs-3"]
    assert victims_for(2, made + 60) == []
    assert len(victims_for(2, made + 3600)) == 4


def test_gang_starts_only_when_every_subgroup_reaches_its_minimum() -> None:
    parts = {"minMember": None, "subGroups": [{"name": "head", "minMember": 1}, {"name": "work", "minMember": 2}]}
    ray = job("ray", "a", 5, spec=parts, cpu=2)
    for number, pod in enumerate(ray[2:]):
        pod["metadata"]["labels"] = {"kai.scheduler/subgroup-name": "head" if number == 4 else "work"}
    found = answer(read(node(cpu=6), queue("a"), ray), "ray")
    assert found.event is not None
    assert set(found.event.pods) == {"t/ray-4", "t/ray-0", "t/ray-1"}
    assert answer(read(node(cpu=5), queue("a"), ray), "ray").event is None
    headless = answer(read(node(), queue("a"), ray[:-1]), "ray")
    assert headless.reason == "these subgroups have too few pods: head (minimum 1)"


def mark_terminating(objects: list[dict[str, Any]]) -> list[dict[str, Any]]:
    for each in objects:
        if each["kind"] == "Pod":
            each["metadata"]["deletionTimestamp"] = "2026-01-02T00:00:00Z"
    return objects


def test_job_can_wait_for_terminating_pods() -> None:
    objects = read(
        node(gpu=4), queue("a", gpu=(4, 4)), mark_terminating(job("old", "a", on="n1", gpu=4)), job("new", "a", gpu=2)
    )
    found = answer(objects, "new")
    assert found.event is not None
    assert (found.event.kind, found.victims) == (EventKind.ALLOCATED, ())
    assert found.reason == "the job starts when the terminating pods on n1 have exited"


def test_gang_below_minimum_is_eventually_evicted() -> None:
    gang = {"minMember": 2}
    runs, others = job("gang", "a", on="n1", spec=gang, cpu=2), job("fills", "a", on="n1", cpu=62)
    outcome = play(read(node(), queue("a"), runs, others))
    assert [(event.kind, event.job) for event in outcome.events] == [(EventKind.EVICTED, "t/gang")]
    patient = job("gang", "a", on="n1", spec={**gang, "stalenessGracePeriod": "-1s"}, cpu=2)
    assert not play(read(node(), queue("a"), patient, others)).events


def test_racks_with_same_name_in_different_zones_are_distinct_domains() -> None:
    nodes = [node(f"n{number}", gpu=1) for number in range(4)]
    for number, each in enumerate(nodes):
        each["metadata"]["labels"] = {"zone": f"z{number // 2}", "rack": "r0" if number in (0, 2) else f"r{number}"}
    levels = [{"nodeLabel": "zone"}, {"nodeLabel": "rack", "alias": "shelf"}]
    topology = {"apiVersion": "kai.scheduler/v1alpha1", "kind": "Topology", "metadata": {"name": "site"}}
    topology["spec"] = {"levels": levels}  # type: ignore[assignment]

    def near(level: str, name: str = "site") -> JobAnswer:
        spec = {"minMember": 2, "topologyConstraint": {"topology": name, "requiredTopologyLevel": level}}
        return answer(read(nodes, topology, queue("a"), job("new", "a", 2, spec=spec, gpu=1)), "new")

    assert near("zone").event is not None
    assert near("shelf").event is None, "n0 and n2 have a rack r0 each, in two zones"
    assert near("zone", "elsewhere").reason == "the job's pod group uses topology elsewhere, which does not exist"


def fragmented_cluster(*more: list[dict[str, Any]]) -> QueueObjects:
    """Return 30 GPUs on 6 nodes: 18 allocated to a, 9 to c, and 3 free on three different nodes."""
    queues = [queue(name, gpu=(0, -1)) for name in "abc"]
    held = [
        ("a", "n0", 4),
        ("a", "n1", 4),
        ("a", "n2", 4),
        ("a", "n3", 5),
        ("a", "n4", 1),
        ("c", "n4", 4),
        ("c", "n5", 5),
    ]
    runs = [job(f"{name}-{on}", name, pods, on=on, gpu=1) for name, on, pods in held]
    return read([node(f"n{number}", gpu=5) for number in range(6)], queues, *runs, *more)


def test_steady_fair_share_option_allows_reclaim_in_fragmented_cluster() -> None:
    objects = fragmented_cluster(job("new", "c", gpu=2))
    without: dict[str, Any] = {"actions": ("allocate", "reclaim", "preempt")}  # pods cannot move
    assert answer(objects, "new", **without).event is None
    found = answer(objects, "new", steady_fair_share_reclaim=True, **without)
    assert found.event is not None
    assert found.event.strategies == (Strategy.STEADY_FAIR_SHARE,)
    assert {piece.job.queue for piece in found.victims} == {"a"}
    assert found.reason == "the steady fair share of queue c is 10 GPUs"
    above = fragmented_cluster(job("more", "c", on="n0", gpu=1), job("new", "c", gpu=2))
    assert answer(above, "new", steady_fair_share_reclaim=True, **without).event is None, (
        "the queue already has its share"
    )


def with_deferred_resize(objects: list[dict[str, Any]], cpu: int) -> list[dict[str, Any]]:
    """Return the objects with a deferred resize of the job's pod to `cpu` CPUs."""
    [pod] = (each for each in objects if each["kind"] == "Pod")
    [container] = pod["spec"]["containers"]
    held = {"resources": container["resources"], "allocatedResources": container["resources"]["requests"]}
    container["resources"] = {"requests": {"cpu": str(cpu)}}
    pending = {"type": "PodResizePending", "status": "True", "reason": "Deferred"}
    pod["status"] |= {"containerStatuses": [{"name": "main", **held}], "conditions": [pending]}
    return objects


def test_deferred_resize_preemption_evicts_pods_on_same_node() -> None:
    queues = [queue("a", cpu=(8000, -1)), queue("b", cpu=(0, -1))]
    others = [*job("there", "b", 3, on="n1", cpu=2), *job("elsewhere", "b", 3, on="n2", cpu=2)]
    web = with_deferred_resize(job("web", "a", on="n1", cpu=2), 6)
    objects = read(node(cpu=8), node("n2", cpu=8), queues, others, web)
    off = answer(objects, "web")
    assert off.event is None
    assert "the resize of pod t/web-0 is deferred" in off.reason
    on = answer(objects, "web", deferred_resize_preemption=True)
    assert (victims(on), on.reason) == (["t/there-2", "t/there-1"], "to resize pod t/web-0 on its node")


def crowded_node(owner: str) -> list[Any]:
    """Return a node on which a resize lacks 6 CPUs, beside a job with 9 CPUs and three younger ones with 1."""
    queues = [queue("a", cpu=(16000, -1)), queue("b", cpu=(0, -1))]
    small = [job(f"small{day}", owner, on="n1", day=day, cpu=1) for day in (2, 3, 4)]
    web = with_deferred_resize(job("web", "a", on="n1", priority=75, cpu=4), 10)
    return [node(cpu=16), queues, job("large", owner, on="n1", cpu=9), *small, web]


@pytest.mark.parametrize(("owner", "kind"), [("a", EventKind.PREEMPTED), ("b", EventKind.RECLAIMED)])
@pytest.mark.parametrize("effort", [0, 1000])
def test_deferred_resize_puts_needless_victims_back(owner: str, kind: EventKind, effort: int) -> None:
    result = answer(read(*crowded_node(owner)), "web", deferred_resize_preemption=True, search_effort=effort)
    assert (result.event.kind, result.event.nodes, victims(result)) == (kind, ("n1",), ["t/large-0"])


def test_deferred_resize_moves_a_victim_and_stays_on_its_node() -> None:
    event = answer(read(*crowded_node("a"), node("n2", cpu=9)), "web", deferred_resize_preemption=True).event
    assert (event.kind, event.nodes, event.moves) == (EventKind.CONSOLIDATED, ("n1",), {"t/large-0": "n2"})


def parts(name: str, of: str, portion: str, pods: int = 1, on: str = "", device: str = "") -> list[dict[str, Any]]:
    """Build pods that request a fraction of a GPU."""
    made = job(name, of, pods, on=on, cpu=1)
    for each in made[2:]:
        each["metadata"]["annotations"]["gpu-fraction"] = portion
        each["metadata"]["labels"] = {"runai-gpu-group": device} if device else {}
    return made


@pytest.mark.parametrize(
    ("runs", "new", "reason"),
    [
        pytest.param([("0.5", "a"), ("0.5", "b")], "0.6", "the pod needs 0.6 GPUs on one device", id="larger fraction"),
        pytest.param([("0.5", "a"), ("0.5", "b")], "", "the pod needs a whole GPU", id="whole GPU"),
        pytest.param([("0.5", "a"), ("0.5", "b")], "0.5", "", id="free fraction"),
        pytest.param([("0.5", "a"), ("0.5", "a")], "", "", id="both fractions on one device"),
    ],
)
def test_two_half_gpus_do_not_satisfy_whole_gpu_request(runs: list[tuple[str, str]], new: str, reason: str) -> None:
    held = [parts(f"held{n}", "a", portion, on="n1", device=device) for n, (portion, device) in enumerate(runs)]
    wanted = parts("new", "a", new) if new else job("new", "a", gpu=1)
    reserved = job("reserved", "", 2, on="n1", gpu=1)  # KAI creates one reservation pod per shared device
    for each in reserved:
        each["metadata"]["namespace"] = "kai-resource-reservation"
    found = answer(read(node(gpu=2), queue("a"), held, wanted, reserved), "new", actions=("allocate", "reclaim"))
    assert (found.event is None) == bool(reason)
    assert reason in found.reason


def test_reports_how_many_pods_of_unschedulable_gang_fit() -> None:
    found = answer(read(node(cpu=5), queue("a"), job("new", "a", 3, spec={"minMember": 3}, cpu=2)), "new")
    assert found.reason.startswith(
        "the nodes can fit 2 of the 3 pods that must start together; for the next pod, every node lacks at least cpu 1 core"
    )


H200 = [{"matchExpressions": [{"key": "product", "operator": "In", "values": ["H200"]}]}]
WANTS_H200 = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": H200}}}
TAINT = {"key": "nvidia.com/gpu", "effect": "NoSchedule"}


def on(labels: Any = (), spec: Any = (), **allocatable: str) -> dict[str, Any]:
    """Build a node with the given labels and spec."""
    made = node(cpu=8)
    made["metadata"]["labels"] = dict(labels)
    made["status"]["allocatable"] |= {key.replace("_", "/"): each for key, each in allocatable.items()}
    return {**made, "spec": dict(spec)}


@pytest.mark.parametrize(
    ("where", "pod", "reason"),
    [
        pytest.param(
            on({"gpu": "a100"}),
            {"nodeSelector": {"gpu": "A100"}},
            "the node does not have the label gpu=A100",
            id="selector",
        ),
        pytest.param(
            on({"product": "A100"}), {"affinity": WANTS_H200}, "node affinity (product In H200)", id="affinity"
        ),
        pytest.param(on({"product": "H200"}), {"affinity": WANTS_H200}, "", id="matching affinity"),
        pytest.param(on(spec={"taints": [TAINT]}), {}, "does not tolerate the node's taint nvidia.com/gpu", id="taint"),
        pytest.param(on(spec={"taints": [TAINT]}), {"tolerations": [{"operator": "Exists"}]}, "", id="toleration"),
        pytest.param(on(spec={"unschedulable": True}), {}, "the node is cordoned", id="cordoned"),
        pytest.param(on(pods="0"), {}, "the node has reached its pod limit", id="number of pods"),
    ],
)
def test_reports_why_nodes_are_ineligible(where: dict[str, Any], pod: dict[str, Any], reason: str) -> None:
    found = answer(read(where, queue("a"), with_pod_spec(job("new", "a", cpu=1), **pod)), "new")
    assert (found.event is None) == bool(reason)
    assert found.reason.startswith(f"no node is eligible: {reason}") or reason in found.reason


def test_placement_respects_extended_resources_and_max_pods() -> None:
    cards = job("new", "a", 2, cpu=1)
    for each in cards[2:]:
        each["spec"]["containers"][0]["resources"]["requests"]["rdma/ib"] = "1"
    found = play(read(on(rdma_ib="1"), queue("a"), cards))
    assert [event.pods for event in found.events] == [("t/new-0",)]
    assert found.reasons["t/new"] == "no node is eligible: the node has insufficient rdma/ib (1 more needed)"


@st.composite
def clusters(draw: st.DrawFn) -> QueueObjects:
    """Generate a few nodes and queues, with running and pending jobs."""
    nodes = [node(f"n{number}", gpu=draw(st.integers(1, 4))) for number in range(draw(st.integers(1, 3)))]
    quotas = st.sampled_from([0, 1, 2, 4, -1])
    queues = [queue(name, priority=draw(st.sampled_from([100, 200])), gpu=(draw(quotas), -1)) for name in "abc"]
    free = {each["metadata"]["name"]: int(each["status"]["allocatable"]["nvidia.com/gpu"]) for each in nodes}
    jobs: list[Any] = []
    for number in range(draw(st.integers(1, 7))):
        pods, gpus = draw(st.integers(1, 3)), draw(st.integers(1, 2))
        where = draw(st.sampled_from(["", *free]))
        if where and free[where] >= pods * gpus:
            free[where] -= pods * gpus
        else:
            where = ""
        spec = {"minMember": draw(st.integers(1, pods))}
        priority = draw(st.sampled_from([50, 75, 125]))
        jobs.append(job(f"j{number}", draw(st.sampled_from("abc")), pods, where, priority, number + 1, spec, gpu=gpus))
    return read(nodes, queues, *jobs)


@pytest.mark.long
@settings(max_examples=30, derandomize=True, deadline=None)
@given(clusters(), st.booleans(), st.booleans())
def test_job_predictions_match_simulation(objects: QueueObjects, flag: bool, steady: bool) -> None:
    options = QueueOptions(queue_priority_in_quota_reclaim=flag, steady_fair_share_reclaim=steady)
    found = take_snapshot(objects, options)
    cycle = simulate(found.tree, found.jobs, found.total, options, 1, found.room)
    starts = {event.job for event in cycle.events if event.kind is not EventKind.EVICTED}
    for each in found.jobs:
        if not each.waiting:
            continue
        told = ask(each.name, found.tree, found.jobs, found.shares, found.total, found.room, options)
        assert (told.event is not None) == (each.name in starts)
        if told.event is None:
            assert any(sign.isdigit() for sign in told.reason), told.reason
        else:
            assert len(told.event.nodes) == len(told.event.pods) > 0
            assert all(told.event.nodes)
            assert set(told.event.victims) == {piece.job.name for piece in told.victims}


@pytest.mark.parametrize(
    ("runs", "moves"),
    [
        pytest.param([("x", "n1", 2), ("y", "n2", 1), ("z", "n2", 2)], ["t/z-0"], id="only the larger pod moves"),
        pytest.param([("x", "n1", 1), ("y", "n2", 1), ("z", "n2", 1)], ["t/y-0"], id="fewest pods move"),
    ],
)
def test_consolidation_moves_pods_so_that_job_fits(runs: list[tuple[str, str, int]], moves: list[str]) -> None:
    held = [job(name, "a", on=on, gpu=gpus) for name, on, gpus in runs]
    found = answer(read(node("n1", gpu=4), node("n2", gpu=4), queue("a"), held, job("new", "a", gpu=3)), "new")
    assert found.event is not None
    assert (found.event.kind, victims(found)) in ((EventKind.CONSOLIDATED, moves), (EventKind.ALLOCATED, []))


def test_gpu_fraction_moves_to_another_gpu_on_same_node() -> None:
    halves = [parts(name, "a", "0.5", on="n1", device=name) for name in ("x", "y")]
    found = answer(read(node(gpu=2), queue("a"), halves, job("new", "a", gpu=1)), "new")
    assert found.event is not None
    assert (found.event.kind, victims(found)) == (EventKind.CONSOLIDATED, ["t/y-0"])


def test_reclaim_for_non_preemptible_job_relocates_pods_of_other_queues() -> None:
    """Queue a is exactly at its quota, so nothing can be reclaimed from it, but its pods can move."""
    queues = [queue("a", gpu=(3, -1)), queue("b", gpu=(2, -1))]
    runs = [*job("x", "a", on="n1", gpu=2), *job("y", "a", on="n2", gpu=1)]
    nodes = [node("n1", gpu=3), node("n2", gpu=2)]
    found = answer(read(nodes, queues, runs, job("new", "b", priority=125, gpu=2)), "new")
    assert found.event is not None
    assert (found.event.kind, victims(found), found.event.nodes) == (EventKind.CONSOLIDATED, ["t/y-0"], ("n2",))
