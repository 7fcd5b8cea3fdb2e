"""The real loop on a machine that is booted with `isolcpus=4-7`."""

import pytest

from pinfold.checkpoints.formats.kubelet.handover import NEWEST, add_isolated_cpus_to_shared_pool, export
from pinfold.commands.status import format_node_status
from pinfold.config.load import load
from pinfold.tools.doctor.config_findings import Target, check_config
from tests.daemon.simulation import Simulation

EXCLUSIVE = {"isolatedCPUs": "exclusive"}


@pytest.fixture
def node(tmp_path):
    node = Simulation(tmp_path)
    (tmp_path / "root/sys/devices/system/cpu/isolated").write_text("4-7\n")
    node.start()
    yield node
    node.kill()


def status(node):
    return node.views.read()[1].status()


def test_warns_until_isolated_cpus_option_is_set(node):
    def warnings():
        lines = list(status(node)["problems"])
        findings = check_config(load(node.folder / "config.yaml"), node.folder / "root", Target.CAPTURE)
        lines += (str(finding.error) for finding in findings)
        return [line for line in lines if "set node.isolatedCPUs: exclusive" in line]

    assert (len(warnings()), status(node)["ready"]) == (2, True)
    node.sighup(node=EXCLUSIVE)
    assert warnings() == []


def test_warns_when_allocation_mixes_isolated_and_normal_cpus(node):
    node.apply("db", "5")
    node.apply("web", "")
    before = node.granted()
    node.sighup(node=EXCLUSIVE)
    node.run_containers()
    assert (node.granted(), status(node)["ready"]) == (before, True)
    assert any("not load-balanced" in line and "recreate the pod" in line for line in format_node_status(status(node)))
    node.delete("db")
    node.run_containers()
    assert node.cgroup_cpus("web") == "0-3"
    node.assert_restart_agrees()
    node.sighup(node={"isolatedCPUs": "ignore"})
    assert node.cgroup_cpus("web") == "0-7"


def test_isolated_cpu_that_comes_back_online_is_not_shared(node):
    node.sighup(node=EXCLUSIVE)
    for free in ("4-6", "4-7"):
        node.hotplug(7)
        found = status(node)
        assert (found["cpus"]["shared"], found["cpus"]["isolated"], found["ready"]) == ("0-3", free, True)


def test_kubelet_accepts_the_exported_state(node):
    node.sighup(node=EXCLUSIVE)
    node.apply("db")
    exported = export(add_isolated_cpus_to_shared_pool(node.state), NEWEST)
    assert (node.granted(), exported.refused) == ({"db": "4"}, ())
    assert b"0-3,5-7" in exported.files["cpu_manager_state"]
