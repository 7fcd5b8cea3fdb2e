"""Following the hint of a rejection gets the pod admitted, on random nodes with random pods."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import pytest

from agent.display.explanation import explain
from agent.model.pod import Pod
from agent.model.quantity import Quantity
from agent.model.state import Epoch, PodRecord, State
from agent.policy.admission.pod import admit_pod
from agent.policy.grants import fresh, remove
from agent.policy.managers import Managers
from agent.policy.node_fit import NodeCapacity
from tests.policy.cpu_machines import regular
from tests.support.nodes import GIB, named, node
from tests.support.pods import guaranteed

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
                grants = admit_pod(self.managers, self.room, self.state, pod).grants
                self.state = replace(self.state, grants=grants, pods={**self.state.pods, pod.uid: PodRecord(pod)})
            else:
                yield pod, explain(self.managers, self.room, self.state, pod).encoded

    def admits(self, pod: Pod, gone: frozenset[str] = frozenset(), policy: str = "") -> bool:
        grants = self.state.grants
        for uid in gone:
            grants = remove(self.managers, grants, uid)
        left = {uid: record for uid, record in self.state.pods.items() if uid not in gone}
        managers = self.with_policy(policy) if policy else self.managers
        return admit_pod(managers, self.room, replace(self.state, grants=grants, pods=left), pod).admitted


def with_amount(pod: Pod, resource: str, amount: int) -> Pod:
    (container,) = pod.containers
    changed = {resource: Quantity.of(amount)}
    resources = replace(
        container.resources,
        requests={**container.resources.requests, **changed},
        limits={**container.resources.limits, **changed},
    )
    return replace(pod, containers=(replace(container, resources=resources),))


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
    told = explain(managers, room, state, named("big", guaranteed("4"))).encoded
    assert told["hint"] == "request at most 1 CPU; the pod would not fit on this node even without other pods"
