"""The virtual machines use KVM only where it can run an ordinary guest."""

from __future__ import annotations

import pytest

from tests.node_vm.machine import EMULATION, KVM, accelerator


@pytest.mark.parametrize(
    ("backend", "has_device", "emulate", "expected"),
    [
        pytest.param("kvm_intel", True, "", KVM, id="Intel"),
        pytest.param("kvm_amd", True, "", KVM, id="AMD"),
        pytest.param("kvm_amd", True, "1", EMULATION, id="emulation requested"),
        pytest.param("kvm_amd", False, "", EMULATION, id="container without the device"),
        pytest.param("kvm_pvm", True, "", EMULATION, id="paravirtual backend"),
    ],
)
def test_kvm_needs_a_hardware_backend_and_the_device(tmp_path, monkeypatch, backend, has_device, emulate, expected):
    monkeypatch.setenv("PINFOLD_TEST_EMULATE", emulate)
    for name in ("sys/module/kvm", f"sys/module/{backend}", "dev"):
        (tmp_path / name).mkdir(parents=True)
    if has_device:
        (tmp_path / "dev/kvm").touch()
    assert accelerator(tmp_path) == expected
