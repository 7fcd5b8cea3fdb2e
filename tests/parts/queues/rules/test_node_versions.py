"""The accountant counts a Pod object as the agent on its node does: by that node's version, and with one overhead."""

import json
from dataclasses import replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from pinfold.model.state import PodRecord
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.accounting.resize_check import decide
from pinfold.parts.queues.formats.queue_objects import decode_node
from pinfold.parts.queues.formats.queue_pods import QueuePods
from pinfold.parts.queues.rules.charge import QueueAmounts, amounts_held, occupies
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.resize_admission import growth
from pinfold.parts.queues.simulator.snapshot import take_snapshot
from pinfold.pods.formats.node_pods import decode_node_pod
from pinfold.pods.formats.pods import decode_pod, encode_pod
from pinfold.policies.resize.state import effective_requests
from tests.harness.forked import run_pinfold
from tests.harness.pods import amounts
from tests.parts.queues.accounting.accountants import accountant, full, objects, reported, view
from tests.parts.queues.pods import pod

SIZES = st.tuples(st.integers(1, 6), st.integers(1, 6))


def cpus(*counts):
    return tuple({"cpu": str(count)} for count in counts)


def node_object(version, name="n0"):
    status = {"allocatable": {"cpu": "64", "memory": "256Gi"}, "nodeInfo": {"kubeletVersion": version}}
    return {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": status}


def cluster_with(version):
    """Return one node, and a queue with a limit of 10 CPUs."""
    return objects(nodes=(decode_node(node_object(version)),))


def deferred_to(*counts, generation=2):
    """Return a pod that runs with 6 + 2 CPUs."""
    waiting = pod(*cpus(*counts), actual=cpus(6, 2), reason="Deferred")
    return replace(waiting, uid="u", node_name="n0", generation=generation)


@given(SIZES, SIZES, SIZES, st.sampled_from(["Deferred", "Infeasible"]), st.sampled_from(ResizeRule))
@example((2, 6), (2, 6), (6, 2), "Deferred", ResizeRule.LARGEST_TOTAL)
def test_accountant_and_agent_count_the_same_size(desired, allocated, actual, reason, rule):
    document = encode_pod(pod(*cpus(*desired), actual=cpus(*actual)))
    document["spec"]["overhead"] = {"cpu": "250m"}
    for status, requests in zip(document["status"]["containerStatuses"], cpus(*allocated), strict=True):
        status["allocatedResources"] = requests
    conditions = document["status"]["conditions"] = []
    if desired != allocated:
        conditions.append({"type": "PodResizePending", "status": "True", "reason": reason})
    if actual != allocated:
        conditions.append({"type": "PodResizeInProgress", "status": "True"})
    on_node = decode_node_pod(document)
    expected = effective_requests(PodRecord(on_node.pod, resize=on_node.resize), rule)
    assert amounts_held(QueuePods().read(document), rule) == QueueAmounts.of(expected)


def test_charge_follows_an_upgrade_of_the_kubelet():
    found = accountant()
    found.take_objects(cluster_with("v1.34.3"), 1, {"u": deferred_to(2, 6)})
    assert view(found).shares["leaf"].allocated.cpu == 12_000
    found.take_objects(cluster_with("v1.37.1-gke.100"), 2, {})
    found.take_report(full("n0", 1, u=reported(8, "web")), 2)
    assert view(found).shares["leaf"].allocated.cpu == 8000
    assert not found.accounting.disagreements()


@pytest.mark.parametrize("ledger", [False, True])
def test_growth_during_a_swap_is_checked_and_reserved_from_the_charged_size(ledger):
    found, old = accountant(ledger=ledger), deferred_to(2, 6)
    found.take_objects(cluster_with("v1.37.0"), 1, {"u": old})
    assert not decide(found, old, deferred_to(6, 6, generation=3), 1)[0].allowed
    new = deferred_to(4, 6, generation=3)
    answer, _, found.ledger = decide(found, old, new, 1)
    assert (answer.allowed, answer.charge.cpu_millis) == (True, 2000)
    assert [each.held.cpu_millis for each in found.ledger.reservations.values()] == ([2000] if ledger else [])
    found.take_objects(cluster_with("v1.37.0"), 2, {"u": new})
    assert not found.ledger.reservations


def test_equal_pods_in_files_count_by_their_own_nodes():
    nodes = decode_node(node_object("v1.37.0")), decode_node(node_object(None, "n1"))
    first = deferred_to(2, 6)
    pods = first, replace(first, uid="v", name="other", node_name="n1")
    assert take_snapshot(objects(nodes=nodes, pods=pods), QueueOptions()).shares["leaf"].allocated.cpu == 8000 + 12_000


@pytest.mark.parametrize(("version", "status"), [("v1.36.3", 0), ("v1.37.0", 1)])
def test_check_resize_command_uses_the_version_of_the_pods_node(tmp_path, version, status):
    queue = {"apiVersion": "scheduling.run.ai/v2", "kind": "Queue", "metadata": {"name": "leaf"}}
    queue["spec"] = {"resources": {"cpu": {"quota": 10_000, "limit": 10_000}}}
    group = {"apiVersion": "scheduling.run.ai/v2alpha2", "kind": "PodGroup", "spec": {"queue": "leaf"}}
    group["metadata"] = {"name": "pg", "namespace": "prod"}
    items = [queue, group, node_object(version), {"apiVersion": "v1", "kind": "Pod", **encode_pod(deferred_to(2, 6))}]
    path = tmp_path / "objects.json"
    path.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
    result = run_pinfold("queues", "check-resize", path, "--pod", "prod/web", "--set", "c0.cpu=6")
    assert result.returncode == status, result.stderr


@pytest.mark.parametrize("rule", ResizeRule)
@pytest.mark.parametrize(
    ("cpu", "reason", "millis"), [(4, "", 4250), (2, "", 4250), (6, "Deferred", 6250), (99, "Infeasible", 4250)]
)
def test_overhead_is_charged_once(rule, cpu, reason, millis):
    def requesting(count):
        document = encode_pod(pod({}, pod_level={"cpu": str(count), "memory": "1024Mi"}, reason=reason))
        document["spec"]["overhead"] = {"cpu": "250m", "memory": "128Mi"}
        # The kubelet reads the actual CPU from the cgroup, but can copy the memory from the spec.
        document["status"]["resources"] = {"requests": {"cpu": "4250m", "memory": "1024Mi"}}
        document["status"]["allocatedResources"] = {"cpu": "4250m", "memory": "1152Mi"}
        return decode_pod(document)

    assert occupies(requesting(cpu), rule) == (millis, 1152 << 20)
    assert growth(requesting(cpu), requesting(8), pod_level=True, rule=rule) == amounts(f"cpu={8250 - millis}m")
