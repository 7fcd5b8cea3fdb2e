"""Which resizes cannot be checked: because of the replica's role, or because of input that is not understood."""

import pytest

from pinfold.model.quantity import Quantity
from pinfold.parts.queues.accounting.unchecked import Obstacle, ReplicaFacts, find_obstacle
from pinfold.parts.queues.formats.queue_objects import decode_objects, with_usable_parts
from pinfold.parts.queues.rules.resize_admission import ResizeAnswer, ResizeReason
from pinfold.pods.formats.pods import decode_pod
from tests.parts.queues.accountant.clusters import node, pod, pod_group, queue, report, service

FACTS = {
    "leader": ReplicaFacts(),
    "unready leader": ReplicaFacts(unready="unready"),
    "unknown pod": ReplicaFacts(pod_unknown="unknown"),
    "standby": ReplicaFacts(standby="standby"),
    "forwarding standby": ReplicaFacts(standby="standby", forwards=True),
    "unready forwarding standby": ReplicaFacts(
        standby="standby", forwards=True, unready="unready", pod_unknown="unknown"
    ),
}
OBSTACLES = {
    "-": None,
    "L": Obstacle("standby", needs_leader=True),
    "P": Obstacle("unknown", needs_leader=False),
    "U": Obstacle("unready", needs_leader=False),
}
# one letter of OBSTACLES for each of FACTS
TABLE = {
    ResizeReason.NOT_MANAGED: "-U---L",
    ResizeReason.VALIDATION_OFF: "-U---L",
    ResizeReason.NOT_ALLOCATED: "-U---L",
    ResizeReason.NO_POD_GROUP: "-U---L",
    ResizeReason.POD_GROUP_NOT_FOUND: "-UP-LL",
    ResizeReason.NO_GROWTH: "-U---L",
    ResizeReason.FITS: "-UPLLL",
    ResizeReason.REJECTED: "-UPLLL",
    ResizeReason.LEDGER_FULL: "-UPLLL",
}


@pytest.mark.parametrize("reason", ResizeReason, ids=lambda reason: reason.name)
def test_can_this_replica_check_this_resize(reason):
    delta = {} if reason is ResizeReason.NO_GROWTH else {"cpu": Quantity.of(1)}
    answer = ResizeAnswer(reason is not ResizeReason.REJECTED, reason, "", delta, True)
    expected = {name: OBSTACLES[letter] for name, letter in zip(FACTS, TABLE[reason], strict=True)}
    assert {name: find_obstacle(answer, facts) for name, facts in FACTS.items()} == expected


def test_any_replica_admits_a_downsize_in_an_unknown_pod_group():
    answer = ResizeAnswer(True, ResizeReason.POD_GROUP_NOT_FOUND, "", {}, True)
    assert find_obstacle(answer, ReplicaFacts(standby="standby", forwards=True, pod_unknown="unknown")) is None


def changed(document, path, value):
    first, _, rest = path.partition("/")
    return {**document, first: changed(document.get(first, {}), rest, value) if rest else value}


def invalid_pod(group="a", **spec):
    return {"apiVersion": "v1", "kind": "Pod", **pod("odd", "lots", group=group, **{"nodeName": "n1", **spec})}


CLUSTER = {
    "dept": queue("dept", "", 20_000),
    "a": queue("a", "dept", 10_000),
    "b": queue("b", "dept", 10_000),
    "other": queue("other", "", 10_000),
    **{f"group {name}": pod_group(name, name) for name in ("a", "b", "other")},
    "node": node("n1"),
}
CONFIG = {"apiVersion": "kai.scheduler/v1", "kind": "Config", "metadata": {"name": "kai-config"}}
CLASS = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "high"}, "value": 1}


def review(changes, group, cpu):
    found = service(objects=with_usable_parts(decode_objects({**CLUSTER, **changes}.values())))
    found.apply_node_report(report(1, {}))
    old, new = (decode_pod(pod("p", each, group=group, nodeName="n1")) for each in ("1", cpu))
    return found.review_resize(old, new, reserve=False)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("changes", "unchecked"),
    [
        pytest.param({}, "", id="nothing"),
        pytest.param({"a": changed(CLUSTER["a"], "spec/resources/cpu/limit", "4")}, "a b", id="queue"),
        pytest.param({"other": changed(CLUSTER["other"], "spec/resources", [])}, "other", id="root queue"),
        pytest.param({"dept": changed(CLUSTER["dept"], "spec/resources/memory/quota", "1G")}, "a b", id="ancestor"),
        pytest.param({"a": changed(CLUSTER["a"], "spec/parentQueue", 7)}, "a b other", id="unknown parent"),
        pytest.param({"dept": queue("dept", "gone")}, "a b", id="missing ancestor"),
        pytest.param({"dept": queue("dept", "a")}, "a b", id="cycle"),
        pytest.param({"group a": changed(CLUSTER["group a"], "spec/preemptibility", 1)}, "a b", id="pod group"),
        pytest.param({"group a": changed(CLUSTER["group a"], "spec/queue", [])}, "a b other", id="group's queue"),
        pytest.param({"pod": invalid_pod()}, "a b", id="pod"),
        pytest.param({"pod": invalid_pod("other")}, "other", id="pod in another tree"),
        pytest.param({"pod": invalid_pod(7)}, "a b other", id="pod in an unknown group"),
        pytest.param({"pod": invalid_pod("")}, "", id="pod without a group"),
        pytest.param({"pod": invalid_pod(nodeName="")}, "", id="pending pod"),
        pytest.param({"pod": changed(invalid_pod(), "status/phase", "Failed")}, "", id="finished pod"),
        pytest.param({"class": changed(CLASS, "value", "high")}, "a b other", id="priority class"),
        pytest.param({"config": changed(CONFIG, "spec/global/schedulerName", 1)}, "a b other", id="config"),
        pytest.param({"node 2": changed(node("n2"), "spec/taints", 1)}, "", id="node"),
    ],
)
def test_invalid_object_affects_exactly_the_resizes_that_it_could_change(changes, unchecked):
    groups = ("a", "b", "other")
    assert [each for each in groups if review(changes, each, "2").unready] == unchecked.split()
    assert [each for each in groups if review(changes, each, "0.5").unready] == []


@pytest.mark.parametrize(
    "changes",
    [
        {"a": changed(CLUSTER["a"], "spec/resources/cpu/overQuotaWeight", -1)},
        {"a": changed(CLUSTER["a"], "spec/resources/cpu/overQuotaWeight", "high")},
        {"a": changed(CLUSTER["a"], "spec/resources/gpu/limit", "two")},
        {"a": changed(CLUSTER["a"], "spec/resources/memory/limit", 1e300)},
        {"a": changed(CLUSTER["a"], "spec/priority", 2**40)},
        {"dept": changed(CLUSTER["dept"], "spec/preemptMinRuntime", "soon")},
        {"dept": changed(CLUSTER["dept"], "status/allocated", {"cpu": "lots"})},
        {"group a": changed(CLUSTER["group a"], "spec/minMember", "all")},
        {"config": changed(CONFIG, "spec/queueController/metricsNamespace", 1)},
        {"pod": changed(invalid_pod(containers=[{"name": "c"}]), "spec/priority", "high")},
    ],
    ids=lambda changes: str(changes)[-60:],
)
def test_field_that_a_resize_check_does_not_use_does_not_disable_it(changes):
    results = [review(changes, "a", cpu) for cpu in ("2", "12")]
    assert [(each.answer.reason, each.unready) for each in results] == [
        (ResizeReason.FITS, None),
        (ResizeReason.REJECTED, None),
    ]
