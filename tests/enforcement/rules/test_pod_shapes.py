"""Generated pods get the CPU time and memory that the kubelet's rule gives them, or a reduction that the manual lists."""

import re
from collections import Counter
from dataclasses import dataclass, replace
from itertools import islice

import pytest

from pinfold.enforcement.rules.intents import CgroupOptions, Intents, list_exclusive_containers, released
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import NO_LIMIT
from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.model.state import EMPTY_STATE, Grants, PodRecord
from pinfold.occupancy.annotations.runtime_status import AgentRuntimeStatus
from pinfold.pods.formats.manifests import apply_defaults
from pinfold.pods.formats.pods import decode_pod
from pinfold.pods.lint.resources import EXCEEDS_POD_LIMIT, lint_pod
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.policies.pods.validation import validate_pod
from pinfold.status.formats.status_json import encode_status
from tests.policies.nodes import machine, managers
from tests.twin.allowances import (
    UNLIMITED,
    allowance,
    allowed_reductions,
    by_kubelet_rule,
    container_limit,
    pod_limit,
    request_millis,
)
from tests.twin.compare import differences, unexplained
from tests.twin.shapes import Bounds, Shape, amount, draw_shapes, is_ordinary_init, list_containers, list_lasting

UID = "shape"
MACHINE = machine({0: "0-15", 1: "16-31"})
NODES = {
    scope: managers(MACHINE, memory_policy="Static", scope=scope, topology_policy="best-effort")
    for scope in ("container", "pod")
}
KUBELET_POD, MANIFEST_POD = CgroupOptions(), CgroupOptions(owned=frozenset({UID}))


@dataclass(frozen=True)
class Case:
    shape: Shape
    pod: Pod
    node: Managers
    grants: Grants  # without the pod if it is rejected; it then runs in the shared pool

    @classmethod
    def admitted(cls, shape, node):
        pod = apply_defaults(decode_pod({"metadata": {"name": UID, "uid": UID}, "spec": shape}))
        assert validate_pod(pod, pod_level_resources=True) == (), shape
        return cls(shape, pod, node, admit(node, fresh(node), pod).grants)

    @property
    def exclusive(self):
        return list_exclusive_containers(self.grants.cpu, self.pod)

    def intents(self, options=KUBELET_POD):
        return Intents(self.grants, {UID: self.pod}, options)

    def cpu_counts(self, intents):
        return {one.name: len(intents.of(ContainerCgroup(UID, one.name)).settings.cpus) for one in self.pod.containers}

    def quotas(self, intents):
        """Return the millicores of the pod's quota, and of each container's. One that is not written is the kubelet's."""
        containers = {}
        for container in list_containers(self.shape):
            written = intents.of(ContainerCgroup(UID, container["name"])).settings.quota_us
            containers[container["name"]] = millis(written, container_limit(self.shape, container, "cpu"))
        return millis(intents.of(PodCgroup(UID)).settings.quota_us, pod_limit(self.shape, "cpu")), containers

    def allowances(self, intents):
        counts, (pod_quota, quotas) = self.cpu_counts(intents), self.quotas(intents)
        pod_memory = intents.of(PodCgroup(UID)).settings.memory_bytes
        allowances = {}
        for name, kubelet in by_kubelet_rule(self.shape, counts).items():
            settings = intents.of(ContainerCgroup(UID, name)).settings
            limits = [int(kubelet["memory"]) if size is None else size for size in (settings.memory_bytes, pod_memory)]
            allowances[name] = allowance(
                cpu_millis=min(pod_quota, quotas[name], 1000 * counts[name]),
                weight=settings.shares or kubelet["CPU weight"],
                memory_bytes=min(UNLIMITED if size == NO_LIMIT else size for size in limits),
            )
        return allowances

    def by_kubelet(self, intents):
        return by_kubelet_rule(self.shape, self.cpu_counts(intents))

    def lint(self):
        findings = lint_pod(self.pod, self.node.gates, self.node.effective_scope)
        return next((finding for finding in findings if finding.rule == EXCEEDS_POD_LIMIT), None)

    def status(self):
        state = replace(EMPTY_STATE, grants=self.grants, pods={UID: PodRecord(self.pod)})
        return encode_status(state, self.node, AgentRuntimeStatus())["pods"][0]


def millis(quota_us, unchanged):
    if quota_us is None:
        return max(unchanged, 10)
    return UNLIMITED if quota_us == NO_LIMIT else quota_us // 100


@pytest.fixture(scope="module")
def cases(pytestconfig):
    count = 20_000 if pytestconfig.getoption("--exhaustive") else 400
    shapes = islice(draw_shapes(1, Bounds(init_above_pod=True)), count)
    return [Case.admitted(shape, node) for shape in shapes for node in NODES.values()]


@pytest.mark.parametrize("options", [KUBELET_POD, MANIFEST_POD], ids=["kubelet", "manifest"])
def test_container_gets_the_kubelets_cpu_time_and_memory_or_a_documented_share(cases, options):
    reduced = Counter()
    for case in cases:
        intents, scope = case.intents(options), case.node.effective_scope
        kubelet, pinfold = case.by_kubelet(intents), case.allowances(intents)
        allowed = allowed_reductions(case.shape, "pod-limit-in-container-scope") if scope == "container" else []
        assert unexplained("admission", kubelet, pinfold, allowed) == [], (scope, case.shape)
        for container in case.shape["initContainers"]:
            if is_ordinary_init(case.shape, container):
                assert pinfold[container["name"]] == kubelet[container["name"]], case.shape
        reduced[bool(differences("admission", kubelet, pinfold))] += 1
    assert min(reduced[True], reduced[False]) >= 10


@pytest.mark.long(light=True)
@pytest.mark.parametrize("options", [KUBELET_POD, MANIFEST_POD], ids=["kubelet", "manifest"])
def test_strict_pod_quota_and_release_leave_exactly_the_kubelets_limits(cases, options):
    for case in cases:
        unpinned = released(case.grants, {UID: case.pod}, options, MACHINE.topology.all, MACHINE.nodes_with_memory)
        for intents in (case.intents(replace(options, strict_pod_quota=True)), unpinned):
            assert unexplained("admission", case.by_kubelet(intents), case.allowances(intents)) == [], case.shape
            if case.exclusive:  # a quota that was lowered or removed earlier must be written again
                keys = [PodCgroup(UID), *(ContainerCgroup(UID, one.name) for one in case.pod.containers)]
                assert None not in [intents.of(key).settings.quota_us for key in keys], case.shape


@pytest.mark.long(light=True)
@pytest.mark.parametrize("options", [KUBELET_POD, MANIFEST_POD], ids=["kubelet", "manifest"])
def test_no_quota_is_written_that_cgroup_v1_rejects_for_exceeding_the_pods(cases, options):
    for case in cases:
        intents = case.intents(replace(options, strict_pod_quota=True))
        pod_quota, _ = case.quotas(intents)
        for container in case.pod.containers:
            written = intents.of(ContainerCgroup(UID, container.name)).settings.quota_us
            assert written in (None, NO_LIMIT) or written // 100 <= pod_quota, case.shape


@pytest.mark.long(light=True)
def test_exclusive_container_is_neither_throttled_nor_joined_by_its_neighbors(cases):
    for case in cases:
        intents = case.intents()
        pod_quota, quotas = case.quotas(intents)
        cpus = {
            one["name"]: intents.of(ContainerCgroup(UID, one["name"])).settings.cpus for one in list_lasting(case.shape)
        }
        for name, own in cpus.items():
            assert own <= intents.of(PodCgroup(UID)).settings.cpus, case.shape
            if name in case.exclusive:
                assert quotas[name] == UNLIMITED, case.shape
                # the pod keeps its quota only if no single shared container can use it up, but several can
                own_millis = 1000 * sum(len(cpus[each]) for each in cpus if each in case.exclusive)
                shared = [quotas[each] for each in cpus if each not in case.exclusive]
                assert pod_quota == UNLIMITED or own_millis + max(shared) <= pod_quota < own_millis + sum(shared), (
                    case.shape
                )
                assert [other for other in cpus if cpus[other] & own] == [name], case.shape


def test_pod_shared_pool_has_at_least_one_cpu_and_the_requests_of_its_containers(cases):
    pools = 0
    for case in cases:
        shared = [container for container in list_lasting(case.shape) if container["name"] not in case.exclusive]
        if shared and UID in case.grants.cpu.pod_entries:
            requested = sum(request_millis(container) or 0 for container in shared)
            counts = case.cpu_counts(case.intents())
            assert all(1000 * counts[one["name"]] >= max(requested, 1000) for one in shared), case.shape
            pools += 1
    assert pools >= 20


def test_memory_nodes_are_restricted_only_to_those_of_an_allocation_that_covers_the_limit(cases):
    restricted = 0
    for case in cases:
        memory = case.grants.memory
        for container in list_lasting(case.shape):
            nodes = case.intents().of(ContainerCgroup(UID, container["name"])).settings.mems
            if nodes is not None:
                (block,) = memory.pod_entries.get(UID) or memory.entries[UID][container["name"]]
                assert nodes == block.nodes != 0, case.shape
                assert block.size >= container_limit(case.shape, container, "memory"), case.shape
                restricted += 1
    assert restricted >= 100


def usable_while_busy(case, containers):
    """Return the millicores that these containers can use together."""
    intents = case.intents()
    (pod_quota, quotas), counts, total = case.quotas(intents), case.cpu_counts(intents), 0
    for container in containers:
        limit = container_limit(case.shape, container, "cpu")
        # the kernel cannot enforce less than 10m, with or without pinfold
        total += limit if limit < 10 else min(quotas[container["name"]], 1000 * counts[container["name"]])
    return min(total, pod_quota, 1000 * len(intents.of(PodCgroup(UID)).settings.cpus))


@pytest.mark.long
def test_pod_stays_within_its_limit_unless_status_and_lint_say_otherwise(cases):
    outcomes = Counter()
    for case in cases:
        limit, sidecars, expected = max(pod_limit(case.shape, "cpu"), 10), [], None
        for container in case.shape["initContainers"]:
            if not is_ordinary_init(case.shape, container):
                sidecars.append(container)
            elif usable_while_busy(case, [*sidecars, container]) > limit:
                expected = "note"
        if usable_while_busy(case, list_lasting(case.shape)) > limit:
            expected = "warning"
        finding = case.lint()
        assert (finding and finding.severity) == expected, case.shape
        assert case.status()["canExceedLimit"] == (
            f"{finding.message}; {finding.advice}" if expected == "warning" else ""
        )
        outcomes[expected] += 1
    assert outcomes.keys() == {"warning", "note", None}


@pytest.mark.long
def test_advised_budget_holds_the_pod_to_its_limit(cases):
    def status_with_budget(case, budget):
        resources = {listed: {**sizes, "cpu": f"{budget}m"} for listed, sizes in case.shape["resources"].items()}
        return Case.admitted({**case.shape, "resources": resources}, case.node).status()

    warned = [case for case in cases if case.node is NODES["container"] and case.status()["canExceedLimit"]]
    for case in warned:
        advised = Quantity.parse(re.search(r"spec\.resources to (\w+)", case.lint().advice)[1]).milli_value()
        assert advised > amount(case.shape, "limits", "cpu")
        assert not status_with_budget(case, advised)["canExceedLimit"], case.shape
        if len(list_lasting(case.shape)) == len(case.exclusive) + 1:  # several can be held by the pod's own quota
            assert status_with_budget(case, advised - 1)["canExceedLimit"], case.shape
    assert len(warned) >= 20
