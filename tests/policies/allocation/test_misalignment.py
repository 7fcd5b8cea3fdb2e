"""Tests of the message, rule and hint of a TopologyAffinityError."""

from pinfold.policies.admission.rejection_hints import with_referral
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.topologymanager.devices import DeviceHints
from pinfold.policies.topologymanager.hints import Hint
from tests.harness.nodes import GIB, admitted, named, node
from tests.harness.pods import guaranteed, init
from tests.policies.cpu_machines import regular

ONE = "cpu=1 memory=1Gi"


def assert_rejected(verdict: AdmissionResult) -> AdmissionResult:
    assert verdict.reason == "TopologyAffinityError"
    assert verdict.message.startswith("Resources cannot be allocated with Topology locality: ")
    return verdict


def admit_on_fragmented_node(policy: str, ask: str = "4") -> AdmissionResult:
    """Reproduce kubernetes#84597: three NUMA nodes that each have two of six CPUs free."""
    managers = node(regular(18, numa=3), topology_policy=policy)
    held = named("held", *(guaranteed(count, name=f"c{index}") for index, count in enumerate(("3", "4", "4"))))
    return assert_rejected(admit(managers, admitted(managers, held), named("p", guaranteed(ask))))


def test_message_shows_free_and_assignable_cpus_of_each_numa_node() -> None:
    verdict = admit_on_fragmented_node("restricted")
    assert verdict.message.endswith(
        "cpu: requested 4; NUMA node 0 has 2 of 5 assignable CPUs free, "  # CPU 0 is reserved
        "NUMA node 1 has 2 of 6 assignable CPUs free, NUMA node 2 has 2 of 6 assignable CPUs free"
    )
    assert verdict.rule == (
        "topologyManagerPolicy restricted requires the fewest NUMA nodes that could hold the request without other pods (1); "
        "there is no such placement for cpu"
    )


def test_rejection_explains_single_numa_node_requirement() -> None:
    assert "a single NUMA node; there is no such placement for cpu" in admit_on_fragmented_node("single-numa-node").rule


def test_rejection_of_a_pod_with_an_init_container_names_it_and_recommends_no_scope() -> None:
    """Scope pod would not help: no NUMA node has room."""
    managers = node(regular(16, numa=2), topology_policy="single-numa-node")
    grants = admitted(managers, named("a", guaranteed("3")), named("b", guaranteed("5")))
    verdict = assert_rejected(admit(managers, grants, named("p", init(ONE, ONE, name="setup"), guaranteed("7"))))
    assert verdict.rule.endswith("there is no such placement for cpu beside init container setup on NUMA node 0")
    assert with_referral(verdict, "p").hint == "run `pinfold explain p` on the node to see what would fit"
    assert "topologyManagerScope" not in verdict.hint


def test_rejection_names_resources_that_cannot_share_a_numa_node() -> None:
    """CPUs are free on node 1 only, memory on node 0 only."""
    managers = node(regular(8, numa=2), memory_gib=4, memory_policy="Static", topology_policy="single-numa-node")
    fillers = (named("cpus", guaranteed("3", "1Mi")), named("bytes", guaranteed("1", "3Gi")))
    verdict = assert_rejected(admit(managers, admitted(managers, *fillers), named("p", guaranteed("2", "2Gi"))))
    assert verdict.rule.endswith("a single NUMA node; cpu and memory have no preferred hint in common")
    assert f"memory: requested {2 * GIB} (2 GiB); NUMA node 0 has" in verdict.message


def test_message_summarizes_numa_nodes_beyond_the_first_eight() -> None:
    managers = node(regular(40, numa=20), topology_policy="single-numa-node")
    verdict = assert_rejected(admit(managers, admitted(managers), named("p", guaranteed("3"))))
    assert "NUMA node 7 has 2 of 2 assignable CPUs free, 12 more nodes have 24 free" in verdict.message


def test_rejection_names_device_that_cannot_be_numa_aligned() -> None:
    managers = node(regular(8, numa=2), topology_policy="restricted")
    devices = DeviceHints({"app": {"example.com/nic": (Hint(0b11, False),)}})
    verdict = admit(managers, admitted(managers), named("p", guaranteed("2")), devices)
    assert verdict.rule.endswith("there is no such placement for example.com/nic")
