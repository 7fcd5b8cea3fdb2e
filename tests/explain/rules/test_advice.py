"""Following the hint of a rejection gets the pod admitted, on random nodes with random pods."""

import random
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import pytest

from pinfold.explain.display.explanation import explain
from pinfold.explain.rules.advice import advised
from pinfold.explain.rules.derivation import MAX_SIZE_TRIALS, find_smaller_request
from pinfold.explain.rules.waiting import WaitingPods
from pinfold.model.devices import PodDevices
from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch, PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.grants import fresh, remove
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from tests.harness.nodes import GIB, named, node
from tests.harness.pods import app, guaranteed
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE

POLICIES = ("none", "best-effort", "restricted", "single-numa-node")


class Case:
    """A random, partly filled node, and a pod that it rejected."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        pick = self.random.choice
        numa, smt = pick((1, 2, 4)), pick((1, 2))
        self.cpus = numa * smt * pick((2, 4, 8))
        self._topology = regular(self.cpus, numa=numa, smt=smt)
        self._config: dict[str, Any] = {"topology_policy": pick(POLICIES), "topology_scope": pick(("container", "pod"))}
        self._config["memory_policy"] = pick(("None", "Static"))
        self._config["cpu_options"] = pick(({}, {"full-pcpus-only": "true"}))
        self.managers = self.with_policy(self._config["topology_policy"])
        amounts = {"cpu": self.cpus, "memory": numa * 8 * GIB, "pods": pick((3, 100))}
        self.room = NodeCapacity({}, {name: Quantity.of(amount) for name, amount in amounts.items()})
        self.state = State(Epoch(1, "0" * 16), grants=fresh(self.managers))

    def with_policy(self, policy: str) -> Managers:
        return node(self._topology, memory_gib=8, **{**self._config, "topology_policy": policy})

    def refusals(self) -> Iterator[tuple[Pod, Mapping[str, Any]]]:
        """Yield each rejected pod with its `explain` result. Pods that fit stay admitted."""
        for number in range(8):
            size = self.random.randint(1, max(1, self.cpus // self.random.choice((1, 2, 4))))
            pod = named(f"p{number}", guaranteed(str(size), f"{self.random.choice((1, 1, 2, 5, 12))}Gi"))
            if self.admits(pod):
                grants = admit_pod(snapshot_of(self.managers, self.room, self.state), pod).grants
                self.state = replace(self.state, grants=grants, pods={**self.state.pods, pod.uid: PodRecord(pod)})
            else:
                yield pod, explain(snapshot_of(self.managers, self.room, self.state), pod).encoded

    def admits(self, pod: Pod, gone: frozenset[str] = frozenset(), policy: str = "") -> bool:
        grants = self.state.grants
        for uid in gone:
            grants = remove(self.managers, grants, uid)
        left = {uid: record for uid, record in self.state.pods.items() if uid not in gone}
        managers = self.with_policy(policy) if policy else self.managers
        return admit_pod(snapshot_of(managers, self.room, replace(self.state, grants=grants, pods=left)), pod).admitted


def with_amount(pod: Pod, resource: str, amount: int) -> Pod:
    (container,) = pod.containers
    changed = {resource: Quantity.of(amount)}
    resources = replace(
        container.resources,
        requests={**container.resources.requests, **changed},
        limits={**container.resources.limits, **changed},
    )
    return replace(pod, containers=(replace(container, resources=resources),))


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize(
    "seed", [0, 8, 16, 24, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(32, 80, 8))]
)
def test_rejected_pod_is_admitted_after_applying_suggested_fix(seed: int) -> None:
    followed = 0
    for case in map(Case, range(seed, seed + 8)):
        for pod, told in case.refusals():
            hint, everyone = told["hint"], frozenset(case.state.pods)
            if number := re.search(r"at most (\d+) CPU", hint):
                assert case.admits(with_amount(pod, "cpu", int(number[1]))), hint
            if policy := re.search(r"topologyManagerPolicy: ([a-z-]+)", hint):
                assert case.admits(pod, policy=policy[1]), hint
            if "wait for other pods to terminate" in hint:
                assert case.admits(pod, gone=everyone), hint
            if near := told["nearest"]:
                assert case.admits(with_amount(pod, near["resource"], near["fits"]))
            for name in told["podsInTheWay"]:
                assert case.admits(pod, gone=frozenset({name.removeprefix("default/")}))
            if together := told["allInTheWay"]:
                assert case.admits(pod, gone=frozenset(name.removeprefix("default/") for name in together))
            followed += 1
    assert followed > 3


def test_hint_does_not_suggest_waiting_when_pod_exceeds_node_capacity() -> None:
    managers = node(regular(2))
    room = NodeCapacity({}, {name: Quantity.of(2**50) for name in ("cpu", "memory", "pods")})
    state = State(Epoch(1, "0" * 16), grants=fresh(managers))
    told = explain(snapshot_of(managers, room, state), named("big", guaranteed("4"))).encoded
    assert told["hint"] == "request at most 1 CPU; the pod would not fit on this node even without other pods"


class Host:
    """A host with manifest pods. Its NUMA nodes have 16 CPUs and 16 GiB each, and CPU 0 is reserved."""

    def __init__(self, numa=2, **config):
        gates = {**EXCLUSIVE, "PodLevelResourceManagers": True}
        self.managers = node(regular(16 * numa, numa=numa, smt=2), memory_gib=16, feature_gates=gates, **config)
        self.room = NodeCapacity({}, {"cpu": Quantity.of(16 * numa - 1), "memory": Quantity.of(16 * numa * GIB)})
        self.state = State(Epoch(1, "0" * 16), grants=fresh(self.managers))
        self.pods = {}

    def plan(self, pod):
        wanted = [DesiredPod(each) for each in {**self.pods, pod.uid: pod}.values()]
        return decide(self.managers, self.room, self.state, Observation(wanted), {})

    def add(self, name, cpus, memory="1Gi"):
        pod = named(name, guaranteed(str(cpus), memory))
        if not (plan := self.plan(pod)).refused:
            self.state, self.pods[pod.uid] = plan.state, pod

    def explain(self, pod):
        """Return the explanation of a rejected pod, after checking that the status says the same."""
        waiting = WaitingPods(self.managers, self.room, self.state, Observation(), self.plan(pod).refused)
        rejection = waiting.advised[pod.namespaced_name]
        told = explain(snapshot_of(self.managers, self.room, self.state), pod)
        assert (rejection.message, rejection.hint) == (told.encoded["message"], told.encoded["hint"])
        return told

    def admit(self, pod, devices):
        result = admit_pod(snapshot_of(self.managers, None, self.state), pod, devices=devices)
        return advised(snapshot_of(self.managers, None, self.state), pod, result, devices)


def shaped(shape, cpus):
    main = guaranteed(str(cpus), "2Gi")
    if shape == "container":
        return named("new", main)
    if shape == "with a sidecar":
        return named("new", main, guaranteed("500m", name="proxy"))
    containers = [app()] if shape == "pod-level" else [guaranteed("4"), app(name="proxy")]
    return replace(named("new", *containers), resources=main.resources)


@pytest.mark.parametrize(
    "seeds", [pytest.param(range(12), id="quick"), pytest.param(range(12, 90), id="long", marks=pytest.mark.long)]
)
def test_hint_has_the_largest_admitted_size_as_explain_does(seeds):
    covered = Counter()
    for seed in seeds:
        rng = random.Random(seed)
        numa = rng.choice((2, 3))
        host = Host(
            numa,
            topology_policy=rng.choice(POLICIES),
            topology_scope=rng.choice(("container", "pod", "pod")),
            memory_policy=rng.choice(("None", "Static")),
            cpu_options=rng.choice(({}, {"full-pcpus-only": "true"})),
        )
        for name in "abc":
            host.add(name, rng.choice((4, 6, 6, 10, "6500m")))
        host.add("a", rng.choice((10, 12, 14)))  # a resize, which often waits
        for shape in "container", "with a sidecar", "pod-level", "pod-level with a slice":
            asked = rng.randint(6, 12 * numa)
            if not host.plan(shaped(shape, asked)).refused:
                continue
            told = host.explain(shaped(shape, asked)).encoded
            admitted = (cpus for cpus in range(asked - 1, 0, -1) if not host.plan(shaped(shape, cpus)).refused)
            largest = next(admitted, None)
            offered = re.findall(r"at most (\d+) CPU", told["hint"])
            if largest is None:
                assert not offered or told["nearest"]["container"], (seed, shape)
                continue
            assert (offered, told["nearest"]["fits"]) == ([str(largest)], largest), (seed, shape)
            covered[shape] += 1
            covered["beside a resize"] += "deferred resize" in told["message"]
    assert len(+covered) == 5, covered


def test_hint_names_the_shared_pod_that_holds_the_other_cpus():
    host = Host(topology_policy="single-numa-node")
    for name, cpus in ("db", 10), ("cache", 9), ("web", "8500m"):
        host.add(name, cpus)
    assert host.explain(shaped("container", 15)).encoded["hint"] == (
        "request at most 3 CPUs (the other free CPUs are requested in the shared pool, by default/web), "
        "or wait for other pods to terminate"
    )


def test_cpus_that_a_resize_reserves_are_not_shown_as_free():
    host = Host(topology_policy="single-numa-node")
    for name, cpus in ("db", 15), ("broker", 6), ("web", 4), ("broker", 14):
        host.add(name, cpus)
    told = host.explain(shaped("container", 8))
    assert "(free: 0 on NUMA 0, 0 on NUMA 1); held by the deferred resize of default/broker (6 CPUs" in told.text
    assert "NUMA 1: 0 of 16 assignable CPUs free" in told.text
    assert told.encoded["hint"] == "wait for other pods to terminate"


GPUS = {"example.com/gpu": (0b01, 0b10)}
ON_BOTH_NODES = PodDevices({"app": GPUS}, GPUS)


@pytest.mark.long(light=True)
def test_pod_with_devices_on_two_numa_nodes_is_advised_to_grow():
    host = Host(topology_policy="restricted")
    hint = host.admit(shaped("container", 4), ON_BOTH_NODES).hint
    assert "; raise the request to 17 CPUs, or use topologyManagerPolicy: best-effort" in hint
    assert [cpus for cpus in range(1, 18) if host.admit(shaped("container", cpus), ON_BOTH_NODES).admitted] == [17]


@pytest.mark.parametrize("policy", ["none", "best-effort", "restricted"])
def test_hint_names_the_small_pod_that_keeps_memory_from_spanning_numa_nodes(policy):
    host = Host(topology_policy=policy, memory_policy="Static")
    server = named("server", guaranteed("20", "28Gi"))
    assert host.admit(server, ON_BOTH_NODES).admitted
    host.add("logs", "100m", "128Mi")
    hint = host.admit(server, ON_BOTH_NODES).hint
    assert "it would fit without default/logs" in hint
    assert "topologyManagerPolicy" not in hint
    for memory in re.findall(r"at most (\w+) of memory", hint):
        assert host.admit(named("server", guaranteed("20", memory)), ON_BOTH_NODES).admitted


@pytest.mark.long(light=True)
def test_search_for_a_size_is_bounded():
    host, trials = Host(), []
    pod = named("wide", *(guaranteed("40", name=f"c{number}") for number in range(70)))
    rejection = admit_pod(snapshot_of(host.managers, host.room, host.state), pod)

    def reject(grants, candidate):
        trials.append(candidate)
        return rejection

    assert find_smaller_request(host.managers, host.state.grants, pod, reject) is None
    assert len(trials) == MAX_SIZE_TRIALS


def test_pod_that_no_single_change_helps_is_advised_to_reduce_several_requests():
    host = Host()
    told = host.explain(named("new", guaranteed("40", "100Gi"))).encoded
    assert told["hint"].startswith("reduce several of its requests;")
