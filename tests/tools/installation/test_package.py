"""What the Debian package does after it is unpacked. tests/systemd and tests/node_vm run it with the real dpkg and systemd."""

from pathlib import Path
from unittest.mock import ANY

import pytest

from pinfold.config.load import load
from pinfold.config.resolve.whole_cores import find_unreserved_siblings
from pinfold.daemon.decide.rules import build_local_rules
from pinfold.model.cpuset import CPUSet
from pinfold.pins.services import PIN_MARK, format_drop_in
from pinfold.tools.installation.host import PACKAGED_UNIT
from pinfold.tools.installation.package import configure
from tests.harness.agents import TWO_SOCKETS
from tests.harness.files import copy_fixture
from tests.tools.installation.hosts import ENABLEMENT, PLUGIN_ENABLEMENT, FakeHost

CONFIG = "/etc/pinfold/config.yaml"
UNIT_FILE = "/etc/systemd/system/pinfold.service"
GUARD = "/etc/systemd/system/pinfold.slice.d/10-pinfold.conf"


@pytest.fixture
def host(tmp_path: Path) -> FakeHost:
    made = FakeHost(tmp_path)
    made.unpack_package()
    return made


def install(host: FakeHost, *, is_first: bool = True) -> str:
    return "\n".join(configure(host, is_first=is_first))


def test_first_installation_configures_enables_and_starts_the_agent(host: FakeHost) -> None:
    assert install(host) == ""
    assert host.jobs == ["preset", "start"]
    assert load(host.path(CONFIG)).config.cpuManagerPolicy == "static"


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("machine", "online", "reserved"),
    [
        ("two-socket-smt", None, "0,16"),
        ("q-cpu0-offline-k61", None, "2-3"),
        ("q-ppc64le-smt8-gaps", None, "0-3"),
        ("q-smt-control-off", None, "0"),
        pytest.param("q-no-l3", "0", "0", id="one CPU"),
        pytest.param("q-no-l3", "0-1", "0", id="one core"),
        pytest.param("q-no-l3", "0-2", "0-1", id="two cores"),
    ],
)
def test_default_configuration_fits_the_machine(
    host: FakeHost, machine: str, online: str | None, reserved: str
) -> None:
    copy_fixture(TWO_SOCKETS.with_name(machine) / "sys", host.path("/sys"))
    if online is not None:
        host.write("/sys/devices/system/cpu/online", online)
        for switch in host.path("/sys/devices/system/cpu").glob("cpu[1-9]*/online"):
            switch.write_text(str(int(int(switch.parent.name[3:]) in CPUSet.parse(online))))
    install(host)
    manager = build_local_rules(load(host.path(CONFIG)).config, host.root).managers.cpu
    assert str(manager.reserved) == reserved
    assert not find_unreserved_siblings(manager.topology, manager.reserved)


@pytest.mark.long(light=True)
def test_installation_in_a_chroot_reserves_only_cpu_0(host: FakeHost) -> None:
    copy_fixture(TWO_SOCKETS / "sys", host.path("/sys"))
    host.path("/proc/1/root").unlink()
    install(host)
    assert host.files()[CONFIG] == host.files()["/usr/share/pinfold/config.yaml"]


@pytest.mark.parametrize("is_first", [True, False])
def test_existing_configuration_keeps_its_split_core(host: FakeHost, is_first: bool) -> None:
    copy_fixture(TWO_SOCKETS / "sys", host.path("/sys"))
    text = host.path("/usr/share/pinfold/config.yaml").read_text()
    host.write(CONFIG, text)
    install(host, is_first=is_first)
    assert host.path(CONFIG).read_text() == text


@pytest.mark.parametrize(
    ("state", "links", "jobs"),
    [
        pytest.param("active", {ENABLEMENT: PACKAGED_UNIT}, ["restart"], id="running"),
        pytest.param("failed", {ENABLEMENT: PACKAGED_UNIT}, ["start"], id="enabled"),
        pytest.param("inactive", {}, [], id="disabled"),
        pytest.param("active", {}, ["restart"], id="disabled but running"),
        pytest.param("active", {ENABLEMENT: PACKAGED_UNIT, UNIT_FILE: "/dev/null"}, [], id="masked"),
    ],
)
def test_upgrade_respects_the_unit_and_changes_no_file(host: FakeHost, state: str, links: dict, jobs: list) -> None:
    host.unit["ActiveState"] = state
    for name, target in links.items():
        host.link(name, target)
    before = host.files()
    install(host, is_first=False)
    assert (host.jobs, host.files()) == (jobs, {**before, GUARD: ANY})


def test_upgrade_guards_the_existing_pins_and_commands_against_a_pattern(host: FakeHost) -> None:
    for name in ("my-db", "own"):
        host.write(f"/etc/pinfold/manifests/pin-{name}.yaml", PIN_MARK)
    host.write("/etc/systemd/system/pinfold-pin.own.slice", "[Slice]\nTasksMax=9\n")
    for unit in ("pinfold-pod1.slice", "pinfold-1.main.scope", "pinfold-pin.own-libpod_pod_1.slice", "other.scope"):
        host.write(f"/run/systemd/transient/{unit}")
    install(host, is_first=False)
    assert {name for name, text in host.files().items() if "RefuseManualStop=yes" in text} == {
        GUARD,
        "/etc/systemd/system/pinfold-pin.my_db.slice",
        "/run/systemd/transient/pinfold-pod1.slice.d/10-pinfold.conf",
        "/run/systemd/transient/pinfold-1.main.scope.d/10-pinfold.conf",
    }


def test_unit_that_was_masked_in_advance_is_not_enabled(host: FakeHost) -> None:
    host.link(UNIT_FILE, "/dev/null")
    assert "masked or disabled" in install(host)
    assert host.jobs == []


def test_policy_rc_can_forbid_the_start(host: FakeHost) -> None:
    host.write("/usr/sbin/policy-rc.d", "#!/bin/sh\nexit 101\n").chmod(0o755)
    assert "policy-rc.d does not allow the start" in install(host)
    assert host.jobs == ["preset"]


def test_agent_that_does_not_start_is_reported_without_an_error(host: FakeHost) -> None:
    host.write(CONFIG, "cpuManagerPolicie: static\n")
    host.failing.add("start")
    assert "The agent did not start" in install(host)
    assert host.files()[CONFIG] == "cpuManagerPolicie: static\n"


@pytest.mark.parametrize(("policy", "page", "own"), [("none", "kubernetes", "static"), ("static", "migration", "none")])
def test_beside_a_kubelet_the_agent_sees_no_pods_and_the_next_step_is_named(
    host: FakeHost, policy: str, page: str, own: str
) -> None:
    host.write("/etc/pinfold/config.d/prepared.yaml", "http: {port: 0}")
    host.write("/var/lib/kubelet/cpu_manager_state", f'{{"policyName":"{policy}"}}')
    assert f"changes no container until you configure it; see `pinfold docs {page}`" in install(host)
    config = load(host.path(CONFIG)).config
    assert (config.sources.has_kubelet_source, config.enforcement.onKubeletPolicy) == (False, "observe")
    assert config.cpuManagerPolicy == own
    assert host.jobs == ["preset", "start"]


@pytest.mark.parametrize("trace", [FakeHost.run_chart_agent, FakeHost.save_kubelet_pods])
def test_unit_is_not_enabled_on_a_node_of_the_chart(host: FakeHost, trace) -> None:
    trace(host)
    assert "manages this node" in install(host)
    assert host.jobs == []


def test_another_users_process_cannot_pose_as_the_agent_of_the_chart(host: FakeHost) -> None:
    host.run_chart_agent()
    host.write("/proc/70/status", "Uid:\t1000\t1000\t1000\t1000\n")
    assert "manages this node" not in install(host)
    assert host.is_active("pinfold.service")


def test_upgrade_starts_the_device_plugin_that_runs_beside_the_chart(host: FakeHost) -> None:
    host.run_chart_agent()
    host.link(PLUGIN_ENABLEMENT, "/usr/lib/systemd/system/pinfold-device-plugin.service")
    assert "manages this node" in install(host, is_first=False)
    assert host.jobs == ["start the plugin"]


@pytest.mark.parametrize("prefix", ["/opt/pinfold", "/srv/tools/pinfold"])
def test_takeover_leaves_only_links_that_lead_to_the_package(host: FakeHost, prefix: str) -> None:
    host.install_bundle(prefix)
    host.write(CONFIG, "reservedSystemCPUs: '0-1'\n")
    host.write(f"{UNIT_FILE}.d/override.conf", "[Service]\nNice=-1\n")
    install(host)
    files = host.files()
    assert {name: text for name, text in files.items() if name.startswith(("/etc", "/usr/local"))} == {
        CONFIG: "reservedSystemCPUs: '0-1'\n",
        f"{UNIT_FILE}.d/override.conf": "[Service]\nNice=-1\n",
        ENABLEMENT: PACKAGED_UNIT,
        GUARD: ANY,
        "/usr/local/bin/pinfold": f"{prefix}/bin/pinfold",
    }
    assert (files[f"{prefix}/bin/pinfold"], host.jobs) == ("/usr/bin/pinfold", ["restart"])


def test_device_plugin_is_started_after_the_agent_if_it_is_enabled_and_is_advised_otherwise(host: FakeHost) -> None:
    host.install_bundle()
    host.write(CONFIG, "{devicePlugin: {}, sources: {kubelet: {url: 'http://127.0.0.1:1'}}}")
    host.link(PLUGIN_ENABLEMENT, "/etc/systemd/system/pinfold-device-plugin.service")
    advice = "systemctl enable --now pinfold-device-plugin"
    assert (advice in install(host), host.jobs) == (False, ["restart", "start the plugin"])
    assert host.files()[PLUGIN_ENABLEMENT] == "/usr/lib/systemd/system/pinfold-device-plugin.service"
    host.path(PLUGIN_ENABLEMENT).unlink()
    assert (advice in install(host, is_first=False), host.jobs[2:]) == (True, ["restart"])


def test_takeover_keeps_an_edited_unit_and_says_so(host: FakeHost) -> None:
    host.install_bundle()
    edited = host.files()[UNIT_FILE].replace("WatchdogSec=30s", "WatchdogSec=60s")
    host.write(UNIT_FILE, edited)
    assert f"{UNIT_FILE} has your changes, so it is kept" in install(host)
    files = host.files()
    assert (files[UNIT_FILE], files[ENABLEMENT]) == (edited, UNIT_FILE)
    assert "ConditionFileIsExecutable=/usr/bin/pinfold" in files[f"{UNIT_FILE}.d/debian-package.conf"]
    assert CONFIG not in files, "the agent ran with the defaults"


def test_takeover_does_not_enable_a_disabled_unit(host: FakeHost) -> None:
    host.install_bundle()
    host.path(ENABLEMENT).unlink()
    host.unit["ActiveState"] = "inactive"
    install(host)
    assert host.jobs == []


def test_link_to_another_environment_is_reported_and_not_followed(host: FakeHost) -> None:
    host.write("/home/me/.venv/pyvenv.cfg")
    program = host.write("/home/me/.venv/bin/pinfold", "mine")
    host.link("/usr/local/bin/pinfold", str(program))
    assert "/usr/local/bin/pinfold hides the package's command" in install(host)
    assert program.read_text() == "mine"


def test_upgrade_adds_the_hold_to_the_drop_ins_of_earlier_pins(tmp_path: Path) -> None:
    host = FakeHost(tmp_path)
    host.unpack_package()
    stored = Path(__file__).resolve().parents[3] / "fixtures/stored-0.4.0/pin/system/db.service.d/zz-pinfold.conf"
    path = host.write("/etc/systemd/system/db.service.d/zz-pinfold.conf", stored.read_text())
    list(configure(host, is_first=False))
    added = set(path.read_text().splitlines()) ^ set(stored.read_text().splitlines())
    assert added == {"[Unit]", "AssertPathExists=!/var/lib/pinfold/evicted/pin.db"}


def test_configuration_is_found_through_the_unit_as_it_is_after_the_upgrade(host, monkeypatch) -> None:
    host.write("/srv/new.yaml", "state: {directory: /srv/state}")
    path = host.write("/etc/systemd/system/db.service.d/zz-pinfold.conf", format_drop_in("pinfold-pin.db.slice", ""))
    reloads = []  # the drop-in at each reload
    read_property = FakeHost.unit_property

    def read_loaded_property(self, unit, name):
        if name == "ExecStart" and reloads:
            return "pinfold run --config /srv/new.yaml"
        return read_property(self, unit, name)

    monkeypatch.setattr(FakeHost, "reload_systemd", lambda self: reloads.append(path.read_text()))
    monkeypatch.setattr(FakeHost, "unit_property", read_loaded_property)
    install(host, is_first=False)
    assert "AssertPathExists=!/srv/state/evicted/pin.db" in reloads[-1]
