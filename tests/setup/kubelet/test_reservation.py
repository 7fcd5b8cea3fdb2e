"""The warning about a kubelet that reserves fewer CPUs than pinfold."""

from __future__ import annotations

import pytest
import yaml

from agent.commands.doctor import run_checks
from agent.config.kubelet.merged import count_reserved_cpus
from agent.config.load import load
from tests.node.machine.sysfs_tree import regular, write_tree


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, 0),
        ({"reservedSystemCPUs": "0,4-5", "kubeReserved": {"cpu": "8"}}, 3),
        ({"kubeReserved": {"cpu": "500m"}}, 1),
        ({"kubeReserved": {"cpu": "600m"}, "systemReserved": {"cpu": 1, "memory": "1Gi"}}, 2),
        ({"kubeReserved": {"cpu": "many"}}, None),
        ({"kubeReserved": ["cpu"]}, None),
    ],
)
def test_counts_whole_cpus_reserved_by_kubelet(settings, expected):
    assert count_reserved_cpus(settings) == expected


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"kubeReserved": {"cpu": "1"}}, "the kubelet reserves 1 CPU, and pinfold reserves 2 (0-1)"),
        ({"reservedSystemCPUs": "0-1"}, ""),
        (
            {"reservedSystemCPUs": "0-3"},
            "the kubelet reserves CPUs 0-3 for the system, but pinfold can allocate 2-3 exclusively",
        ),
        (None, "cannot read the kubelet's CPU reservation, and pinfold reserves 2 (0-1)"),
    ],
)
def test_doctor_compares_agent_and_kubelet_reservations(tmp_path, settings, warning):
    write_tree(tmp_path, regular(nodes=2))
    if settings is not None:
        (tmp_path / "var/lib/kubelet").mkdir(parents=True)
        document = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", **settings}
        (tmp_path / "var/lib/kubelet/config.yaml").write_text(yaml.safe_dump(document))
    config = {
        "cpuManagerPolicy": "static",
        "reservedSystemCPUs": "0-1",
        "node": {"root": str(tmp_path)},
        "sources": {"pods": {"socket": str(tmp_path / "pods.sock")}},
        "enforcement": {"cgroupRoot": str(tmp_path / "cgroup")},
        "control": {"socket": str(tmp_path / "control.sock")},
    }
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(config))
    found = [each for each in run_checks(load(tmp_path / "config.yaml")) if "the kubelet reserves" in each.text]
    assert [(each.level, each.text.partition(":")[0]) for each in found] == [("warning", warning)] * bool(warning)
