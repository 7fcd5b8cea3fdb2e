"""The virtual machines use KVM only where it can run an ordinary guest, and are stopped only if they hang."""

import os
import time

import pytest

from tests.node_vm.machine import EMULATION, KVM, accelerator, run_while_it_progresses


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


def test_guest_that_finishes_no_step_is_killed_and_shows_its_console(tmp_path):
    console = tmp_path / "console"
    console.write_text("last step")
    with pytest.raises(AssertionError, match=r"finished no step for 0\.1 s\nlast step"):
        run_while_it_progresses(["sleep", "600"], console, 0.1)


def test_slow_guest_may_continue_while_its_console_is_recent(tmp_path):
    console = tmp_path / "console"
    console.touch()
    os.utime(console, (0, time.time() + 600))  # as if it kept writing
    assert run_while_it_progresses(["sh", "-c", "sleep 0.3; echo done >&2"], console, 0.1) == (0, "done\n")
