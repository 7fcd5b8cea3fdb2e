"""Which files `pinfold uninstall` deletes. tests/systemd and tests/node_vm check the processes and their cgroups."""

import signal
from pathlib import Path

import pytest

from pinfold.checkpoints.store import StateLockedError, StateStore
from pinfold.isolation import service_drop_ins
from pinfold.pins.services import PIN_MARK
from pinfold.tools.installation.host import PLUGIN_UNIT
from pinfold.tools.installation.package import configure
from pinfold.tools.installation.removal import Removal
from pinfold.tools.installation.settings import find_config_file, read_config
from tests.harness.agents import running
from tests.harness.ports import reserve_port
from tests.support.kube.servers import served
from tests.tools.installation.hosts import ENABLEMENT, PLUGIN_ENABLEMENT, FakeHost

CONFIG = "/etc/pinfold/config.yaml"
OTHERS = {
    "/etc/systemd/system/db.service.d/override.conf": "[Service]\nNice=1\n",
    "/etc/systemd/system/copied.service.d/slice.conf": f"{PIN_MARK}\n",
    "/etc/systemd/system/mine.service.d/zz-pinfold.conf": "[Service]\nSlice=mine.slice\n",
    "/etc/systemd/system/user.slice.d/50-pinfold.conf": "[Slice]\nAllowedCPUs=0\n",
    "/etc/systemd/system.control/other-pin.db.slice.d/50-MemoryMax.conf": "",
    "/etc/systemd/system.control/pinfold.slice.d/50-IOWeight.conf": "",
}
PINS = {
    "/etc/pinfold/manifests/pin-db.yaml": f"{PIN_MARK}\n",
    "/etc/systemd/system/db.service.d/zz-pinfold.conf": f"{PIN_MARK}\n",
    "/etc/systemd/system/without@pod.service.d/zz-pinfold.conf": f"{PIN_MARK}\n",
    "/etc/systemd/system.control/pinfold-pin.db.slice.d/50-CPUQuota.conf": "",
    "/run/systemd/system.control/pinfold-pin.db.slice.d/50-MemoryMax.conf": "",
    "/run/systemd/system.control/pinfold.slice.d/50-CPUWeight.conf": "",
}
NODE = {
    "/etc/systemd/system/system.slice.d/50-pinfold.conf": f"{service_drop_ins.MARK}\n",
    "/var/lib/kubelet/device-plugins/pinfold/tokens": "",
    "/var/lib/pinfold/mode": "paused\n",
    "/run/pinfold/pod-resources/kubelet.sock": "",
}


def host_with(root: Path, *files: dict[str, str]) -> FakeHost:
    host = FakeHost(root)
    for name, text in (item for each in files for item in each.items()):
        host.write(name, text)
    return host


def remove(host: FakeHost, **options: bool) -> Removal:
    config, is_complete = read_config(find_config_file(host), {})
    removal = Removal(host=host, config=config, is_config_complete=is_complete, **{"apply": True, **options})
    removal.run()
    return removal


def test_configuration_with_the_cri_backend_still_locates_the_cgroups(tmp_path: Path) -> None:
    enforcement = "{backend: cri, containersOnly: true, kubeletCgroupRoot: /pods, runtimeEndpoint: /run/a.sock}"
    (path := tmp_path / "config.yaml").write_text(f"enforcement: {enforcement}\nsources: {{kubelet: {{}}}}")
    config, _ = read_config(path, {})
    section = config.enforcement
    assert (section.backend, section.kubeletCgroupRoot, section.runtimeEndpoint) == ("cgroup", "/pods", "/run/a.sock")
    assert config.sources.has_kubelet_source


@pytest.mark.parametrize("prefix", ["/opt/pinfold", "/srv/pinfold"])
def test_purge_leaves_only_the_files_of_others(tmp_path: Path, prefix: str) -> None:
    expected = host_with(tmp_path / "without", OTHERS).files().keys()
    host = host_with(tmp_path / "with", OTHERS, PINS, NODE, {CONFIG: "", "/var/lib/pinfold/pinfold_state": "damaged"})
    host.install_bundle(prefix)
    host.link(PLUGIN_ENABLEMENT, f"/etc/systemd/system/{PLUGIN_UNIT}")
    assert remove(host, purge=True).failed == {}
    assert (host.files().keys(), host.jobs) == (expected, ["stop"])
    assert not host.path(prefix).exists()
    assert not host.path("/etc/systemd/system/without@pod.service.d").exists()


def test_plan_changes_nothing_and_lists_what_apply_does(tmp_path: Path) -> None:
    host = host_with(tmp_path, PINS, NODE, {CONFIG: ""})
    host.install_bundle()
    before, plan = host.files(), remove(host, apply=False, purge=True)
    assert (host.files(), host.jobs) == (before, [])
    assert plan.changes == remove(host, purge=True).changes


def test_removal_keeps_the_configuration_and_can_be_repeated(tmp_path: Path) -> None:
    own = {CONFIG: "http: {port: 0}\n", "/etc/pinfold/manifests/pin-mine.yaml": "kind: Pod\n"}
    host = host_with(tmp_path, PINS, NODE, own)
    host.install_bundle()
    remove(host)
    assert host.files().keys() == {"/proc/1/root", *own}
    assert remove(host).changes == []


def test_invalid_configuration_still_locates_the_manifests_and_the_state(tmp_path: Path) -> None:
    config = (
        "typo: 1\nsources: {manifests: {path: /srv/pods}}\nstate: {directory: /srv/state}\nenforcement: {parent: 3}\n"
    )
    kept = {"/srv/config.yaml": config, "/srv/config.d/broken.yaml": "[", "/srv/state/notes": ""}
    host = host_with(
        tmp_path, kept, {"/srv/pods/pin-db.yaml": PIN_MARK, "/srv/state/pinfold_state": "", "/srv/state/mode": ""}
    )
    host.unit["ExecStart"] = "{ path=/usr/bin/pinfold ; argv[]=/usr/bin/pinfold run --config /srv/config.yaml ; }"
    assert remove(host).failed == {}
    assert host.files().keys() == {"/proc/1/root", *kept}


@pytest.mark.parametrize("is_reachable", [True, False])
def test_removal_withdraws_the_status_of_pods_or_names_the_command(tmp_path: Path, is_reachable: bool) -> None:
    annotations = {"pinfold.dev/status": "{}", "team": "shop"}

    def answer(asked, to) -> None:
        if asked.method == "PATCH":
            annotations.update(asked.body["metadata"]["annotations"])
        to.json({"items": [{"metadata": {"namespace": "shop", "name": "db", "annotations": annotations}}]})

    with served(answer) as server:
        url = server.url if is_reachable else f"http://127.0.0.1:{reserve_port()}"
        config = (
            f"sources: {{apiserver: {{url: '{url}'}}}}\nreports: {{kubernetes: {{}}}}\nenforcement: {{backend: none}}\n"
        )
        removal = remove(host_with(tmp_path, {CONFIG: config}))
    assert (annotations, removal.failed) == ({"pinfold.dev/status": None if is_reachable else "{}", "team": "shop"}, {})
    assert any("kubectl annotate" in note for note in removal.notes) != is_reachable


@pytest.mark.parametrize("trace", [FakeHost.run_chart_agent, FakeHost.save_kubelet_pods])
def test_state_and_host_settings_of_the_chart_are_kept(tmp_path: Path, trace) -> None:
    host = host_with(tmp_path, NODE)
    trace(host)
    before = host.files()
    with StateStore(host.path("/var/lib/pinfold")):
        removal = remove(host, purge=True, force=True)
    assert host.files().items() >= before.items()
    assert "manages this node" in removal.notes[0]


def test_failed_step_keeps_the_program_and_the_state_unless_forced(tmp_path: Path) -> None:
    host = host_with(tmp_path, PINS, NODE)
    host.install_bundle()
    host.failing.add("stop")
    assert list(remove(host).failed) == ["stop pinfold.service"]
    assert host.files().keys() >= {"/opt/pinfold/bin/pinfold", "/var/lib/pinfold/mode"}
    assert host.files().keys().isdisjoint(PINS)
    remove(host, force=True)
    assert list(host.files()) == ["/proc/1/root"]


def test_other_programs_in_the_environment_keep_their_files_and_dependencies(tmp_path: Path) -> None:
    host = host_with(tmp_path)
    host.install_bundle()
    host.pip_install("/opt/pinfold", "pytest")
    remove(host, purge=True)
    left = {name.rpartition("site-packages/")[2].partition("/")[0] for name in host.files() if "site-packages" in name}
    assert left == {"pytest", "pytest-1.dist-info", "PyYAML", "PyYAML-1.dist-info"}
    assert host.files().keys() >= {"/opt/pinfold/pyvenv.cfg", "/opt/pinfold/bin/python3"}


def test_package_starts_again_after_its_removal(tmp_path: Path) -> None:
    host = host_with(tmp_path, {"/opt/pinfold/notes.txt": ""})
    host.install_bundle()
    host.unpack_package()
    list(configure(host, is_first=True))
    remove(host, force=True, keep_unit=True)
    assert {name for name in host.files() if name.startswith("/opt")} == {
        "/opt/pinfold/bin/pinfold",
        "/opt/pinfold/notes.txt",
    }
    list(configure(host, is_first=False))
    assert (host.jobs, ENABLEMENT in host.files()) == (["restart", "stop", "start"], True)


def test_agent_outside_the_unit_is_stopped(tmp_path: Path) -> None:
    host = host_with(tmp_path / "host", {CONFIG: "state: {directory: /state}\n"})
    with running(host.root) as agent:
        host.write(f"/proc/{agent.process.pid}/cmdline", "\0".join(("python3", "-I", "/usr/bin/pinfold", "run")))
        assert f"send {signal.SIGTERM.name} to the agent, process {agent.process.pid}" in remove(host).changes
        assert agent.process.wait(30) == 0
    assert not agent.state.exists()


def test_lock_of_an_unknown_process_stops_the_removal(tmp_path: Path) -> None:
    host = host_with(tmp_path, PINS, NODE)
    with StateStore(host.path("/var/lib/pinfold")), pytest.raises(StateLockedError):
        remove(host)
    assert host.files().keys() >= {*PINS, *NODE}


def test_the_directory_that_the_unit_has_created_is_deleted_without_a_reload(tmp_path: Path) -> None:
    """A reload can revoke the devices of running containers."""
    directory = (host := host_with(tmp_path)).path("/etc/systemd/system.control")
    directory.mkdir(parents=True)
    assert (remove(host).changes, directory.exists()) == ([f"delete {directory}"], False)
