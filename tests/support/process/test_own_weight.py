"""A pod of the chart raises its own CPU weight, in each cgroup layout of the kubelet."""

import subprocess
import sys

import pytest

from pinfold.model.cgroup_settings import shares_of, weight_of
from pinfold.support.process.own_weight import raise_own_cpu_weight, share_cpu_weight

UID = "0a1b-2c3d"
V1, V2 = ("cpu.shares", 2, shares_of(1000)), ("cpu.weight", 1, weight_of(shares_of(1000)))
SLICES = "kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod0a1b_2c3d.slice"
KIND = "kubelet.slice/kubelet-kubepods.slice/kubelet-kubepods-burstable.slice/kubelet-kubepods-burstable-pod0a1b_2c3d.slice"


@pytest.mark.parametrize(
    ("path", "version"),
    [
        (f"cpu/kubepods/burstable/pod{UID}", V1),
        (f"cpu/{SLICES}", V1),
        (f"own/kubepods/burstable/pod{UID}", V2),
        (KIND, V2),
    ],
)
def test_only_the_own_pod_and_its_class_get_the_weight_of_one_cpu(tmp_path, monkeypatch, path, version):
    (name, lowest, one_cpu), own = version, tmp_path / path
    groups = (own, own.parent, own.parent.parent, own.with_name("podother"))
    for each in groups:
        each.mkdir(parents=True, exist_ok=True)
        (each / name).write_text(f"{lowest}\n")

    def weights():
        raise_own_cpu_weight(str(tmp_path))
        return [int((each / name).read_text()) for each in groups]

    assert weights() == [lowest] * 4
    monkeypatch.setenv("PINFOLD_POD_UID", UID)
    assert weights() == [one_cpu, one_cpu, lowest, lowest]
    (own.parent / name).write_text("5000\n")
    (own / name).write_text(f"{lowest}\n")
    assert weights() == [one_cpu, 5000, lowest, lowest]


def test_entry_point_raises_the_weight_before_it_imports_the_commands():
    code = "import sys, pinfold.__main__; print(sorted(name for name in sys.modules if name.startswith(('pinfold', 'click'))))"
    found = subprocess.check_output([sys.executable, "-c", code], text=True)
    packages = ["pinfold", "pinfold.__main__", "pinfold.support", "pinfold.support.process"]
    assert found == f"{[*packages, 'pinfold.support.process.own_weight']}\n"


def test_pods_of_the_device_plugin_get_the_weight_while_they_are_connected(tmp_path, monkeypatch):
    weight = tmp_path / "kubepods/burstable/podplugin/cpu.weight"
    weight.parent.mkdir(parents=True)
    monkeypatch.setenv("PINFOLD_POD_UID", UID)
    for pod_uids, expected in (({"plugin"}, "39\n"), (set(), "1\n")):
        share_cpu_weight(frozenset(pod_uids), str(tmp_path))
        weight.write_text("1\n")  # as after a reload of systemd
        raise_own_cpu_weight(str(tmp_path))
        assert weight.read_text() == expected
