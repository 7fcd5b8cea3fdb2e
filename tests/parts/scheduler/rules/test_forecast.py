"""The extender's forecast with devices, resizes and preemption, compared with the agent. Small nodes have 3 + 4 CPUs."""

import json
import random
from collections import Counter
from dataclasses import replace

import pytest

from pinfold.model.devices import NodeDevices
from pinfold.model.occupancy import ALLOCATION_DETAILS
from pinfold.model.pod import CPU_PREFERENCES, PREDICTED_PLACEMENT
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.occupancy.annotations.allocations import ALLOCATIONS
from pinfold.parts.scheduler.rules.forecast import AWAITS_REPORT, PREEMPTING, Forecast
from pinfold.parts.scheduler.rules.placement import UNREADABLE
from pinfold.parts.scheduler.rules.room import NO_DEVICES, NO_NUMA_NODE
from pinfold.reconcile.devices.assigned import is_awaiting
from tests.harness.nodes import node as managers_of
from tests.occupancy.cluster.agents import NOW, small
from tests.parts.scheduler.rules.kubelets import GPU, Node, document, job, pending, requested
from tests.policies.cpu_machines import regular


@pytest.mark.parametrize("victim", [job("v", 2, 1), job("v", "1500m", 1), job("v", 2, 1, burstable=True)])
@pytest.mark.parametrize("memory_policy", ["None", "Static"])
def test_victim_frees_its_device_in_any_qos_class(victim, memory_policy):
    node = Node(small(memory_policy=memory_policy), (0, 1)).run(victim, job("other", 1))
    assert [node.preempts(job("urgent", 2, 1), uid) for uid in ("v", "other")] == [True, False]
    node.end("v")
    assert node.reason(job("urgent", 2, 1)) == ""


@pytest.mark.parametrize(("strategy", "fits"), [("none", True), ("least-allocated", False)])
def test_forecast_follows_the_allocation_strategy(strategy, fits):
    node = Node(small(topology_options={"numa-allocation-strategy": strategy})).run(job("first", 1))
    node.bind(job("second", 1))
    assert (not node.reason(job("large", 4))) == is_placed_after(node, job("large", 4)) == fits


@pytest.mark.parametrize(("zone", "fits"), [("node-0", True), ("node-1", False)])
def test_forecast_follows_the_prediction_of_another_scheduler(zone, fits):
    node = Node(gpus=(1, 1))
    node.bind(job("head", 1, annotations={PREDICTED_PLACEMENT: json.dumps([{"zone": zone, "amount": {"cpu": "1"}}])}))
    assert (not node.reason(job("large", 4))) == is_placed_after(node, job("large", 4)) == fits


def test_unreported_burstable_pod_takes_its_device():
    node = Node(gpus=(0, 1))
    node.bind(job("burstable", 1, 1, burstable=True))
    assert node.reason(job("new", 1, 1)) == NO_DEVICES


@pytest.mark.parametrize("is_deferred", [False, True], ids=["accepted", "deferred"])
def test_waiting_resize_keeps_only_what_it_lacks(is_deferred):
    node = Node().run(job("left", 3 if is_deferred else 2), job("grows", 2), job("victim", 2))
    node.resize(job("grows", 3))
    node.reconcile()
    node.report()
    assert bool(node.deferred) == is_deferred
    assert [node.preempts(job("urgent", cpus), "victim") for cpus in (1, 2)] == [True, False]
    assert node.preempts(job("urgent", 3), "left")
    assert node.preempts(job("urgent", 4), "grows", "victim")
    node.end("left")
    assert node.reason(job("new", 3)) == ""


def test_unplaced_pod_with_a_device_takes_freed_cpus_first():
    node = Node(gpus=(0, 1)).run(job("first", 4), job("waits", 4, 1))
    node.end("first")
    assert (bool(node.reason(job("new", 4))), node.reason(job("new", 3))) == (True, "")


def test_room_is_kept_for_a_preempting_pod_with_a_device():
    node = Node(gpus=(0, 1)).run(job("other", 3), job("victim", 2, 1))
    node.terminate("victim")
    node.placement.put_pod(document(job("urgent", 4, 1, priority=10), nominatedNodeName="n1"), NOW)
    assert node.reason(job("low", 1)) == PREEMPTING


def test_stored_pod_without_tokens_is_not_expected_to_get_any():
    node = Node(gpus=(1, 1), has_tokens=True).run(job("right", 4), job("left", 3))
    assert [node.preempts(job("urgent", 3, 1, tokens=count), "right") for count in (0, 3)] == [False, True]
    assert node.preempts(job("urgent", 3, 1), "left")


def test_preemption_needs_a_fit_with_every_choice_of_the_kubelet():
    node = Node(gpus=(1, 1))
    node.worker.devices = NodeDevices({}, {GPU: (1, 2)}, True, kubelet_policy="none")
    node.run(job("right", 4), job("left", 3))
    assert [node.preempts(job("urgent", 3, 1), *uids) for uids in (["right"], ["left", "right"])] == [False, True]


def test_pod_does_not_overtake_one_that_waits_for_its_devices():
    node = Node(gpus=(0, 1))
    node.worker.devices = NodeDevices({}, {GPU: (2,), "example.com/vf": (1,)}, True)
    node.report()
    node.bind(job("gpu", 3, 1))
    assert (node.reason(job("new", 2)), node.reason(job("new", 1))) == (AWAITS_REPORT, "")
    node.reconcile()
    node.report()
    assert node.reason(job("new", 2)) == ""


def test_pod_with_tokens_waits_until_the_kubelet_knows_the_cpus_of_an_earlier_pod():
    node = Node(gpus=(2, 2), has_tokens=True).run(job("right", 2))
    node.bind(job("left", 3))
    assert node.reason(new := job("new", 2, 1, tokens=2)) == AWAITS_REPORT
    node.reconcile()
    node.report()
    assert node.reason(new) == ""


def test_pod_with_tokens_waits_until_the_kubelet_knows_the_cpus_of_an_ended_pod():
    node = Node(gpus=(0, 1), has_tokens=True).run(job("ends", 4))
    node.end("ends")
    assert [node.reason(job("new", 4, 1, tokens=count)) for count in (4, 0)] == [AWAITS_REPORT, ""]


def test_resize_of_an_unreported_pod_is_awaited():
    node = Node()
    node.bind(job("grows", 1))
    node.resize(job("grows", 4))
    assert node.reason(job("new", 1)) == AWAITS_REPORT
    node.end("grows")
    assert node.reason(job("new", 1)) == ""


def test_second_resize_of_a_waiting_pod_is_awaited():
    node = Node().run(job("left", 2), job("grows", 2), job("other", 2))
    for cpus in (3, 4):
        node.resize(job("grows", cpus))
        assert node.reason(job("new", 1)) == AWAITS_REPORT
        node.reconcile()
        node.report()
        assert node.reason(job("new", 1)) == ""


@pytest.mark.parametrize("scope", ["container", "pod"])
@pytest.mark.parametrize(
    ("policy", "gpus", "held", "sizes"),
    [("single-numa-node", (1, 0), (1,), (4, 4, 4)), ("restricted", (2, 2), (1, 2), (0, 6, 5))],
    ids=["deferred, beside too few CPUs", "with needlessly split devices"],
)
def test_resize_of_an_unplaced_pod_reserves_nothing_if_its_devices_rule_it_out(scope, policy, gpus, held, sizes):
    node = Node(small(topology_policy=policy, topology_scope=scope, memory_policy="None"), gpus)
    node.pods["burstable"] = job("burstable", sizes[0], burstable=True)
    node.pods["stuck"], node.assigned["stuck"] = job("stuck", sizes[1], len(held)), held
    node.reconcile()
    node.resize(job("stuck", sizes[2], len(held), memory=2))
    node.reconcile()
    node.report()
    assert not node.is_placed("stuck")
    assert node.reason(job("new", 4)) == ""


def without_details(node):
    published = node.publish()
    del published["metadata"]["annotations"][ALLOCATION_DETAILS]
    node.report(published)
    return node


def test_agent_without_details_has_its_devices_beside_its_cpus_and_its_unplaced_pods_retried():
    node = without_details(Node(gpus=(0, 1)).run(job("gpu", 2, 1), job("left", 3), job("waits", 3)))
    assert [node.preempts(job("urgent", cpus, 1), "gpu") for cpus in (1, 2)] == [True, False]


def test_agent_without_details_frees_nothing_beside_a_waiting_resize():
    node = Node().run(job("left", 3), job("grows", 2), job("victim", 2))
    node.resize(job("grows", 4))
    node.reconcile()
    assert not without_details(node).preempts(job("urgent", 2), "victim")


def busy_node():
    node = Node(gpus=(1, 1)).run(
        job("left", 2, 1, labels={"secret": "label"}), job("grows", 3), job("victim", 1, memory=62)
    )
    node.resize(job("grows", 4, memory=3))
    node.reconcile()
    return node.run(job("waits", 3, 1, labels={"secret": "label"}))


def test_details_supplement_the_allocations_and_name_no_pod():
    annotations = busy_node().publish()["metadata"]["annotations"]
    allocations, details = (json.loads(annotations[key]) for key in (ALLOCATIONS, ALLOCATION_DETAILS))
    assert allocations["schema"] == 1
    assert {key for each in allocations["pods"].values() for key in each} == {"cpus", "memory", "resize"}
    assert details["devices"] == {"left": {"app": {GPU: {"0": 1}}}, "waits": {"app": {GPU: {"1": 1}}}}
    assert details["reservations"] == {"grows": {"cpus": "", "memory": {"1": 1 << 30}}}
    assert [each["pod"]["metadata"] for each in details["waiting"]] == [{"name": "pod", "namespace": "default"}] * 2


def leaves(value, path=()):
    yield path
    for key in range(len(value)) if isinstance(value, list) else value if isinstance(value, dict) else ():
        yield from leaves(value[key], (*path, key))


@pytest.mark.long
@pytest.mark.parametrize("key", [ALLOCATION_DETAILS, ALLOCATIONS])
def test_damaged_annotation_affects_only_its_node(key):
    node, errors = busy_node(), 0
    published = node.publish()
    text = published["metadata"]["annotations"][key]
    for *path, last in list(leaves(json.loads(text)))[1:]:
        for value in (None, "0-63", -1, {}):
            parent = damaged = json.loads(text)
            for step in path:
                parent = parent[step]
            parent[last] = value
            published["metadata"]["annotations"][key] = json.dumps(damaged)
            node.placement.put_report(published, NOW)
            errors += node.reason(job("new", 1)) == UNREADABLE
            assert not node.preempts(job("urgent", 9), "victim")
    assert errors > 20


@pytest.mark.parametrize("policy", ["single-numa-node", "restricted"])
@pytest.mark.parametrize(
    ("pods", "new", "reason"),
    [
        ([job("a", 1, 3), job("b", 1, 3)], job("new", 1, 2), NO_DEVICES),
        ([job("a", 1, 4), job("b", 4)], job("new", 2, 1), NO_NUMA_NODE),
        ([job("a", 3, 1)], job("new", 2, 1), NO_NUMA_NODE),
    ],
    ids=["split devices", "devices apart from the free CPUs", "no CPUs beside the kubelet's choice"],
)
def test_lack_of_aligned_devices_is_found_without_an_admission(monkeypatch, policy, pods, new, reason):
    node = Node(small(topology_policy=policy), (4, 4)).run(*pods)
    monkeypatch.delattr(Forecast, "check")
    assert node.placement.filter(pending(new), ["n1"], NOW) == ([], {"n1": reason})


def random_job(rng, name, managers, *, has_tokens):
    """Return a pod that gets an allocation."""
    cpus, gpus = rng.choice([1, 1, 2, 2, 3, 4, 6, "1500m" if managers.memory else 5]), rng.choice([0, 0, 1, 1, 2])
    tokens = cpus if has_tokens and gpus and isinstance(cpus, int) and rng.random() < 0.7 else 0
    return job(name, cpus, gpus, memory=rng.choice([1, 1, 8, 30]), tokens=tokens)


def is_placed_after(node, pod, victims=()):
    """Return whether a copy of the node places the pod once these pods have ended, one after the other."""
    node = node.copy()
    for uid in victims:
        node.terminate(uid)
    for uid in victims:
        node.reconcile()
        node.end(uid)
    node.reconcile()
    if not node.bind(pod):
        return False
    node.reconcile()
    return node.is_placed(pod.uid)


CONFIGURATIONS = [
    managers_of(regular(16, numa=2), memory_policy=memory, topology_policy=policy, topology_scope=scope)
    for scope in ("container", "pod")
    for memory in ("None", "Static")
    for policy in ("single-numa-node", "restricted", "best-effort")
]


def simulate(seed):
    rng, seen = random.Random(seed), Counter()
    has_tokens = seed % 5 < 2
    node = Node(CONFIGURATIONS[seed % len(CONFIGURATIONS)], rng.choice([(2, 2), (3, 0), (1, 3)]), has_tokens=has_tokens)
    reports, passed, is_behind = [], set(), False
    for number in range(150):
        pod, draw, records = (
            random_job(rng, f"p{number}", node.worker.managers, has_tokens=has_tokens),
            rng.random(),
            node.worker.state.pods,
        )
        if seed >= 1000:
            pod = replace(pod, annotations={CPU_PREFERENCES: rng.choice(["", "whole-cores", "one-l3-cache"])})
        running = [uid for uid, each in node.pods.items() if not each.terminating]
        stopped = [uid for uid in node.pods if uid not in running and records[uid].phase == "terminating"]
        is_quiet = not is_behind and not passed  # nothing can protect a pod from what happens after its binding
        if is_quiet and not reports and len(running) == len(node.pods):
            victims = rng.sample(running, min(rng.choice([1, 1, 2, 3]), len(running)))
            for uids, fits in (((), not node.reason(pod)), (victims, node.preempts(pod, *victims))):
                is_exact = len(uids) < 2 and not node.deferred  # a bound pod may take the room of a deferred resize
                if fits or is_exact:
                    assert fits == is_placed_after(node, pod, uids), (number, uids)
                    seen["preemptions" if uids else "comparisons", fits] += 1
        if draw < 0.45:
            if not node.reason(pod):
                assert node.bind(pod), number
                passed.add(pod.uid)
                seen["bindings"] += 1
        elif draw < 0.65 and stopped:
            node.end(rng.choice(stopped))
        elif is_quiet and draw < 0.75 and running:
            node.terminate(rng.choice(running))
        elif (
            is_quiet
            and draw < 0.87
            and running
            and "cpu" in (old := node.pods[rng.choice(running)]).containers[0].resources.limits
        ):
            amounts = {"memory": int(requested(old, "memory")) >> 30, "tokens": int(requested(old, CPU_TOKENS))}
            node.resize(
                job(old.uid, int(requested(old, "cpu")) + rng.choice([1, 2, 3]), int(requested(old, GPU)), **amounts)
            )
        elif is_quiet and draw < 0.93:  # by another scheduler
            node.bind(rng.choice([pod, job(pod.uid, 1, 1, burstable=True)]))
        else:
            draw = 1
        is_behind = is_behind or draw < 1
        if rng.random() < 0.6:
            node.reconcile(reads_devices=(reads_devices := rng.random() < 0.7))
            records, is_behind = node.worker.state.pods, not reads_devices
            passed = {uid for uid in passed if records[uid].unplaced}
            assert all(is_awaiting(records[uid].unplaced) for uid in passed), number
            seen["waiting"] += any(each.degraded or each.resize.desired for each in records.values())
            reports.append(node.publish())
        while reports and rng.random() < 0.6:
            node.report(reports.pop(0))
    return seen


@pytest.mark.parametrize(
    "seeds",
    [
        range(1),
        pytest.param(range(1, 4), marks=pytest.mark.long),
        *(pytest.param(range(first, first + 12), marks=pytest.mark.long) for first in (48, 80, 1000)),
    ],
)
def test_forecast_agrees_with_the_agent_although_the_agent_and_its_reports_lag(seeds):
    seen = sum(map(simulate, seeds), Counter())
    assert len(seen) == 6
    assert min(seen.values()) >= len(seeds) // 2
