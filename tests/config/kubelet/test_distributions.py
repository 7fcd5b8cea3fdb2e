"""The kubelet and its settings are found on every distribution, and a migration imports them or reports why it cannot."""

import json
import re
import shutil

import pytest
import yaml
from click.testing import CliRunner

from pinfold.commands.checkpoint.exporting import export_command
from pinfold.commands.checkpoint.importing import import_command
from pinfold.commands.config import command as config_command
from pinfold.commands.doctor import run_checks
from pinfold.config.kubelet.locate import locate_kubelet
from pinfold.config.load import ConfigError, load
from pinfold.config.resolve.kubelet.policy import detect_kubelet_policy
from pinfold.config.resolve.kubelet.settings import load_with_kubelet_defaults
from pinfold.errors import BadInputError
from tests.config.kubelet import layouts
from tests.config.kubelet.layouts import SETTINGS, WITH_UNIT, WITHOUT_UNIT, Host, document
from tests.harness.ports import reserve_port
from tests.support.kube.servers import served

TAKEN_OVER = {key: value for key, value in SETTINGS.items() if key not in ("cpuCFSQuota", "maxPods")}
TAKEN_OVER["featureGates"] = {**SETTINGS["featureGates"], "PodLevelResourceManagers": False}


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


def invoke(host, command, *words):
    return CliRunner().invoke(command, [*map(str, words), "--config", str(host.file())], catch_exceptions=False).output


def files(host):
    return {path: path.read_bytes() for path in host.folder.rglob("*") if path.is_file()}


def imported_settings(host):
    written = yaml.safe_load((host.folder / "config.d/kubelet.yaml").read_text())
    return {key: value for key, value in written.items() if key not in ("evictionHard", "enforcement")}


def doctor_results(host):
    return [(each.level, each.text) for each in run_checks(load(host.file())) if each.check == "kubelet"]


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("layout", [*WITH_UNIT, *WITHOUT_UNIT])
def test_directory_and_settings_of_a_running_kubelet_are_discovered(host, layout):
    layout(host)
    loaded = load_with_kubelet_defaults(host.file())
    kubelet = locate_kubelet(loaded.config)
    assert kubelet.directory == host.state.parent
    assert [each.key for each in detect_kubelet_policy(kubelet).conflicts()] == ["cpuManagerPolicy"]
    assert (loaded.config.cpuCFSQuota, loaded.config.node.maxPods) == (False, 250)
    assert loaded.find_key_origin("node.maxPods") != "default"


@pytest.mark.long
@pytest.mark.parametrize("layout", WITH_UNIT)
def test_import_applies_the_settings_shown_in_its_dry_run(host, layout):
    layout(host)
    host.file()
    before = files(host)
    plan = invoke(host, import_command, "--plan")
    assert files(host) == before
    warnings = [line for line in plan.splitlines() if "warning" in line]
    assert [line for line in warnings if not re.search("change (it there|them in)", line)] == []  # only where to edit
    host.stop()
    done = invoke(host, import_command, "--apply")
    assert imported_settings(host) == TAKEN_OVER
    assert next(line.replace("would write", "written") for line in plan.splitlines() if "would write" in line) in done
    assert json.loads(host.state.read_text())["policyName"] == "none"


@pytest.mark.parametrize("layout", WITHOUT_UNIT)
def test_import_changes_nothing_when_kubelet_settings_are_missing(host, layout):
    layout(host)
    saved = host.folder / "saved.yaml"
    saved.write_text(invoke(host, config_command.show_kubelet))
    with pytest.raises(BadInputError, match="cannot be found once it is stopped"):
        invoke(host, import_command, "--plan")
    host.stop()
    before = files(host)
    with pytest.raises(BadInputError, match="settings cannot be found: ") as error:
        invoke(host, import_command, "--apply")
    assert (files(host), "--force" in error.value.hint) == (before, True)
    invoke(host, import_command, "--apply", "--kubelet-config", saved)
    assert imported_settings(host) == TAKEN_OVER


def test_forced_import_warns_about_missing_kubelet_settings(host):
    layouts.talos(host)
    host.stop()
    host.config["reservedSystemCPUs"] = "0"
    assert "warning: the kubelet's settings cannot be found" in invoke(host, import_command, "--apply", "--force")
    assert imported_settings(host)["cpuManagerPolicy"] == "static"


def test_migration_plan_lists_flags_set_only_on_the_running_kubelet(host):
    host.put("/var/lib/kubelet/config.yaml", document({"reservedSystemCPUs": "0"}))
    host.run("kubelet", "kubelet", "--config=/var/lib/kubelet/config.yaml", "--topology-manager-policy=restricted")
    assert "the running kubelet has other values for topologyManagerPolicy." in invoke(host, import_command, "--plan")


def test_import_plan_rejects_kubelet_root_dir_that_is_not_persisted(host):
    host.run("kubelet", "kubelet", "--root-dir=/data", *layouts.FLAGS, directory="/data")
    with pytest.raises(BadInputError, match="cannot be found once the kubelet is stopped"):
        invoke(host, import_command, "--plan")


def test_checkpoint_export_requires_kubelet_root_directory(host):
    layouts.k0s(host)
    host.stop()
    invoke(host, import_command, "--apply")
    host.config["enforcement"] = {"backend": "none"}
    assert "reservedSystemCPUs: 0,4" in invoke(host, export_command, "--kubelet-version=1.36", "--apply")
    assert json.loads(host.state.read_text())["policyName"] == "static"
    (host.root / "etc/systemd/system/k0sworker.service").unlink()
    with pytest.raises(BadInputError, match="no kubelet was found"):
        invoke(host, export_command, "--kubelet-version=1.36", "--apply")


def test_stale_generated_kubelet_config_does_not_block_startup(host):
    layouts.k0s(host)
    host.stop()
    invoke(host, import_command, "--apply")
    assert list(detect_kubelet_policy(locate_kubelet(load(host.file()).config)).conflicts()) == []


def test_distribution_runtime_socket_is_imported(host):
    layouts.k3s_config(host)
    host.stop()
    invoke(host, import_command, "--apply")
    assert load(host.file()).config.enforcement.runtimeEndpoint == "/run/k3s/containerd/containerd.sock"


def test_doctor_fails_on_kubelet_root_directory_mismatch(host):
    layouts.k0s(host)
    host.config["node"]["kubeletRoot"] = "/var/lib/kubelet"
    assert [level for level, _ in doctor_results(host)] == ["failure"]


def test_kubelet_in_another_pid_namespace_is_ignored(host):
    host.run("kubelet", "kubelet", "--root-dir=/other", *layouts.FLAGS, directory="/other", pids="700\t1")
    (_, about_settings), (level, text) = doctor_results(host)
    assert about_settings.startswith("the kubelet's settings were not found")
    assert (level, text.startswith("cannot determine whether the kubelet pins")) == ("warning", True)


def test_missing_k3s_systemd_unit_causes_a_warning(host):
    layouts.k3s_config(host)
    (host.root / "etc/systemd/system/k3s.service").unlink()
    assert any("k3s hides its command line" in each for each in load_with_kubelet_defaults(host.file()).warnings)


def test_kubelet_configz_endpoint_takes_precedence_over_config_files(host):
    layouts.kubeadm(host)
    host.state.write_text('{"policyName":"none"}')
    live = {"cpuManagerPolicy": "static", "maxPods": 30, "cpuCFSQuota": True}
    with served(lambda asked, to: to.json({"kubeletconfig": live})) as server:
        host.config["sources"] = {"kubelet": {"url": server.url}}
        loaded = load_with_kubelet_defaults(host.file())
        assert ("failure", "the kubelet's /configz: the kubelet runs with cpuManagerPolicy static") in doctor_results(
            host
        )
    assert (loaded.config.cpuCFSQuota, loaded.config.node.maxPods) == (True, 30)


def test_pinfold_settings_override_kubelet_settings(host):
    layouts.kubeadm(host)
    host.config |= {"cpuCFSQuota": True, "node": {**host.config["node"], "maxPods": 110}}
    config = load_with_kubelet_defaults(host.file()).config
    assert (config.cpuCFSQuota, config.node.maxPods) == (True, 110)


@pytest.mark.parametrize(
    "content",
    [
        {"kubeletconfig": SETTINGS},
        {"kubelet-arg": layouts.BARE},
        {"machine": {"kubelet": {"extraConfig": SETTINGS}}},
        {"kubeletConfig": SETTINGS},
    ],
    ids=["configz", "k3s", "Talos", "GKE"],
)
def test_file_without_kubelet_config_keys_is_rejected(host, content):
    host.config["kubeletConfig"] = str(host.put("/other.yaml", json.dumps(content)))
    with pytest.raises(ConfigError, match="not a KubeletConfiguration"):
        load(host.file())


def test_warns_only_about_misspelled_kubelet_config_keys(host):
    settings = {"reservedCpus": "0", "kubeReservedCgroup": "/a", "systemReservedCgroup": "/b", "futureKey": 1}
    host.config["kubeletConfig"] = str(host.put("/kubelet.yaml", document(settings)))
    assert [each.rpartition(": ")[2] for each in load(host.file()).warnings] == [
        "reservedCpus has no effect, did you mean reservedSystemCPUs?"
    ]


def test_kubelet_settings_are_unknown_if_drop_in_files_are_unreadable(host):
    layouts.eks(host)
    shutil.rmtree(host.root / "etc/kubernetes/kubelet/config.json.d")
    assert locate_kubelet(load(host.file()).config).settings is None


def test_empty_argument_is_parsed_as_a_flag_value(host):
    host.run("kubelet", "kubelet", "--reserved-cpus", "", "--cpu-manager-policy=static", "")
    values = locate_kubelet(load(host.file()).config).settings.values
    assert (values["reservedSystemCPUs"], values["cpuManagerPolicy"]) == ("", "static")


def test_doctor_reports_incompatible_kubelet_settings(host):
    host.run("kubelet", "kubelet", "--cgroups-per-qos=false", "--address=192.0.2.7")
    host.config["sources"] = {"kubelet": {"url": f"http://127.0.0.1:{reserve_port()}"}}
    found = list(run_checks(load(host.file())))
    assert [each.level for each in found if "cgroupsPerQOS: false" in each.text] == ["warning"]
    assert [each.level for each in found if "listens on 192.0.2.7 only" in each.hint] == ["failure"]


@pytest.mark.parametrize(("has_state", "levels"), [(False, []), (True, ["warning"])])
def test_doctor_does_not_report_containers_as_ok_without_an_agent(host, has_state, levels):
    if has_state:
        (host.folder / "state").mkdir()
        (host.folder / "state/pinfold_state").touch()
    assert [each.level for each in run_checks(load(host.file())) if each.check == "containers"] == levels
