"""Tests of the systemd client against managers that reply correctly, incorrectly, late, or never."""

from pathlib import Path, PurePosixPath
from typing import Any

import pytest

from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.enforcement.cgroups.systemd.client import (
    NoSuchUnitError,
    SystemdBus,
    SystemdError,
    SystemdPermissionError,
    SystemdUnreachableError,
    UnitExistsError,
)
from pinfold.enforcement.cgroups.units import detect_systemd
from pinfold.enforcement.rules.systemd_units import properties_of
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.enforcement.cgroups.scripted_manager import Answer, RefusalError, ScriptedManager, nothing

SLICE = "kubepods-burstable.slice"


@pytest.fixture
def manager(tmp_path: Path) -> ScriptedManager:
    return ScriptedManager(tmp_path)


def reply_with_error(name: str, text: str) -> Any:
    def act(member: str, body: tuple[Any, ...]) -> Answer:
        raise RefusalError(name, text)

    return act


def test_unit_properties_are_set_with_runtime_flag(manager: ScriptedManager) -> None:
    with manager.listening():
        SystemdBus(manager.root).set_properties(SLICE, properties_of(Settings(cpus=CPUSet.parse("0-2"))))
    assert manager.calls == [("SetUnitProperties", (SLICE, True, [("AllowedCPUs", ("ay", b"\x07"))]))]


def test_starts_delegated_scope_containing_the_process(manager: ScriptedManager) -> None:
    with manager.listening():
        bus = SystemdBus(manager.root)
        bus.start_scope("a.scope", "pinfold.slice", 4711, "it", properties_of(Settings(mems=1)))
    ((member, (unit, mode, properties, others)),) = manager.calls
    said = dict(properties)
    assert (member, unit, mode, others) == ("StartTransientUnit", "a.scope", "fail", [])
    assert (said["PIDs"], said["Slice"], said["Delegate"]) == (("au", [4711]), ("s", "pinfold.slice"), ("b", True))
    assert said["AllowedMemoryNodes"] == ("ay", b"\x01")


def test_dbus_signals_are_ignored_while_waiting_for_reply(manager: ScriptedManager) -> None:
    manager.noise = 50
    with manager.listening():
        assert SystemdBus(manager.root).version() == 252


def test_falls_back_to_the_system_bus_without_the_private_socket(manager: ScriptedManager) -> None:
    with manager.listening("run/dbus/system_bus_socket"):
        assert SystemdBus(manager.root).version() == 252
    assert [member for member, _ in manager.calls] == ["Hello", "Get"]


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("org.freedesktop.systemd1.NoSuchUnit", NoSuchUnitError),
        ("org.freedesktop.systemd1.UnitExists", UnitExistsError),
        ("org.freedesktop.DBus.Error.AccessDenied", SystemdPermissionError),
        ("org.freedesktop.DBus.Error.ServiceUnknown", SystemdUnreachableError),
        ("org.freedesktop.DBus.Error.InvalidArgs", SystemdError),
    ],
)
def test_error_includes_unit_name_reason_and_hint(
    manager: ScriptedManager, name: str, kind: type[SystemdError]
) -> None:
    manager.act = reply_with_error(name, "because of this")
    with manager.listening(), pytest.raises(SystemdError) as caught:
        SystemdBus(manager.root).stop(SLICE)
    assert type(caught.value) is kind
    assert str(caught.value) == f"{SLICE}: systemd rejected StopUnit: because of this"
    assert caught.value.hint


def test_backs_off_after_systemd_times_out(manager: ScriptedManager, monkeypatch: pytest.MonkeyPatch) -> None:
    now = [100.0]
    bus = SystemdBus(manager.root, timeout_seconds=0.2, clock=lambda: now[0])
    manager.mute = True
    with manager.listening():
        with pytest.raises(
            SystemdUnreachableError, match=r"kubepods-burstable.slice: systemd call StopUnit failed: timed out"
        ):
            bus.stop(SLICE)
        manager.mute = False
        monkeypatch.setattr(bus, "_timeout", 60)
        with pytest.raises(
            SystemdUnreachableError, match=r"call StopUnit skipped after a recent failure: timed out after 0.2 s"
        ):
            bus.stop(SLICE)
        now[0] += 31
        bus.stop(SLICE)
    assert manager.connections == 2  # none for the skipped call


@pytest.mark.parametrize("fault", ["nobody", "hang up", "garbage", "endless noise"])
def test_connection_errors_are_reported_for_the_unit(manager: ScriptedManager, fault: str) -> None:
    manager.hang_up = fault == "hang up"
    manager.garbage = b"no D-Bus at all, whatever this is" * 10 if fault == "garbage" else b""
    manager.noise = 20_000 if fault == "endless noise" else 0
    bus = SystemdBus(manager.root, timeout_seconds=10.0)
    if fault == "nobody":
        with pytest.raises(SystemdUnreachableError, match=SLICE):
            bus.stop(SLICE)
        return
    with manager.listening(), pytest.raises(SystemdUnreachableError, match=SLICE):
        bus.stop(SLICE)


def reply_with_version(version: str, top: str = "") -> Any:
    def act(member: str, body: tuple[Any, ...]) -> Answer:
        return "v", (("s", version if body[1] == "Version" else top),)

    return act


@pytest.mark.parametrize(
    ("act", "used", "odd", "text"),
    [
        (nothing, True, False, "systemd 252"),
        (reply_with_version("244~rc1"), True, False, "systemd 244"),
        (reply_with_version("v255-18"), True, False, "systemd 255"),
        (
            reply_with_version("243 (243.7)"),
            False,
            True,
            "systemd 243 does not support AllowedCPUs, which requires version 244",
        ),
        (
            reply_with_version("devel"),
            False,
            True,
            "systemd 0 does not support AllowedCPUs, which requires version 244",
        ),
        (reply_with_version("252", "/docker/ab"), False, True, "systemd's own cgroup is /docker/ab"),
        (reply_with_error("org.freedesktop.DBus.Error.AccessDenied", "no"), False, True, "systemd rejected Get: no"),
    ],
)
def test_systemd_is_used_only_if_it_supports_cpusets(
    manager: ScriptedManager, act: Any, used: bool, odd: bool, text: str
) -> None:
    kernel = ScriptedV2(manager.root / "cgroup")
    manager.act = act
    with manager.listening():
        found = detect_systemd(detect_hierarchy(kernel.root, kernel), kernel.root, SystemdBus(manager.root))
    assert (found.bus is not None, found.odd) == (used, odd)
    assert text in found.text


def test_warns_if_the_systemd_socket_is_not_mounted(manager: ScriptedManager) -> None:
    kernel = ScriptedV2(manager.root / "cgroup")
    hierarchy = detect_hierarchy(kernel.root, kernel)
    hierarchy.create(PurePosixPath("init.scope"))
    found = detect_systemd(hierarchy, kernel.root, SystemdBus(manager.root))
    assert (found.odd, found.text) == (True, "systemd manages the cgroups, but /run/systemd/private does not exist")


def test_systemd_is_not_used_when_stopped_or_on_cgroup_v1(manager: ScriptedManager) -> None:
    kernel = ScriptedV2(manager.root / "cgroup")
    hierarchy = detect_hierarchy(kernel.root, kernel)
    assert detect_systemd(hierarchy, kernel.root, SystemdBus(manager.root)).text == "systemd is not running"
    with manager.listening():
        found = detect_systemd(hierarchy, kernel.root.parent, SystemdBus(manager.root))
    assert (found.bus, found.odd) == (None, False)
    assert manager.calls == []
    assert hierarchy.directories(PurePosixPath()) == (kernel.root,)
