"""Tests of merging the kubelet's files and flags into pinfold's configuration through `kubeletConfig`."""

from pathlib import Path

import pytest

from pinfold.config.load import load
from pinfold.config.schema import Config

KUBELET = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n"


def node(root: Path, text: str, *flags: str) -> Path:
    """Simulate a node whose kubelet has this --config file and these flags, and return pinfold's configuration file."""
    (root / "var/lib/kubelet").mkdir(parents=True)
    (root / "var/lib/kubelet/config.yaml").write_text(text)
    (root / "proc/7").mkdir(parents=True)
    (root / "proc/7/comm").write_text("kubelet\n")
    words = ["/usr/bin/kubelet", "--config=/var/lib/kubelet/config.yaml", *flags]
    (root / "proc/7/cmdline").write_text("\0".join([*words, ""]))
    own = root / "pinfold.yaml"
    own.write_text(f"node: {{root: {root}}}\nkubeletConfig: {root}/var/lib/kubelet/config.yaml\n")
    return own


def test_pinfold_config_overrides_kubelet_flags_which_override_kubelet_files(tmp_path: Path) -> None:
    text = (
        KUBELET + "kubeReserved: {cpu: '1', memory: 1Gi}\nfeatureGates: {A: true, B: true}\nreservedSystemCPUs: '1'\n"
    )
    flags = ("--kube-reserved=cpu=2", "--feature-gates=B=false", "--reserved-cpus=0", "--cpu-manager-policy=none")
    own = node(tmp_path, text, *flags)
    own.write_text(own.read_text() + "cpuManagerPolicy: static\n")
    found = load(own)
    assert found.config.kubeReserved == {"cpu": "2"}, "a flag replaces a map whole"
    assert found.config.featureGates == {"A": True, "B": False}, "gates are merged"
    assert found.config.cpuManagerPolicy == "static"
    assert found.config.reservedSystemCPUs == "0"
    assert found.find_key_origin("reservedSystemCPUs") == "the kubelet's --reserved-cpus (process 7)"
    assert found.find_key_origin("kubeReserved.cpu") == "the kubelet's --kube-reserved (process 7)"


def test_the_drop_in_directory_of_the_running_kubelet_is_found(tmp_path: Path) -> None:
    own = node(tmp_path, KUBELET, "--config-dir", "/etc/kubelet.d")
    (tmp_path / "etc/kubelet.d").mkdir(parents=True)
    (tmp_path / "etc/kubelet.d/10.conf").write_text(KUBELET + "reservedSystemCPUs: '0-1'\n")
    assert load(own).config.reservedSystemCPUs == "0-1"


def test_malformed_kubelet_flag_causes_a_warning(tmp_path: Path) -> None:
    found = load(node(tmp_path, KUBELET, "--kube-reserved=cpu"))
    assert found.config.kubeReserved == {}
    assert "process 7: --kube-reserved=cpu: " in found.warnings[-1]


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(KUBELET + "reservedSystemCPUs: '1'\nreservedSystemCPUs: '0'\n", id="a key twice"),
        pytest.param(KUBELET + "reservedSystemCPUs: '0'\n---\nkind: Other\n", id="several documents"),
        pytest.param('{\n\t"kind": "KubeletConfiguration",\n\t"reservedSystemCPUs": "0"\n}\n', id="JSON with tabs"),
        pytest.param("\ufeff" + KUBELET + "reservedSystemCPUs: '0'\n", id="a byte order mark"),
        pytest.param(KUBELET + "reservedSystemCPUs: '0'\nnoSuchKey: {a: [1]}\n", id="unknown keys"),
        pytest.param(
            KUBELET + "reservedSystemCPUs: '0'\nreservedMemory: [{numaNode: 0, limits: {memory: 104857600}}]\n",
            id="an amount of memory as a number",
        ),
    ],
)
def test_lenient_yaml_accepted_by_the_kubelet_is_also_accepted(tmp_path: Path, text: str) -> None:
    found: Config = load(node(tmp_path, text)).config
    assert found.reservedSystemCPUs == "0"
