"""The list of tokens is constant, and the unassigned tokens that carry a NUMA node are the CPUs that a new pod can get there."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.state import PodPhase
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.tokens.cpu_tokens import count_free_tokens, decide_tokens
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed
from tests.policies.cpu_machines import regular
from tests.reconcile.kubelet_node import BOTH, CAPACITY, GPU, Node

ASKS = f"cpu=4 memory=1Gi {GPU}=1 {CPU_TOKENS}=4"
POD = named("a", app(ASKS, ASKS))
IDS = frozenset({"1-0", "1-2", "1-5", "1-7"})
EMPTY = NodeDevices({}, BOTH, True, 5.0, has_tokens=True)
ASSIGNED = replace(EMPTY, pods={"a": {"app": {GPU: (0b10,)}}}, tokens={"a": IDS})


def available(here, devices, **options):
    """Return the number of tokens by NUMA node that the kubelet can assign, once it has taken back those of unknown pods."""
    tokens = decide_tokens(here.managers, here.plan.state, devices, **options)
    assigned = frozenset().union(*(ids for uid, ids in devices.tokens.items() if uid))
    assert all(each.is_healthy and each.numa_node == int(each.id[0]) for each in tokens if each.id in assigned)
    return Counter(
        each.numa_node for each in tokens if each.is_healthy and each.numa_node is not None and each.id not in assigned
    )


def reconcile(here, devices, *pods, **fields):
    seen = Observation([DesiredPod(each, "kubelet") for each in pods], now_seconds=100.0, devices=devices, **fields)
    here.plan = decide(here.managers, CAPACITY, here.plan.state, seen, {})


def resized(cpus, uid="a", tokens=4):
    asks = f"cpu={cpus} memory=1Gi {GPU}=1 {CPU_TOKENS}={tokens}"
    return named(uid, app(asks, asks))


def test_every_numa_node_has_as_many_labels_as_cpus_and_only_the_free_ones_are_healthy():
    here = Node()
    here.reconcile(EMPTY, named("plain", guaranteed(3)))
    tokens = decide_tokens(here.managers, here.plan.state, EMPTY)
    assert Counter(each.numa_node for each in tokens if each.numa_node is not None) == {0: 8, 1: 8}
    assert available(here, EMPTY) == {0: 7, 1: 5}


@pytest.mark.long(light=True)
@pytest.mark.parametrize("seed", range(5))
def test_ids_and_their_health_never_change(seed):
    """The kubelet crashes if an ID disappears, and a scheduler cannot preempt if the number of healthy IDs changes."""
    chance, here, pods, devices = random.Random(seed), Node(), {}, EMPTY
    first = tokens = decide_tokens(here.managers, here.plan.state, devices)
    for number in range(60):
        uid, cpus, numa = f"p{number}", chance.randint(1, 5), chance.randrange(2)
        held = frozenset().union(*devices.tokens.values())
        near = [each.id for each in tokens if each.is_healthy and each.numa_node == numa and each.id not in held]
        if len(pods) > 3:
            del pods[chance.choice(sorted(pods))]
        elif devices.tokens and chance.random() < 0.4:
            uid = chance.choice(sorted(devices.tokens))
            pods[uid] = resized(chance.choice(["500m", 1, 6]), uid, len(devices.tokens[uid]))
        elif len(near) >= cpus and chance.random() < 0.7:
            pods[uid] = resized(cpus, uid, cpus)
            given = {**devices.tokens, uid: frozenset(chance.sample(near, cpus))}
            devices = replace(devices, pods={**devices.pods, uid: {"app": {GPU: (1 << numa,)}}}, tokens=given)
        else:
            pods[uid] = named(uid, guaranteed(cpus))
        devices = replace(devices, tokens={uid: ids for uid, ids in devices.tokens.items() if uid in pods})
        here.reconcile(devices, *pods.values())
        tokens = decide_tokens(here.managers, here.plan.state, devices, tokens)
        assert [(each.id, each.is_healthy) for each in tokens] == [(each.id, each.is_healthy) for each in first]
        assert available(here, devices) == Counter(count_free_tokens(here.managers, here.plan.state))
    assert sum(each.is_healthy for each in first) == 64


def test_count_does_not_change_when_the_kubelet_assigns_tokens_or_takes_them_back():
    here = Node()
    counts = []
    for devices, pods in (
        (replace(EMPTY, tokens={"": IDS}), []),  # the kubelet has admitted it first
        (replace(ASSIGNED, tokens={}), [POD]),  # the kubelet has assigned only the GPU so far
        (ASSIGNED, [POD]),
        (replace(EMPTY, tokens={"": IDS}), []),  # pinfold has released it first
    ):
        here.reconcile(devices, *pods)
        assert bool(here.cpus) == (devices is ASSIGNED)
        counts.append(available(here, devices)[1] + len(devices.tokens.get("a", ())))
    assert counts == [8] * 4


@pytest.mark.parametrize(("cpus", "free"), [("500m", 8), (1, 7), (6, 2)])
def test_tokens_of_a_resized_pod_do_not_count(cpus, free):
    here = Node()
    here.reconcile(ASSIGNED, POD)
    here.reconcile(ASSIGNED, resized(cpus))
    assert available(here, ASSIGNED) == {0: 7, 1: free}


def test_pod_that_lacks_room_keeps_no_other_pod_from_the_free_cpus():
    here, rest = Node(), named("rest", guaranteed(5))
    here.reconcile(EMPTY, rest)
    here.reconcile(ASSIGNED, rest, POD)
    assert (here.cpus, available(here, ASSIGNED)) == (CPUSet(), {0: 7, 1: 3})


def test_paused_agent_lets_the_kubelet_admit_the_pods_that_will_fit():
    here = Node()
    reconcile(here, ASSIGNED, POD, paused=True)
    assert (here.cpus, available(here, ASSIGNED)) == (CPUSet(), {0: 7, 1: 4})


def test_cpus_of_an_ending_pod_count_as_free_unless_the_kubelet_will_return_its_tokens():
    here, plain = Node(), named("plain", guaranteed(3))
    here.reconcile(ASSIGNED, POD, plain)
    assert available(here, ASSIGNED) == {0: 7, 1: 1}
    assert available(here, replace(ASSIGNED, finishing=frozenset({"plain"}))) == {0: 7, 1: 4}
    deleted = [replace(each, deletion_timestamp="2026-01-01T00:00:00Z") for each in (POD, plain)]
    seen = Observation([DesiredPod(each, "kubelet", running="app") for each in deleted], devices=ASSIGNED)
    here.plan = decide(here.managers, CAPACITY, here.plan.state, seen, {})
    assert (len(here.plan.state.grants.cpu.held), available(here, ASSIGNED)) == (7, {0: 7, 1: 4})
    assert count_free_tokens(here.managers, here.plan.state) == {0: 7, 1: 4}  # as `explain` counts, without the IDs


def test_cpus_of_an_ending_pod_are_offered_only_once():
    here, plain = Node(), named("plain", guaranteed(6))
    here.reconcile(EMPTY, plain)
    here.reconcile(ASSIGNED, plain, POD)
    assert (here.cpus, available(here, replace(ASSIGNED, finishing=frozenset({"plain"})))[1]) == (CPUSet(), 4)


@pytest.mark.parametrize(
    ("ending", "expected"),
    [({"high"}, {0: 1, 1: 8}), ({"low"}, {0: 1, 1: 2})],
)
def test_cpus_of_an_ending_pod_draw_no_best_effort_pod_from_a_numa_node_with_more_room(ending, expected):
    here = Node(node(regular(16, numa=2), topology_policy="best-effort"))
    here.reconcile(EMPTY, named("high", guaranteed(6)), named("low", guaranteed(6)))
    assert available(here, replace(EMPTY, finishing=frozenset(ending))) == expected


def test_list_grows_for_the_ids_of_0_3_0_and_for_many_shrunk_pods_and_never_shrinks():
    here = Node()
    many = replace(ASSIGNED, tokens={"a": frozenset({"1-99", *(f"1-{index}" for index in range(30))})})
    here.reconcile(many, resized(1, tokens=31))
    assert available(here, many) == {0: 7, 1: 7}
    grown = decide_tokens(here.managers, here.plan.state, many)
    smaller = Node(node(regular(4)))  # as after CPUs have gone offline
    later = decide_tokens(smaller.managers, smaller.plan.state, EMPTY, grown)
    assert {(each.id, each.is_healthy) for each in later} == {(each.id, each.is_healthy) for each in grown}


def test_only_assigned_tokens_are_healthy_while_the_plugin_is_disabled():
    here, devices = Node(), replace(ASSIGNED, has_tokens=False)
    here.reconcile(devices, POD)
    assert {each.id for each in decide_tokens(here.managers, here.plan.state, devices) if each.is_healthy} == IDS


def test_tokens_restrict_no_pod_while_pinfold_does_not_pin():
    here = Node()
    here.reconcile(ASSIGNED, POD)
    assert available(here, ASSIGNED, is_pinning=False) == {0: 8, 1: 8}


def test_only_whole_free_cores_count_with_full_pcpus_only():
    options = {"topology_policy": "single-numa-node", "cpu_options": {"full-pcpus-only": "true"}}
    here = Node(node(regular(16, numa=2, smt=2), **options))
    assert available(here, EMPTY) == {0: 6, 1: 8}


def test_nothing_is_advertised_until_the_devices_of_running_pods_are_known():
    here = Node()
    assert decide_tokens(here.managers, here.plan.state, replace(EMPTY, allocatable=None)) is None
    seen = Observation([DesiredPod(POD, "kubelet", running="app")], devices=ASSIGNED)
    state = decide(here.managers, CAPACITY, here.plan.state, seen, {}).state
    assert decide_tokens(here.managers, state, EMPTY) is None
    assert decide_tokens(here.managers, state, ASSIGNED) is not None
    assert decide_tokens(here.managers, state, replace(ASSIGNED, tokens={})) is not None  # it is older than the plugin


def test_new_agent_has_no_list_while_it_has_cpus_for_a_pod_that_the_kubelet_does_not_report():
    """The pod ended before any agent saw it run. With fewer tokens, the kubelet would reject one successor after another."""
    here = Node()
    here.reconcile(ASSIGNED, POD)
    assert (here.plan.state.pods["a"].phase, len(here.cpus)) == (PodPhase.ADMITTED, 4)
    assert decide_tokens(here.managers, here.plan.state, EMPTY) is None


def test_pod_that_the_kubelet_has_yet_to_admit_does_not_delay_the_list():
    here = Node()
    here.reconcile(EMPTY, POD)
    assert (here.cpus, available(here, EMPTY)) == (CPUSet(), {0: 7, 1: 8})


def test_cpus_of_a_terminating_pod_count_as_free_if_the_kubelet_has_already_returned_its_tokens():
    here = Node()
    here.reconcile(ASSIGNED, POD)
    deleted = DesiredPod(replace(POD, deletion_timestamp="2026-01-01T00:00:00Z"), "kubelet", running="app")
    here.plan = decide(here.managers, CAPACITY, here.plan.state, Observation([deleted], devices=ASSIGNED), {})
    assert (len(here.cpus), available(here, EMPTY)) == (4, {0: 7, 1: 8})
