"""One round of doctor's hints leads to whole reserved cores, with at most one restart of the kubelet."""

from itertools import product

import pytest

from pinfold.commands.doctor import run_checks
from pinfold.config.load import load
from tests.config.resolve.kubelet.following import FOUR_CORES, Node
from tests.harness.agents import TWO_SOCKETS
from tests.topology.sysfs.sysfs_tree import regular

CHART = {"cpuManagerPolicy": "static", "kubeReserved": {"cpu": "1"}}
AMPLE = {"kubeReserved": {"cpu": "8"}}
SPREAD = {
    "cpuManagerPolicyOptions": {"distribute-cpus-across-cores": "true"},
    "featureGates": {"CPUManagerPolicyAlphaOptions": True},
}
STRICT = {"cpuManagerPolicyOptions": {"strict-cpu-reservation": "true"}}
MACHINES = {
    "2 threads": FOUR_CORES,
    "4 threads": regular(cores=3, threads=4),
    "8 threads": TWO_SOCKETS.with_name("q-ppc64le-smt8-gaps"),
    "2 cores": regular(cores=2, threads=2),
    "hybrid": TWO_SOCKETS.with_name("hybrid-p-e-cores"),
}
CONFIGS = [
    {},
    {"kubeReserved": {"cpu": "3"}},
    {"systemReserved": {"cpu": "1500m"}},
    {"reservedSystemCPUs": "1"},
    SPREAD,
    STRICT,
]
KUBELETS = [{}, {"kubeReserved": {"cpu": "80m"}}, {"reservedSystemCPUs": "1"}, {"reservedSystemCPUs": "1-2"}]


@pytest.fixture
def in_pod(monkeypatch):
    monkeypatch.setenv("PINFOLD_POD", "pinfold-x7k2p")


def make_node(folder, config, kubelet, machine=FOUR_CORES):
    node = Node(folder, "kubeadm", (kubelet, {}, {}), machine)
    node.host.config |= CHART | config
    return node


def check(node):
    return [each for each in run_checks(load(node.host.file())) if each.check == "reserved"]


@pytest.mark.usefixtures("in_pod")
@pytest.mark.parametrize(
    ("config", "machine", "change"),
    [
        ({}, FOUR_CORES, "config.kubeReserved.cpu=2"),
        (STRICT, FOUR_CORES, "config.kubeReserved.cpu=2"),
        ({}, MACHINES["4 threads"], "config.kubeReserved.cpu=4"),
        ({}, regular(cores=2, threads=8), "config.kubeReserved.cpu=8"),
        ({"systemReserved": {"cpu": "1500m"}}, FOUR_CORES, "config.kubeReserved.cpu=2500m"),
        ({"reservedSystemCPUs": "1"}, FOUR_CORES, 'config.reservedSystemCPUs to "1,5" in a values file'),
        (SPREAD, FOUR_CORES, 'config.reservedSystemCPUs to "0,4" in a values file'),
        ({"kubeReserved": {"cpu": "3"}}, MACHINES["2 cores"], 'config.reservedSystemCPUs to "0-1" in a values file'),
    ],
)
def test_agents_pod_names_a_number_only_if_that_selects_whole_cores(tmp_path, config, machine, change):
    (finding,) = check(make_node(tmp_path, config, AMPLE, machine))
    assert (finding.level, finding.hint) == ("warning", f"set the chart value {change}")


def test_agent_of_a_node_pool_names_the_value_of_that_pool(tmp_path, monkeypatch):
    monkeypatch.setenv("PINFOLD_POD", "pinfold-pool-two-threads-x7k2p")
    (finding,) = check(make_node(tmp_path, {}, AMPLE))
    assert finding.hint == "set the chart value pools.two-threads.config.kubeReserved.cpu=2"


def test_agent_outside_a_pod_lists_the_cpus(tmp_path):
    (finding,) = check(make_node(tmp_path, {}, AMPLE))
    assert finding.hint == 'set reservedSystemCPUs: "0,4" in pinfold\'s configuration'


def test_only_core_may_be_split(tmp_path):
    (finding,) = check(make_node(tmp_path, {}, AMPLE, regular(cores=1, threads=2)))
    assert (finding.level, finding.text) == ("ok", "CPUs 0")


@pytest.mark.usefixtures("in_pod")
@pytest.mark.parametrize(
    ("config", "kubelet", "reserved", "restarts"),
    [
        ({}, {}, "0,4", 1),
        ({}, {"kubeReserved": {"cpu": "80m"}}, "0,4", 1),
        ({}, {"kubeReserved": {"cpu": "1100m"}}, "0,4", 0),
        ({}, {"reservedSystemCPUs": "1"}, "1,5", 1),
        ({}, {"reservedSystemCPUs": "1,5"}, "1,5", 0),
        ({"reservedSystemCPUs": "0-3"}, {"reservedSystemCPUs": "0-3"}, "0-1,4-5", 1),
    ],
)
def test_all_hints_lead_to_the_same_cores(tmp_path, config, kubelet, reserved, restarts):
    node = make_node(tmp_path, config, kubelet)
    for finding in check(node):
        node.follow(finding.hint)
    assert [(each.level, each.text) for each in check(node)] == [("ok", f"CPUs {reserved}")]
    assert node.restarts == restarts


@pytest.mark.long
@pytest.mark.parametrize("pod", ["pinfold-x7k2p", ""], ids=["pod", "host"])
@pytest.mark.parametrize("machine", MACHINES)
def test_one_round_of_hints_ends_every_warning(tmp_path, monkeypatch, machine, pod):
    monkeypatch.setenv("PINFOLD_POD", pod)
    node = make_node(tmp_path, {}, {}, MACHINES[machine])
    defaults = node.host.config
    for config, kubelet in product(CONFIGS, KUBELETS):
        node.configure("kubeadm", (kubelet, {}, {}))
        node.host.config, node.restarts = defaults | config, 0
        if any(each.hint == "reserve fewer CPUs" for each in check(node)):
            continue
        for finding in check(node):
            if finding.level != "ok":
                node.follow(finding.hint)
        assert [each.level for each in check(node)] == ["ok"], (config, kubelet)
        assert node.restarts <= 1
