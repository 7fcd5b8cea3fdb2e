"""Tests of parsing the kubelet's flags in every syntax that it accepts."""

from typing import Any

import pytest

from pinfold.config.kubelet.flags import parse_kubelet_flags


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--cpu-manager-policy=static"], {"cpuManagerPolicy": "static"}),
        (["--cpu-manager-policy", "static"], {"cpuManagerPolicy": "static"}),
        (["--cpu_manager_policy=static"], {"cpuManagerPolicy": "static"}),
        (["--cpu-manager-policy=static", "--v=2", "--cpu-manager-policy=none"], {"cpuManagerPolicy": "none"}),
        (["--", "--cpu-manager-policy=static"], {}),
        (["static", "-v", "2", "--register-node", "--reserved-cpus=0"], {"reservedSystemCPUs": "0"}),
        (
            ["--kube-reserved=cpu=1, memory=1Gi", "--kube-reserved", "cpu=2,"],
            {"kubeReserved": {"cpu": "2", "memory": "1Gi"}},
        ),
        (["--kube-reserved="], {"kubeReserved": {}}),
        (
            ["--eviction-hard=memory.available<5%,nodefs.available<10%"],
            {"evictionHard": {"memory.available": "5%", "nodefs.available": "10%"}},
        ),
        (
            ["--cpu-manager-policy-options=full-pcpus-only=true", "--cpu-manager-policy-options=align-by-socket=true"],
            {"cpuManagerPolicyOptions": {"full-pcpus-only": "true", "align-by-socket": "true"}},
        ),
        (["--feature-gates=A=true,B=F"], {"featureGates": {"A": True, "B": False}}),
        (
            ["--reserved-memory=0:memory=1Gi,hugepages-2Mi=4Mi;1:memory=2Gi", "--reserved-memory", "2:memory=3Gi"],
            {
                "reservedMemory": [
                    {"numaNode": 0, "limits": {"memory": "1Gi", "hugepages-2Mi": "4Mi"}},
                    {"numaNode": 1, "limits": {"memory": "2Gi"}},
                    {"numaNode": 2, "limits": {"memory": "3Gi"}},
                ]
            },
        ),
        (["--reserved-memory="], {}),
        (["--cpu-manager-policy"], {"cpuManagerPolicy": ""}),
    ],
)
def test_parses_every_flag_syntax(arguments: list[str], expected: dict[str, Any]) -> None:
    found = parse_kubelet_flags(arguments)
    assert found.values == expected
    assert found.malformed == ()


def test_parses_path_flags() -> None:
    found = parse_kubelet_flags(["--config=/a", "--config", "/b", "--config-dir=/c", "--root-dir", "/d"])
    assert (found.config, found.config_dir, found.root_dir) == ("/b", "/c", "/d")


@pytest.mark.parametrize("flag", ["--kube-reserved=cpu", "--feature-gates=A=maybe", "--reserved-memory=memory=1Gi"])
def test_malformed_flags_are_reported_and_ignored(flag: str) -> None:
    found = parse_kubelet_flags([flag, "--reserved-cpus=0"])
    assert found.values == {"reservedSystemCPUs": "0"}
    assert found.malformed[0].startswith(f"{flag}: ")
