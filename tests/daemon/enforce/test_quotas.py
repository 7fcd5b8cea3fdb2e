"""The quotas of shared containers beside exclusive ones, on a fake cgroup v2 kernel, and what the agent says about them."""

import shutil
from dataclasses import replace

import click
import pytest

from pinfold.commands.status import format_node_status
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from pinfold.pods.formats.node_pods import decode_node_pod
from pinfold.pods.formats.protobuf_pods import decode_pod_message
from pinfold.proto import core_v1_pb2
from pinfold.tools.support_bundle.redaction import Redaction
from tests.daemon.scripted_node import Node
from tests.harness.state_managers import T8
from tests.policies.nodes import managers

SHARED = "0,3-7"
CLAIMS = "nodeAllocatableResourceClaimStatuses"
CPU_CLAIM = {"resourceClaimName": "gpu", "containers": ["io"], "mapping": [{"name": "cpu", "quantity": "1"}]}
MEMORY_CLAIM = {"resourceClaimName": "gpu", "containers": ["io"], "overhead": [{"name": "memory", "perPod": "1Gi"}]}


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def run_with_budget(node, budget):
    """Run a pod with a pod-level budget, 2 exclusive CPUs, and a container without resources."""
    main, proxy = node.run_pod("db", main="2", envoy=budget)
    spec = node.pods["db"]["spec"]
    spec["resources"] = dict.fromkeys(("requests", "limits"), {"cpu": budget, "memory": "1Gi"})  # noqa: RUF024
    del spec["containers"][1]["resources"]
    node.pod_cgroup("db", int(budget) * 1000)
    return main, proxy


def test_sidecar_keeps_one_cpu_if_nothing_remains_and_every_view_says_so(node):
    main, proxy = run_with_budget(node, "2")
    with node.agent(managers=managers(T8)):
        status = node.status()
        explained = node.daemon.call("explain", {"pod": "db"})["pods"][0]["text"]
    assert (node.allowed(main), node.allowed(proxy)) == (("1-2", None), (SHARED, 100_000))
    shown = click.unstyle("\n".join(format_node_status(status)))
    for text in (status["pods"][0]["canExceedLimit"], shown, explained):
        assert "the pod can exceed its CPU limit of 2: its exclusive CPUs leave nothing for envoy" in text
        assert "raise the CPU request and limit in spec.resources to 3" in text
    assert "envoy" not in str(Redaction(b"key").status(status))


def test_no_quota_follows_the_usage_and_the_pods_own_holds_several_sidecars_to_its_limit(node):
    """A quota that was lowered for the present load would stay after a kill of the agent."""
    main, *shared = node.run_pod("db", main="1", loader="7", mesh="7", log="7")
    spec = node.pods["db"]["spec"]
    spec["resources"] = {key: {"cpu": "7", "memory": "1Gi"} for key in ("requests", "limits")}
    for container in spec["containers"][1:]:
        del container["resources"]
    node.hierarchy.write(main.parent, Settings(quota_us=NO_LIMIT))  # as release 0.10.0 leaves them under load
    node.hierarchy.write(shared[0], Settings(quota_us=200_000))
    with node.agent(managers=managers(T8)):
        status = node.status()
        quotas = [node.allowed(group)[1] for group in (main.parent, main, *shared)]
    assert quotas == [700_000, 700_000, 600_000, 600_000, 600_000]
    assert "loader 6 instead of 7, mesh 6 instead of 7, log 6 instead of 7" in status["pods"][0]["loweredQuotas"]
    assert status["pods"][0]["canExceedLimit"] == ""


def test_quota_that_an_earlier_agent_left_at_the_minimum_is_raised(node):
    _, proxy = run_with_budget(node, "2")
    node.hierarchy.write(proxy, Settings(quota_us=1000))
    with node.agent(managers=managers(T8)):
        assert node.verdict(index=1) == ("applied", "")
    assert node.allowed(proxy) == (SHARED, 100_000)


def test_switch_to_strict_pod_quota_gives_a_sidecar_the_kubelets_quota_back(node):
    _, proxy = run_with_budget(node, "3")
    with node.agent(managers=managers(T8)):
        assert node.status()["pods"][0]["canExceedLimit"] == ""
    assert node.allowed(proxy) == (SHARED, 100_000)
    with node.agent(managers=managers(T8), strict_pod_quota=True):
        node.status()
    assert node.allowed(proxy) == (SHARED, 300_000)


def test_pod_whose_quota_stays_is_not_said_to_exceed_its_limit(node):
    run_with_budget(node, "2")
    usual = managers(T8)
    strict = replace(usual, config=replace(usual.config, removes_pod_quotas=False))
    with node.agent(managers=strict, strict_pod_quota=True):
        assert node.status()["pods"][0]["canExceedLimit"] == ""
        assert "exceed" not in node.daemon.call("explain", {"pod": "db"})["pods"][0]["text"]


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("claims", "quota"),
    [
        pytest.param([CPU_CLAIM], 150_000, id="mapped CPU"),
        pytest.param([MEMORY_CLAIM, {"overhead": [{"name": "cpu", "perContainer": "1"}]}], 150_000, id="CPU overhead"),
        pytest.param([{"resourceClaimName": "gpu", "containers": ["io"]}], 150_000, id="unknown amounts"),
        pytest.param([MEMORY_CLAIM], 50_000, id="only memory"),
        pytest.param([], 50_000, id="no claim"),
    ],
)
def test_cpu_time_that_the_kubelet_added_for_a_claim_stays(node, claims, quota):
    main, shared = node.run_pod("db", main="2", io="0.5")
    node.hierarchy.write(shared, Settings(quota_us=150_000))
    node.pods["db"]["status"][CLAIMS] = claims
    with node.agent():
        assert node.verdict(index=1) == ("applied", "")
    assert (node.allowed(main), node.allowed(shared)) == (("1-2", None), (SHARED, quota))


def test_claim_is_noticed_in_a_pod_that_was_saved_without_it_and_is_remembered(node):
    _, shared = node.run_pod("db", main="2", io="0.5")
    with node.agent():
        node.status()
        node.pods["db"]["status"][CLAIMS] = [CPU_CLAIM]
        node.status()
        node.hierarchy.write(shared, Settings(quota_us=150_000))
        node.status()
    node.pods, node.fault = {}, "connection refused"
    with node.agent():
        node.status()
    assert node.allowed(shared) == (SHARED, 150_000)


def test_sandboxed_pod_with_claimed_cpu_keeps_its_pod_quota(node):
    node.list_pod("db", main="2")
    node.pods["db"]["status"][CLAIMS] = [CPU_CLAIM]
    sandbox = node.cgroup(node.pod_cgroup("db", 3000) / f"crio-{'f' * 64}.scope", tasks=True)
    with node.agent():
        node.status()
    assert node.allowed(sandbox)[1] == 300_000


def test_only_the_status_decides_whether_a_pod_has_claimed_cpu():
    message = core_v1_pb2.Pod(metadata={"name": "db", "annotations": {"pinfold.dev/claimed-cpu": "true"}})
    assert not decode_node_pod(decode_pod_message(message.SerializeToString())).pod.facts.has_claimed_cpu
    claim = message.status.nodeAllocatableResourceClaimStatuses.add(overhead=[{"name": "memory"}])
    assert not decode_node_pod(decode_pod_message(message.SerializeToString())).pod.facts.has_claimed_cpu
    claim.mapping.add(name="cpu")
    assert decode_node_pod(decode_pod_message(message.SerializeToString())).pod.facts.has_claimed_cpu


@pytest.mark.parametrize("key", [CLAIMS, "additionalNodeAllocatableResources"])
def test_claimed_cpu_is_found_under_the_names_of_1_37_and_1_38(node, key):
    run_with_budget(node, "2")
    node.pods["db"]["status"][key] = [CPU_CLAIM]
    assert decode_node_pod(node.pods["db"]).pod.facts.has_claimed_cpu


def test_container_without_a_limit_gets_the_pods_limit_beside_claimed_cpu(node):
    _, proxy = run_with_budget(node, "2")
    node.pods["db"]["status"][CLAIMS] = [CPU_CLAIM]
    node.hierarchy.write(proxy, Settings(quota_us=1000))
    with node.agent(managers=managers(T8)):
        assert node.verdict(index=1) == ("applied", "")
        assert node.status()["pods"][0]["canExceedLimit"].endswith("raise the CPU request and limit in spec.resources")
    assert node.allowed(proxy) == (SHARED, 200_000)


def test_pod_that_loses_its_cpus_in_a_repair_gets_the_kubelets_quotas_back(node):
    main, proxy = run_with_budget(node, "3")
    with node.agent(managers=managers(T8)):
        node.status()
    with node.agent(managers=managers(T8, cpu_policy="none")):
        node.daemon.call("repair", {"apply": True, "directory": str(node.folder / "state")})
        node.status()
    assert [node.allowed(group)[1] for group in (main, proxy, main.parent)] == [200_000, 300_000, 300_000]


def test_pod_that_is_unplaced_after_the_loss_of_the_state_gets_the_kubelets_quotas_back(node):
    main, proxy = run_with_budget(node, "3")
    with node.agent(managers=managers(T8)):
        node.status()
    shutil.rmtree(node.folder / "state")
    with node.agent(managers=managers(T8, reserved="0-6")):
        assert node.status()["pods"][0]["unplaced"]
    assert [node.allowed(group)[1] for group in (main, proxy, main.parent)] == [200_000, 300_000, 300_000]


def test_pod_level_allocation_that_cannot_shrink_is_held_to_the_new_limit(node):
    main, _ = run_with_budget(node, "3")
    with node.agent(managers=managers(T8, scope="pod", topology_policy="best-effort")):
        node.status()
        assert node.allowed(main.parent) == ("1-3", None)
        node.pods["db"]["spec"]["resources"]["limits"]["cpu"] = "2"  # the requests are the same object
        assert node.status()["pods"][0]["degraded"]
    assert node.allowed(main.parent) == ("1-3", 200_000)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("first", "later", "can_exceed"),
    [
        pytest.param({}, {"scope": "pod", "topology_policy": "best-effort"}, True, id="the scope has changed"),
        pytest.param({}, {"cpu_policy": "none"}, True, id="the policy is off"),
        pytest.param({"reserved": "0-6"}, {"reserved": "0-6"}, False, id="unplaced"),
    ],
)
def test_status_and_explain_judge_a_running_pod_by_its_allocation(node, first, later, can_exceed):
    run_with_budget(node, "2")
    with node.agent(managers=managers(T8, **first)):
        node.status()
    with node.agent(managers=managers(T8, **later)):
        assert bool(node.status()["pods"][0]["canExceedLimit"]) is can_exceed
        assert ("can exceed" in node.daemon.call("explain", {"pod": "db"})["pods"][0]["text"]) is can_exceed
