"""The scheduler extender's answers, with reports from the agent's real decisions. Nodes have 3 + 4 assignable CPUs."""

import json
import random
from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.occupancy import ADMISSION
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.state import Resize, ResizeState
from pinfold.occupancy.annotations import allocations
from pinfold.occupancy.annotations.allocations import ALLOCATIONS, decode_allocations
from pinfold.occupancy.formats.heartbeat import Heartbeat
from pinfold.occupancy.rules.values import Pinning
from pinfold.parts.scheduler.rules.forecast import AWAITS_REPORT, PREEMPTING
from pinfold.parts.scheduler.rules.placement import UNREADABLE, UNREPORTED_SECONDS, PodPlacer
from pinfold.parts.scheduler.rules.room import NO_CPUS, NO_NUMA_NODE
from pinfold.policies.allocation.scopes import admit
from pinfold.topology.machine import RawCPU, discover
from tests.harness.extender_cluster import Cluster, pending, pinned
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed, init, sidecar, sized
from tests.occupancy.cluster.agents import NOW, Worker, agent_pod, small
from tests.policies.cpu_machines import regular

GPU = "example.com/gpu"


def test_node_is_rejected_with_a_reason_that_is_the_same_for_all_nodes():
    cluster = Cluster(pinned("a", 2), pinned("b", 2))
    assert [cluster.reason(2), cluster.reason(3), cluster.reason(4)] == ["", NO_NUMA_NODE, NO_CPUS]
    assert cluster.reason(1, memory="65Gi") == NO_NUMA_NODE


@pytest.mark.parametrize(
    ("annotations", "reason", "hint"),
    [
        ({CPU_PREFERENCES[:-1]: "whole-cores"}, "InvalidCPUPreference", f"use {CPU_PREFERENCES}"),
        ({CPU_PREFERENCES: "whole-core"}, "InvalidCPUPreference", "'whole-core' is not a CPU preference; use whole-"),
        ({CPU_PREFERENCES: "numa-node=0"}, "CPUPreferenceUnavailable", f"remove it from {CPU_PREFERENCES}"),
    ],
)
def test_invalid_preference_is_the_reason_whatever_room_the_node_has(annotations, reason, hint):
    empty, full = Cluster(), Cluster(pinned("a", 3), pinned("b", 4))
    (found,) = {cluster.reason(2, annotations=annotations) for cluster in (empty, full)}
    assert found.startswith(f"pinfold: {reason}: ")
    assert hint in found
    assert full.reason("500m", annotations=annotations) == ""  # the agent does not delay a pod without exclusive CPUs


def test_bindings_count_until_and_after_the_report_shows_them():
    cluster, pod = Cluster(), pinned("a", 4)
    cluster.placement.assume_binding(pending(pod), "n1", NOW)
    assert cluster.reason(4) == NO_CPUS
    for step in (lambda: cluster.show(pod), cluster.report, lambda: cluster.worker.run(pod), cluster.report):
        step()
        assert (cluster.reason(4), cluster.reason(3)) == (NO_CPUS, "")


def test_binding_that_the_watch_never_shows_expires():
    cluster = Cluster()
    cluster.placement.assume_binding(pending(pinned("a", 4)), "n1", NOW)
    cluster.reject(pinned("b", 4))
    cluster.placement.expire(NOW + UNREPORTED_SECONDS + 1)
    assert cluster.woken() == ["b"]


@pytest.mark.parametrize("ending", [{"is_deleted": True}, {"status": {"phase": "Succeeded"}}])
def test_ended_pod_frees_its_room_before_the_report_shows_it(ending):
    cluster = Cluster(first := pinned("a", 4, memory="60Gi"))
    cluster.reject(pinned("b", 4, memory="60Gi"))
    assert cluster.woken() == []
    cluster.show(first, **ending)
    assert cluster.woken() == ["b"]


def test_force_deleted_pod_keeps_its_room_until_the_report_frees_it():
    cluster = Cluster(first := pinned("a", 4))
    cluster.show(first, {"containerStatuses": [{"name": "c0", "state": {"running": {}}}]}, is_deleted=True)
    assert cluster.reason(4) == NO_CPUS
    cluster.end_on_agent(first)
    cluster.report()
    assert cluster.reason(4) == ""


def test_unplaced_pod_takes_freed_room_first():
    cluster = Cluster(first := pinned("a", 4), pinned("waits", 4))
    cluster.show(first, is_deleted=True)
    assert (cluster.reason(4), cluster.reason(3)) == (NO_CPUS, "")


def test_allocation_of_a_pod_that_the_watch_does_not_show_stays_in_use():
    cluster = Cluster()
    cluster.worker.run(pinned("static", 4))
    cluster.report()
    assert cluster.reason(4) == NO_CPUS


def test_pod_must_fit_if_the_agent_releases_before_it_admits():
    """In the order of the watch, b takes the second NUMA node, and the first is free again. In one pass, b takes the first."""
    cluster = Cluster(first := pinned("a", 3), pinned("x", 1, memory="60Gi"), managers=small(topology_scope="pod"))
    cluster.worker.pods |= {"b": pinned("b", 1)}
    cluster.show(cluster.worker.pods["b"])
    cluster.show(first, is_deleted=True)
    assert cluster.reason(3, memory="30Gi") != ""
    cluster.end_on_agent(first)
    assert not admit(cluster.worker.managers, cluster.worker.state.grants, pinned("new", 3, memory="30Gi")).admitted


def test_pod_must_also_fit_once_the_terminating_pods_have_ended():
    """More room can reject a pod in scope container: its first container then takes the NUMA node that the second needs."""
    managers = node(regular(16, numa=2), memory_policy="Static", topology_policy="restricted")
    pods = pinned("stays", 4), pinned("ends", 2), pinned("memory", 4, memory="60Gi")
    new = named("new", guaranteed("3", "1Gi", "first"), guaranteed("1", "30Gi", "second"))
    cluster = Cluster(*pods, managers=managers)
    assert not cluster.placement.check(pending(new), "n1").reason
    cluster.end_on_agent(pods[1])
    assert not admit(managers, cluster.worker.state.grants, new).admitted
    cluster.show(replace(pods[1], deletion_timestamp="2027-01-01T00:00:00Z"))
    assert cluster.placement.check(pending(new), "n1").reason


def test_node_waits_for_its_report_if_its_events_have_too_many_orders():
    cluster = Cluster(*(old := [pinned(name, 1) for name in "abcdef"]))
    cluster.show(new := pinned("g", 1))
    for pod in old:
        cluster.show(pod, is_deleted=True)
    assert cluster.reason(1) != ""
    cluster.reject(pinned("waits", 1))
    cluster.worker.run(new)
    cluster.report()
    assert cluster.woken() == ["waits"]


def test_room_of_a_deferred_resize_is_kept_also_when_a_pod_ends():
    cluster = Cluster(grows := pinned("grows", 1), ends := pinned("ends", 2), pinned("other", 4))
    state = cluster.worker.state
    resize = Resize(ResizeState.DEFERRED, desired=pinned("grows", 3))
    cluster.worker.state = replace(state, pods={**state.pods, grows.uid: replace(state.pods[grows.uid], resize=resize)})
    cluster.worker.show(report_stamp=(state.epoch, 1000))
    cluster.report()
    cluster.show(ends, is_deleted=True)
    assert cluster.reason(1) == NO_CPUS


def test_deferred_resize_that_can_never_fit_keeps_no_room():
    cluster = Cluster(grows := pinned("grows", 1), ends := pinned("ends", 1), pinned("other", 4))
    state = cluster.worker.state
    resize = Resize(ResizeState.DEFERRED, desired=pinned("grows", 3, memory="70Gi"))
    cluster.worker.state = replace(state, pods={**state.pods, grows.uid: replace(state.pods[grows.uid], resize=resize)})
    cluster.worker.show(report_stamp=(state.epoch, 1000))
    cluster.report()
    assert (cluster.reason(1), cluster.reason(2)) == ("", NO_CPUS)
    cluster.show(ends, is_deleted=True)
    assert cluster.reason(2) == ""


def test_node_waits_for_the_report_of_a_resize():
    cluster = Cluster(pinned("a", 1))
    cluster.show(pinned("a", 3))
    assert cluster.reason(2) == AWAITS_REPORT
    cluster.worker.run(pinned("a", 3))
    cluster.report()
    assert cluster.reason(2) == ""


def test_resize_that_no_report_shows_blocks_the_node_only_for_a_while():
    cluster = Cluster(pinned("a", 1))
    cluster.show(pinned("a", 3))
    cluster.placement.expire(NOW + UNREPORTED_SECONDS + 1)
    assert cluster.reason(2) == ""


def with_gpu(name, cpus):
    text = f"cpu={cpus} memory=1Gi {GPU}=1"
    return named(name, app(text, text))


def test_pod_needs_cpus_beside_a_free_device():
    devices = NodeDevices(allocatable={GPU: (0b01,)}, answering=True)
    cluster = Cluster(devices=devices)
    assert cluster.placement.check(pending(with_gpu("large", 4)), "n1").reason == NO_NUMA_NODE
    assert cluster.placement.check(pending(with_gpu("a", 1)), "n1").reason == ""
    cluster.show(with_gpu("a", 1))
    assert "devices" in cluster.placement.check(pending(with_gpu("b", 1)), "n1").reason


def test_preempting_a_pod_frees_its_device():
    devices = NodeDevices(allocatable={GPU: (0b01,)}, pods={"a": {"app": {GPU: (0b01,)}}}, answering=True)
    cluster = Cluster(with_gpu("a", 1), pinned("other", 1), devices=devices)
    assert cluster.placement.is_worth_preempting(pending(with_gpu("b", 1)), "n1", ["a"])
    assert not cluster.placement.is_worth_preempting(pending(with_gpu("b", 1)), "n1", ["other"])


def test_isolated_cpus_are_freed():
    managers = small(isolated_cpus=CPUSet.parse("4-7"))
    wish = {"annotations": {"prefer-isolated-cpus.resource-policy.nri.io": "true"}}
    cluster = Cluster(first := pinned("a", 4, **wish), managers=managers)
    assert cluster.reason(4, **wish) == NO_CPUS
    cluster.show(first, is_deleted=True)
    assert cluster.reason(4, **wish) == ""


@pytest.mark.parametrize(
    ("view", "reason"),
    [
        ({"paused": True, "pinning": Pinning.PAUSED}, "Paused"),
        ({"paused": True, "released": True, "pinning": Pinning.OFF}, "Released"),
        ({"ready": False}, "NotReady"),
    ],
)
def test_pod_is_woken_when_the_agent_can_pin_again(view, reason):
    cluster = Cluster()
    cluster.worker.show(**view)
    cluster.report()
    assert cluster.reason(1) == f"pinfold: the agent is {reason} (see `kubectl pinfold nodes`)"
    cluster.reject(pinned("a", 1))
    cluster.worker.run()
    cluster.report()
    assert cluster.woken() == ["a"]


def test_node_is_excluded_when_its_heartbeat_ages():
    cluster = Cluster()
    cluster.placement.expire(NOW + 149)
    assert cluster.reason(1) == ""
    cluster.placement.expire(NOW + 151)
    assert cluster.reason(1) == "pinfold: the agent is Stale (see `kubectl pinfold nodes`)"
    cluster.report(cluster.worker.topology(Heartbeat(NOW + 151, 60)), NOW + 151)
    assert cluster.reason(1) == ""


def show_agent(placement, namespace="kube-system", started="", **state):
    document = agent_pod(**state)
    document["metadata"] |= {"uid": f"agent-{namespace}", "namespace": namespace}
    if started:
        document["status"]["containerStatuses"][0]["state"]["running"]["startedAt"] = started
    placement.put_pod(document, NOW)


def test_agent_in_a_pod_is_available_from_its_first_report():
    cluster = Cluster(in_pod=True)
    assert cluster.reason(1) == "pinfold: the agent is Down (see `kubectl pinfold nodes`)"
    show_agent(cluster.placement, waiting="CrashLoopBackOff")
    assert cluster.reason(1) == "pinfold: the agent is Down (see `kubectl pinfold nodes`)"
    show_agent(cluster.placement, ready=False, started="2027-01-15T08:00:01Z")  # a second after NOW
    assert cluster.reason(1) == "pinfold: the agent is Stale (see `kubectl pinfold nodes`)"
    cluster.report(cluster.worker.topology(Heartbeat(NOW + 2, 60)))
    assert cluster.reason(1) == ""


def test_only_an_agent_in_the_given_namespace_makes_a_node_managed():
    placement, pod = PodPlacer("kube-system"), pending(pinned("a", 1))
    show_agent(placement, "stranger")
    assert placement.check(pod, "n1").reason == ""
    show_agent(placement)
    assert placement.check(pod, "n1").reason == "pinfold: the agent publishes no report (see `kubectl pinfold nodes`)"


def test_pinned_pod_with_the_agents_label_takes_its_room():
    placement, worker = PodPlacer("kube-system"), Worker(in_pod=False)
    placement.put_report(worker.topology(), NOW)
    worker.run(pinned("a", 4))
    forged = worker.pod("a")
    forged["metadata"]["labels"] = {"app.kubernetes.io/name": "pinfold"}
    placement.put_pod(forged, NOW)
    assert placement.check(pending(pinned("b", 4)), "n1").reason == NO_CPUS


def test_pods_that_need_no_allocation_pass_a_paused_node():
    cluster = Cluster(managers=small(memory_policy="None"))
    cluster.worker.show(paused=True, pinning=Pinning.PAUSED)
    cluster.report()
    sharing = pinned("a", 1, annotations={"pinfold.dev/unplaced": "share"})
    assert cluster.reason("500m") == ""
    assert cluster.placement.filter(pending(sharing), ["n1"], NOW) == (["n1"], {})


@pytest.mark.parametrize(("memory_policy", "reason"), [("None", ""), ("Static", NO_CPUS)])
def test_pod_that_asks_to_share_passes_a_full_node_only_if_it_would_start_there(memory_policy, reason):
    cluster = Cluster(pinned("a", 3), pinned("b", 4), managers=small(memory_policy=memory_policy))
    sharing = pending(pinned("c", 1, annotations={"pinfold.dev/unplaced": "share"}))
    assert cluster.placement.filter(sharing, ["n1"], NOW) == (([], {"n1": reason}) if reason else (["n1"], {}))
    assert cluster.placement.check(sharing, "n1").reason == reason
    assert cluster.placement.is_worth_preempting(sharing, "n1", []) == (not reason)


def test_nodes_without_pinfold_pass_with_the_lowest_score():
    cluster, pod = Cluster(), pending(pinned("a", 1))
    cluster.report({"metadata": {"name": "foreign"}, "zones": []})
    assert sorted(cluster.placement.filter(pod, ["n1", "plain", "foreign"], NOW)[0]) == ["foreign", "n1", "plain"]
    assert cluster.placement.score(pod, ["n1", "plain", "foreign"]) == {"n1": 10}


@pytest.mark.parametrize("annotation", [ALLOCATIONS, ADMISSION, "pinfold.dev/status", "pinfold.dev/heartbeat"])
@pytest.mark.parametrize("text", ["{", "[]", '{"schema":99}', '{"schema":1,"pods":{"a":{"cpus":"9-1"}}}'])
def test_unreadable_report_excludes_only_its_node(annotation, text):
    cluster, document = Cluster(), Worker(name="bad", in_pod=False).topology()
    cluster.report(json.loads(json.dumps(document)))
    document["metadata"]["annotations"][annotation] = text
    assert cluster.report(document)
    assert not cluster.report(document)  # it is logged once
    assert cluster.placement.filter(pending(pinned("a", 1)), ["n1", "bad"], NOW) == (["n1"], {"bad": UNREADABLE})
    cluster.report(Worker(name="bad", in_pod=False).topology())
    assert cluster.placement.check(pending(pinned("a", 1)), "bad").reason == ""


def test_report_with_inconsistent_tables_does_not_affect_other_nodes():
    cluster, document = Cluster(), Worker(name="bad", in_pod=False).topology()
    inputs = json.loads(document["metadata"]["annotations"][ADMISSION])
    del inputs["free"]["memory"]["machine"]["0"]
    inputs["free"]["cpu"]["default"] = "0-99"
    document["metadata"]["annotations"][ADMISSION] = json.dumps(inputs)
    cluster.report(document)
    assert cluster.placement.filter(pending(pinned("a", 1)), ["bad", "n1"], NOW) == (["n1"], {"bad": UNREADABLE})


def test_report_of_release_0_2_0_is_used():
    path = Path(__file__).parents[4] / "fixtures/stored-0.2.0/kubernetes/noderesourcetopology.json"
    document, placement = json.loads(path.read_text()), PodPlacer()
    annotations = document["metadata"]["annotations"]
    status = json.loads(annotations["pinfold.dev/status"]) | {"mode": "Enforcing", "inPod": False, "ready": True}
    annotations |= {"pinfold.dev/status": json.dumps(status)}
    annotations["pinfold.dev/heartbeat"] = Worker().topology()["metadata"]["annotations"]["pinfold.dev/heartbeat"]
    placement.put_report(document, NOW)
    reasons = [placement.check(pending(pinned("a", cpus)), document["metadata"]["name"]).reason for cpus in (1, 8)]
    assert reasons == ["", NO_CPUS]
    assert placement.count_nodes() == {"exact": 0, "estimated": 1, "unavailable": 0}


def test_report_of_release_0_3_0_is_used():
    path = Path(__file__).parents[4] / "fixtures/stored-0.3.0/kubernetes/noderesourcetopology.json"
    placement = PodPlacer()
    assert placement.put_report(json.loads(path.read_text()), NOW) == ""
    assert [placement.check(pending(pinned("a", cpus)), "n1").reason for cpus in (2, 3)] == ["", NO_CPUS]
    assert placement.count_nodes() == {"exact": 1, "estimated": 0, "unavailable": 0}


def test_report_of_release_0_4_0_is_used_with_its_reservation():
    path = Path(__file__).parents[4] / "fixtures/stored-0.4.0/kubernetes/noderesourcetopology.json"
    placement = PodPlacer()
    assert placement.put_report(json.loads(path.read_text()), NOW) == ""
    assert placement.check(pending(pinned("a", 1)), "n1").reason == NO_CPUS  # a resize has reserved the last CPU
    assert placement.count_nodes() == {"exact": 1, "estimated": 0, "unavailable": 0}


def test_node_that_omits_its_admission_inputs_is_rejected_and_the_cause_is_logged():
    devices = NodeDevices({}, {f"{'x' * 200}.example.com/r{n}": (1,) for n in range(700)}, True)
    cluster = Cluster()
    assert "omitted by the agent" in cluster.report(Worker(devices=devices, in_pod=False).topology())
    assert cluster.reason(1) == UNREADABLE


def test_bindings_are_inferred_from_the_totals_of_an_older_agent(monkeypatch):
    monkeypatch.setattr(allocations, "MAX_BYTES", 0)
    cluster, first, second = Cluster(), pinned("a", 3), pinned("b", 2)
    assert ALLOCATIONS not in cluster.worker.topology()["metadata"]["annotations"]
    for pod in (first, second):
        cluster.show(pod)
    for pod in (first, second, second):
        assert (cluster.reason(3), cluster.reason(2)) == (NO_CPUS, "")
        cluster.worker.run(pod)
        cluster.report()
    assert not cluster.placement.is_worth_preempting(pending(pinned("c", 3)), "n1", ["a"])


def test_annotation_lists_allocated_and_unplaced_pods_only():
    worker = Worker(small(memory_policy="None"), pinned("a", 4), pinned("b", 4), named("burstable", app("cpu=1")))
    found = decode_allocations(worker.topology()["metadata"]["annotations"][ALLOCATIONS])
    assert {uid: str(each.cpus) for uid, each in found.items()} == {"a": "4-7", "b": ""}


def test_victims_must_free_one_numa_node():
    cluster = Cluster(pinned("a", 2), pinned("b", 2), pinned("c", 2))
    worth = [cluster.placement.is_worth_preempting(pending(pinned("new", 4)), "n1", uids) for uids in ("ab", "bc", "")]
    assert worth == [False, True, False]


def test_room_is_kept_for_a_preempting_pod():
    ends = pinned("ends", 2, deletion_timestamp="2027-01-01T00:00:00Z")
    cluster = Cluster(pinned("a", 3), ends)
    cluster.show(preemptor := pinned("urgent", 4, priority=10), {"nominatedNodeName": "n1"}, node_name="")
    assert (cluster.reason(1), cluster.reason(1, priority=11)) == (PREEMPTING, "")
    cluster.reject(pinned("small", 1))
    cluster.show(preemptor, {"nominatedNodeName": "n1"}, node_name="", is_deleted=True)
    assert cluster.woken() == ["small"]


def test_pods_are_woken_by_priority_and_only_for_nodes_that_rejected_them():
    cluster = Cluster(first := pinned("a", 4))
    for name, priority in (("low", 0), ("high", 1), ("deleted", 2)):
        cluster.reject(pinned(name, 4, priority=priority))
    cluster.show(pinned("deleted", 4), node_name="", is_deleted=True)
    cluster.report(Worker(name="not-selected", in_pod=False).topology())
    assert cluster.woken() == []
    cluster.show(first, is_deleted=True)
    assert cluster.woken() == ["high"]
    cluster.show(pinned("high", 4), node_name="", is_deleted=True)
    assert cluster.woken() == ["low"]


def test_new_process_wakes_the_pending_pods_of_its_scheduler():
    cluster = Cluster()
    for name in ("pinfold", "default-scheduler"):
        cluster.show(pinned(name, 1, scheduler_name=name), node_name="", is_initial=True)
    assert cluster.woken() == ["pinfold"]


def test_nothing_remains_of_ended_pods_and_removed_nodes():
    cluster = Cluster(first := pinned("a", 1))
    cluster.show(first, is_deleted=True)
    cluster.placement.remove_report("n1", NOW)
    cluster.placement.expire(NOW + UNREPORTED_SECONDS + 1)
    assert not any(vars(cluster.placement)[name] for name in ("_nodes", "_node_of", "_rejected"))


def random_pod(rng, name):
    def amounts(cpus):
        text = f"cpu={cpus} memory={rng.choice([1, 1, 8, 30, 70])}Gi"
        return text, text

    cpus = rng.choice([1, 1, 2, 2, 3, 4, 6, 10])
    main = app(*amounts(cpus))
    return rng.choice(
        [
            named(name, main),
            named(name, main, app(*amounts(rng.choice([1, "500m"])), "helper")),
            named(name, init(*amounts(3)), sidecar(*amounts(1)), main),
            named(name, app(), resources=sized(*amounts(cpus))),
        ]
    )


CONFIGURATIONS = [
    node(regular(16, numa=2), memory_policy=memory, topology_policy=policy, topology_scope=scope, feature_gates=gates)
    for gates in [{"PodLevelResourceManagers": True}]
    for memory in ("None", "Static")
    for policy in ("best-effort", "restricted", "single-numa-node")
    for scope in ("container", "pod")
]


WITH_PREFERENCES = [  # for the seeds from 1000 on
    node(machine, memory_policy="Static", topology_policy=policy, topology_scope=scope, feature_gates=gates)
    for gates in [{"PodLevelResourceManagers": True}]
    for machine in [discover(RawCPU(cpu, cpu % 12, cpu % 12 // 6, cpu % 12 // 6, cpu % 12 // 3) for cpu in range(24))]
    for policy, scope in (("none", "container"), ("best-effort", "pod"), ("single-numa-node", "container"))
]
QUICK_SEEDS = (0, 3, 7, 8, 10, 1001, 1002)  # each topology policy with each scope and memory policy


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize(
    ("seed", "steps"),
    [
        *((seed, 60) for seed in QUICK_SEEDS),
        (113, 120),
        *(pytest.param(seed, 120, marks=pytest.mark.long) for seed in (*range(60), *range(1000, 1006))),
    ],
)
def test_no_pod_is_rejected_or_overlooked_although_the_agent_and_its_reports_lag(seed, steps):
    choices = WITH_PREFERENCES if seed >= 1000 else CONFIGURATIONS
    rng, cluster = random.Random(seed), Cluster(managers=choices[seed % len(choices)])
    worker, live, reports, admitted = cluster.worker, {}, [], 0
    for number in range(steps):
        pod, draw = random_pod(rng, f"p{number}"), rng.random()
        if seed >= 1000:
            pod = replace(pod, annotations={CPU_PREFERENCES: rng.choice(["", "whole-cores", "one-l3-cache"])})
        if draw < 0.55 and not cluster.placement.check(pending(pod), "n1").reason:
            live[pod.name], admitted = pod, admitted + 1
            cluster.show(pod)
        elif 0.55 <= draw < 0.7 and (names := sorted(live.keys() & worker.pods.keys())):
            cluster.show(live.pop(rng.choice(names)), is_deleted=True)
        if rng.random() < 0.5:  # one pass of the agent handles all events since the last one
            worker.pods = dict(live)
            worker.run()
            assert not [uid for uid, record in worker.state.pods.items() if record.unplaced]
            reports.append(worker.topology())
        while reports and rng.random() < 0.4:
            cluster.report(reports.pop(0))
        if not reports and worker.pods == live and pod.name not in live:
            fits = admit(worker.managers, worker.state.grants, pod).admitted
            assert fits == (not cluster.placement.check(pending(pod), "n1").reason)
    assert admitted > 5
