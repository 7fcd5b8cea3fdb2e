"""KAI-Scheduler's predicted NUMA nodes break ties, and do nothing else."""

import json
import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import CPUSet, node_ids
from pinfold.model.devices import PodDevices
from pinfold.model.pod import CPU_PREFERENCES, PREDICTED_PLACEMENT
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import fresh
from pinfold.policies.pods.metadata import with_decision_metadata
from pinfold.policies.topologymanager.devices import device_hints
from pinfold.tools.support_bundle.redaction import Redaction
from tests.harness.nodes import node
from tests.policies.cpu_machines import regular
from tests.policies.nodes import pod

GPU = "example.com/gpu"
GPUS = {GPU: (1, 2, 4, 8)}
NO_GPU = device_hints(15, PodDevices({}, GPUS))
STRATEGIES = ["none", "least-allocated", "most-allocated"]


def four_nodes(policy="single-numa-node", strategy="none", **settings):
    options = {"numa-allocation-strategy": strategy}
    return node(regular(32, numa=4), topology_policy=policy, topology_options=options, **settings)


def predicted(plain, amounts, resource="cpu"):
    zones = [{"zone": f"node-{zone}", "amount": {resource: str(amount)}} for zone, amount in amounts.items()]
    return replace(plain, annotations={**plain.annotations, PREDICTED_PLACEMENT: json.dumps(zones)})


def place(managers, new, devices=NO_GPU):
    return [node_ids(hint.affinity) for hint in admit(managers, fresh(managers), new, devices).affinities.values()]


def count_by_node(managers, cpus):
    masks = managers.machine.topology.numa_masks
    return {zone: count for zone in sorted(masks) if (count := len(cpus & CPUSet(masks[zone])))}


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("scope", ["container", "pod"])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_gang_is_placed_as_predicted_in_any_order(strategy, scope):
    kubelet = four_nodes(topology_scope=scope)  # the scheduler models the kubelet
    managers = four_nodes(strategy=strategy, topology_scope=scope)
    chance = random.Random(1)
    for _ in range(30):
        grants = fresh(kubelet)
        gang = []
        for uid in "abcdef":
            others = {f"c{index}": str(chance.randint(1, 5)) for index in range(chance.randint(0, 2))}
            member = pod(uid, cpu=str(chance.randint(1, 8)), **others)
            grants = admit(kubelet, grants, member).grants
            if amounts := count_by_node(kubelet, grants.cpu.held_by(uid)):
                gang.append((member, amounts))
        chance.shuffle(gang)
        grants = fresh(managers)
        for member, amounts in gang:
            grants = admit(managers, grants, predicted(member, amounts), NO_GPU).grants
            assert count_by_node(managers, grants.cpu.held_by(member.uid)) == amounts


@given(
    policy=st.sampled_from(["single-numa-node", "restricted", "best-effort"]),
    strategy=st.sampled_from(STRATEGIES),
    scope=st.sampled_from(["container", "pod"]),
    memory=st.sampled_from(["None", "Static"]),
    running=st.lists(st.integers(1, 8), max_size=5),
    sizes=st.lists(st.integers(1, 12), min_size=1, max_size=3),
    amounts=st.dictionaries(st.integers(0, 3), st.integers(0, 12), min_size=1),
)
def test_prediction_only_breaks_ties(policy, strategy, scope, memory, running, sizes, amounts):
    managers = four_nodes(policy, strategy, topology_scope=scope, memory_policy=memory)
    grants = fresh(managers)
    for index, size in enumerate(running):
        grants = admit(managers, grants, pod(f"p{index}", cpu=str(size))).grants
    plain = pod("new", cpu=str(sizes[0]), **{f"c{index}": str(size) for index, size in enumerate(sizes[1:])})
    usual = admit(managers, grants, plain, NO_GPU)
    steered = admit(managers, grants, predicted(plain, amounts), NO_GPU)
    if not steered.admitted:
        assert steered == usual
        return
    assert len(steered.grants.cpu.held_by("new")) == sum(sizes)
    first, usual_first = (result.merges[0].merged.best for result in (steered, usual))
    assert first.preferred == usual_first.preferred
    assert first.affinity.bit_count() == usual_first.affinity.bit_count()
    if usual.admitted and all(hint.preferred for hint in usual.affinities.values()):
        assert all(hint.preferred for hint in steered.affinities.values())


@pytest.mark.parametrize("policy", ["single-numa-node", "best-effort"])
def test_prediction_that_leaves_no_room_for_a_later_container_is_dropped(policy):
    managers = node(regular(16, numa=2), topology_policy=policy)
    assert place(managers, predicted(pod("a", large="8"), {1: 10}), device_hints(3, None)) == [(0,), (1,)]


def test_wide_pod_gets_the_predicted_set():
    assert place(four_nodes("restricted"), predicted(pod("a", cpu="12"), {1: 8, 3: 4})) == [(1, 3)]


def test_predicted_memory_tells_containers_without_exclusive_cpus_apart():
    new = predicted(pod("a", cpu="500m", log="500m"), {1: "1Gi", 2: "64Mi"}, "memory")
    assert place(four_nodes(memory_policy="Static"), new) == [(1,), (2,)]


def test_container_stays_beside_its_device():
    devices = device_hints(15, PodDevices({"app": {GPU: (4,)}}, GPUS))
    assert place(four_nodes("best-effort"), predicted(pod("a"), {1: 2}), devices) == [(2,)]


def test_prediction_comes_before_the_cpus_of_host_units():
    managers = four_nodes()
    confined = CPUSet(managers.machine.topology.numa_masks[1])
    managers = replace(managers, config=replace(managers.config, confined_cpus=(confined,)))
    assert place(managers, predicted(pod("a", cpu="8"), {1: 8})) == [(1,)]


def test_prediction_chooses_among_l3_caches():
    managers = node(regular(32, numa=4, cache_cores=8), topology_policy="single-numa-node")
    plain = replace(pod("a"), annotations={CPU_PREFERENCES: "one-l3-cache"})
    assert [place(managers, predicted(plain, {zone: 2})) for zone in (1, 2)] == [[(1,)], [(2,)]]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "node-1",
        "null",
        "[1]",
        "[[]]",
        "[{}]",
        '{"zone": "node-1"}',
        '[{"zone": 1}]',
        '[{"zone": "node--1"}]',
        '[{"zone": "node-1"}, {"zone": "node-4"}]',
        '[{"zone": "node-1", "amount": [2]}]',
        '[{"zone": "node-1", "amount": {"cpu": "two"}}]',
        '[{"zone": "node-1", "amount": {"cpu": "-2"}}]',
        '[{"zone": "node-1", "amount": {"cpu": "1e999999999"}}]',
        pytest.param("[" * 16000, id="deep"),
        pytest.param('[{"zone": "node-1"}]' + " " * 20000, id="long"),
    ],
)
def test_invalid_prediction_is_ignored(text):
    assert place(four_nodes(), replace(pod("a"), annotations={PREDICTED_PLACEMENT: text})) == [(3,)]


def test_prediction_survives_the_sources_the_decision_log_and_redaction():
    text = '[{"zone": "node-1", "amount": {"cpu": "2", "secret.example/nic": "1"}, "owner": "secret"}]'
    logged = with_decision_metadata(replace(pod("a"), annotations={PREDICTED_PLACEMENT: text})).as_asked
    redacted = Redaction(b"key").pod(logged)
    assert place(four_nodes(), redacted) == [(1,)]
    assert "secret" not in str(redacted)
