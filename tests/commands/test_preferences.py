"""CPU preferences and replica counts in the commands, with a running agent and with its support bundle."""

import json

import pytest
import yaml

from pinfold.model.pod import CPU_PREFERENCES
from tests.commands.explaining import pod_spec_with_limits, run  # noqa: F401 - a fixture
from tests.harness.agents import pod_text, running
from tests.harness.files import copy_fixture
from tests.harness.sysfs_devices import add_devices
from tests.harness.workloads import workload
from tests.topology.sysfs.sysfs_machines import FIXTURES

# ruff: noqa: F811 - the tests take the imported fixture as an argument


def preferring(name: str, cpu: str, text: str) -> str:
    pod = yaml.safe_load(pod_text(name, cpu))
    pod["metadata"]["annotations"] = {CPU_PREFERENCES: text}
    return yaml.safe_dump(pod)


def deployment(replicas: int, cpu: int, preferences: str = "", **spec) -> str:
    found = workload("Deployment", pod=pod_spec_with_limits(cpu=cpu) | spec, replicas=replicas)
    found["spec"]["template"]["metadata"] = {"annotations": {CPU_PREFERENCES: preferences} if preferences else {}}
    return yaml.safe_dump(found)


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    """Two NUMA nodes with 16 CPUs each. The pod `near` has four CPUs of node 1, once its device has appeared."""
    directory = tmp_path_factory.mktemp("prefer")
    root = copy_fixture(FIXTURES / "two-socket-smt", directory / "root")
    with running(directory, node={"root": str(root)}, topologyManagerPolicy="single-numa-node") as agent:
        agent.manifest("typo", preferring("typo", "2", "whole-core"))
        agent.manifest("near", preferring("near", "4", "one-thread-per-core,near=eth1"))
        agent.until(lambda status: "there is no network interface" in str(status["refused"]))
        add_devices(root)
        agent.until_pod("near")
        yield agent


def test_status_and_explain_show_the_granted_preferences(agent, run):
    socket, text = (
        f"--socket={agent.directory}/control.sock",
        "one-thread-per-core,near=eth1,numa-node=1 (idle: CPUs 24-25)",
    )
    (pod,) = agent.status()["pods"]
    assert (pod["containers"][0]["cpus"], pod["containers"][0]["idleCpus"]) == ("8-9,24-25", "24-25")
    assert f"default/near has the CPU preferences {text}" in " ".join(run("status", socket)[1].split())
    assert text in run("explain", "near", socket)[1]
    assert "CPUs 10,26 (exclusive)" in run("explain", "-", socket, stdin=preferring("new", "2", "near=3b:00.0"))[1]


def test_topology_shows_the_numa_node_of_each_device(agent, run):
    text = run("topology", "--sysroot", agent.directory / "root")[1]
    assert "  NUMA 1, GPU: 0000:3b:00.0\n  NUMA 1, NVMe: nvme0n1\n" in text.replace(
        "  NUMA 1, network: eth1 eth1.5\n", ""
    )
    assert "  NUMA unknown, network: ens3\n" in text
    devices = json.loads(run("topology", "--sysroot", agent.directory / "root", "-o", "json")[1])["devices"]
    assert {"kind": "network", "name": "bond0", "numa": [0, 1]} in devices


def test_replicas_are_counted_beside_the_running_pods_and_on_an_empty_node(agent, run):
    status, out, _ = run("explain", "-", f"--socket={agent.directory}/control.sock", stdin=deployment(10, 7))
    assert (status, out.splitlines()[0]) == (0, "deployment default/web  Guaranteed, 3 of 10 replicas fit on this node")
    assert "  replica 4 does not fit: TopologyAffinityError: " in out
    assert "  all replicas need 3 such nodes without other pods, which fit 4 each\n" in out


@pytest.mark.long
def test_support_bundle_has_the_configuration_the_devices_and_replayable_decisions(agent, run, tmp_path):
    bundle = tmp_path / "node.tar.gz"
    assert run("gather", "--config", agent.directory / "config.yaml", "-o", bundle)[0] == 0
    status, out, err = run("explain", "--sysroot", bundle, "-", stdin=deployment(1, 20))
    assert (status, "TopologyAffinityError" in out, "using the configuration in" in err) == (1, True, True)
    assert run("explain", "--sysroot", bundle, "--set=topologyManagerPolicy=none", "-", stdin=deployment(1, 20))[0] == 0
    assert "CPUs 8,24" in run("explain", "--sysroot", bundle, "-", stdin=preferring("new", "2", "near=nvme0n1"))[1]
    assert run("replay", "--check", bundle)[0] == 0


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("text", "status", "capacity"),
    [
        (deployment(5, 6), 0, (5, "", 1)),
        (deployment(10, 6, "one-l3-cache"), 0, (4, "UnexpectedAdmissionError", 3)),
        (deployment(40, 2, "whole-cores"), 0, (15, "SMTAlignmentError", 3)),
        (deployment(3, 40), 1, (0, "UnexpectedAdmissionError", None)),
        (deployment(3, 2, "numa-node=1"), 1, (0, "CPUPreferenceUnavailable", None)),
        (deployment(10**9, "10m").replace("1Gi", "1Mi"), 0, (110, "OutOfpods", 9_090_910)),
    ],
    ids=range(6),
)
def test_capacity_of_the_sample_machine(run, text, status, capacity):
    code, out, _ = run("explain", "--sample", "-o", "json", "-", stdin=text)
    (found,) = json.loads(out)
    assert (code, found["admitted"]) == (status, not status)
    assert tuple(found["capacity"][key] for key in ("fit", "reason", "nodesNeeded")) == capacity


def test_count_names_the_constraints_that_it_does_not_evaluate(run):
    affinity = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "host"}]}}
    assert (
        "not evaluated: pod affinity" in run("explain", "--sample", "-", stdin=deployment(3, 2, affinity=affinity))[1]
    )
