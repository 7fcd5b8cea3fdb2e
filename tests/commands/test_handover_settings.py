"""What goes with a node from its kubelet to pinfold."""

from __future__ import annotations

from pathlib import Path

from agent.commands.handover_settings import adopted_settings, manager_settings, settings_text
from agent.config.load import load
from agent.formats.kubelet_files.handover import Imported
from agent.model.state import Grants, MemoryState, MemoryTable, NUMANodeState

KUBELET = """\
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
kubeReserved: {cpu: 500m}
reservedSystemCPUs: "0-1"
"""


def test_what_the_kubelet_has_is_kept_where_pinfold_says_nothing_itself(tmp_path: Path) -> None:
    kubelet, own = tmp_path / "var/lib/kubelet", tmp_path / "config.yaml"
    kubelet.mkdir(parents=True)
    (kubelet / "config.yaml").write_text(KUBELET)  # its policies are off already; the state files say what they were
    own.write_text(f"node: {{root: {tmp_path}}}\nreservedSystemCPUs: '0'\n")
    table = MemoryTable(total=1000, system_reserved=100, allocatable=900, reserved=0, free=900)
    memory = MemoryState({0: NUMANodeState(0, 1, {"memory": table})})
    found = adopted_settings(
        load(own), Imported(Grants(memory=memory), "static", "Static"), tmp_path / "config.d/kubelet.yaml"
    )
    assert found == {
        "cpuManagerPolicy": "static",
        "memoryManagerPolicy": "Static",
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100"}}],
        "kubeReserved": {"cpu": "500m"},
        "evictionHard": found["evictionHard"],
        "enforcement.runtimeEndpoint": "unix:///run/containerd/containerd.sock",
    }
    (tmp_path / "config.d").mkdir()
    (tmp_path / "config.d/kubelet.yaml").write_text(settings_text(found))
    after = load(own)
    assert after.config.enforcement.runtimeEndpoint == "unix:///run/containerd/containerd.sock"
    assert manager_settings(after.config) == {
        "cpuManagerPolicy": "static",
        "reservedSystemCPUs": "0",
        "memoryManagerPolicy": "Static",
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100"}}],
    }
    assert adopted_settings(after, Imported(Grants(memory=memory), "static", "Static"), tmp_path / "absent") == {}
