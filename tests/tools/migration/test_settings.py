"""The settings that are migrated between the kubelet and pinfold."""

from pathlib import Path

import pytest

from pinfold.checkpoints.formats.kubelet.handover import Imported
from pinfold.config.kubelet.locate import locate_kubelet
from pinfold.config.load import load
from pinfold.config.schema import Config
from pinfold.model.state import Grants, MemoryState, MemoryTable, NUMANodeState
from pinfold.tools.migration.settings import (
    build_kubelet_settings,
    format_settings_yaml,
    needs_pod_level_feature_gate,
    select_settings_to_import,
)

KUBELET = """\
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
kubeReserved: {cpu: 500m}
reservedSystemCPUs: "0-1"
"""


def test_import_skips_kubelet_settings_already_set_in_pinfold_config(tmp_path: Path) -> None:
    kubelet, own = tmp_path / "var/lib/kubelet", tmp_path / "config.yaml"
    kubelet.mkdir(parents=True)
    # its policies are already none; the checkpoints have the previous ones
    (kubelet / "config.yaml").write_text(KUBELET)
    own.write_text(f"node: {{root: {tmp_path}}}\nreservedSystemCPUs: '0'\n")
    table = MemoryTable(total=1000, system_reserved=100, allocatable=900, reserved=0, free=900)
    memory = MemoryState({0: NUMANodeState(0, 1, {"memory": table})})
    found = select_settings_to_import(
        load(own),
        locate_kubelet(load(own).config),
        Imported(Grants(memory=memory), "static", "Static"),
        tmp_path / "config.d/kubelet.yaml",
    )
    assert found == {
        "cpuManagerPolicy": "static",
        "memoryManagerPolicy": "Static",
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100"}}],
        "kubeReserved": {"cpu": "500m"},
        "evictionHard": found["evictionHard"],
        "featureGates": {"PodLevelResourceManagers": False},
        "enforcement.runtimeEndpoint": "unix:///run/containerd/containerd.sock",
    }
    (tmp_path / "config.d").mkdir()
    (tmp_path / "config.d/kubelet.yaml").write_text(format_settings_yaml(found))
    after = load(own)
    assert after.config.enforcement.runtimeEndpoint == "unix:///run/containerd/containerd.sock"
    assert build_kubelet_settings(after.config, {}, 36, pod_level_managers=False).values == {
        "cpuManagerPolicy": "static",
        "reservedSystemCPUs": "0",
        "memoryManagerPolicy": "Static",
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100"}}],
    }
    assert (
        select_settings_to_import(
            after,
            locate_kubelet(after.config),
            Imported(Grants(memory=memory), "static", "Static"),
            tmp_path / "absent",
        )
        == {}
    )


STATIC = {"cpuManagerPolicy": "static", "reservedSystemCPUs": "0"}
ALPHA, MANAGERS = "CPUManagerPolicyAlphaOptions", "PodLevelResourceManagers"


@pytest.mark.parametrize(
    ("minor", "ours", "theirs", "expected"),
    [
        (34, {"cpuManagerPolicyOptions": {"align-by-socket": "true"}}, {"Other": True}, {"Other": True, ALPHA: True}),
        (33, {"cpuManagerPolicyOptions": {"prefer-align-cpus-by-uncorecache": "true"}}, {}, {ALPHA: True}),
        (34, {"cpuManagerPolicyOptions": {"prefer-align-cpus-by-uncorecache": "true"}}, {}, None),
        (34, {"featureGates": {MANAGERS: True}}, {}, None),
        (36, {}, {}, None),
        (36, {"featureGates": {MANAGERS: True}}, {}, None),
        (37, {}, {}, None),
        (38, {}, {}, {MANAGERS: True}),
        (38, {"featureGates": {MANAGERS: False}}, {}, None),
        (32, {"featureGates": {"DisableCPUQuotaWithExclusiveCPUs": False}}, {}, None),
        (
            33,
            {"featureGates": {"DisableCPUQuotaWithExclusiveCPUs": False}},
            {},
            {"DisableCPUQuotaWithExclusiveCPUs": False},
        ),
    ],
)
def test_exported_feature_gates_depend_on_config_and_kubelet_version(minor, ours, theirs, expected):
    config, current = Config.model_validate({**STATIC, **ours}), {"featureGates": theirs}
    managers = needs_pod_level_feature_gate(config, current, minor)
    assert (
        build_kubelet_settings(config, current, minor, pod_level_managers=managers).values.get("featureGates")
        == expected
    )


def test_unsupported_kubelet_option_is_omitted_with_a_warning():
    config = Config.model_validate({**STATIC, "cpuManagerPolicyOptions": {"strict-cpu-reservation": "true"}})
    found = build_kubelet_settings(config, {}, 31, pod_level_managers=False)
    assert (found.values, found.warnings) == (
        STATIC,
        ("kubelet 1.31 does not have the option strict-cpu-reservation, so it is omitted",),
    )


def test_exported_settings_include_the_reservations_that_static_policies_require():
    ours = {
        "cpuManagerPolicy": "static",
        "memoryManagerPolicy": "Static",
        "kubeReserved": {"cpu": "2", "memory": "1Gi"},
    }
    theirs = {
        "kubeReserved": {"ephemeral-storage": "1Gi"},
        "systemReserved": {"memory": "5Gi"},
        "evictionHard": {"nodefs.available": "5%"},
    }
    found = build_kubelet_settings(Config.model_validate(ours), theirs, 36, pod_level_managers=False).values
    assert {key: found[key] for key in theirs} == {
        "kubeReserved": {"ephemeral-storage": "1Gi", "cpu": "2", "memory": "1Gi"},
        "systemReserved": {},
        "evictionHard": {"nodefs.available": "5%", "memory.available": "100Mi"},
    }
