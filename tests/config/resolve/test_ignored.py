"""A setting without effect fails `pinfold config check`. The agent starts with it, and reports a problem."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from pinfold.commands.config.command import check
from pinfold.commands.doctor import command as doctor
from pinfold.commands.queues import command as queues
from pinfold.config import load as loading
from pinfold.config.load import ConfigError, load
from pinfold.config.resolve.ignored import find_ignored_settings
from pinfold.startup.preflight import setting_warnings
from tests.harness.agents import TWO_SOCKETS, running
from tests.harness.ignored_settings import IGNORED, VALID

ROOT = Path(__file__).resolve().parents[3]


def write(directory, text, drop_ins=None):
    (directory / "config.d").mkdir(exist_ok=True)
    for name, content in (drop_ins or {}).items():
        (directory / "config.d" / name).write_text(content)
    (directory / "config.yaml").write_text(text)
    return directory / "config.yaml"


def ignored(path, flags=None):
    return [each.removeprefix("a setting is ignored: ") for each in find_ignored_settings(load(path, flags))]


@pytest.mark.parametrize(("values", "key", "advice"), IGNORED)
def test_ignored_key_is_named_with_its_file_line_and_likely_spelling(tmp_path, values, key, advice):
    text = yaml.safe_dump(values)
    (found,) = ignored(path := write(tmp_path, text))
    assert found.startswith(f"{path}:{3 if 'reservedMemory' in values else 2}: {key}: ")
    assert advice in found


@pytest.mark.parametrize("values", VALID)
def test_valid_keys_are_not_reported(tmp_path, values):
    assert ignored(write(tmp_path, yaml.safe_dump(values))) == []


def test_misspelt_option_is_reported_even_with_a_newer_kubelet_version(tmp_path):
    (found,) = ignored(write(tmp_path, "kubeletVersion: '1.38'\ncpuManagerPolicyOptions: {full-pcpu-only: 'true'}"))
    assert found.endswith("did you mean full-pcpus-only?")


def test_topology_options_without_a_topology_policy_cause_a_warning(tmp_path):
    path = write(tmp_path, "topologyManagerPolicyOptions: {prefer-closest-numa-nodes: 'true'}")
    assert list(setting_warnings(load(path))) == [
        f"{path}:1: topologyManagerPolicyOptions has no effect with topologyManagerPolicy: none"
    ]


def test_values_of_the_kubelet_config_are_not_checked_but_flags_are(tmp_path):
    (tmp_path / "kubelet.yaml").write_text("kind: KubeletConfiguration\nsystemReserved: {new: '1'}\n")
    path = write(tmp_path, f"kubeletConfig: {tmp_path}/kubelet.yaml\nnode: {{root: {tmp_path}}}")
    assert ignored(path) == []
    assert ignored(path, {"systemReserved.cpus": "1"}) == [
        "flag: systemReserved.cpus: unknown resource; did you mean cpu?"
    ]


@pytest.mark.parametrize(
    ("text", "later", "keys"),
    [
        ("enforcement:\n  nri:\n  # socket: /x\n  backend: none\n", "", ["2: enforcement.nri"]),
        ("sources: {manifests: }\ndevicePlugin:\n", "", ["1: sources.manifests", "2: devicePlugin"]),
        ("enforcement:\n  nri: null\n  eviction: ~\n  hostIsolation: false\nkubeletConfig:\n", "", []),
        ("enforcement:\n  nri:\n", "enforcement: {nri: {}}", []),
        ("enforcement:\n  nri:\n", "enforcement: {nri: null}", []),
    ],
)
def test_section_without_a_value_is_reported_unless_it_is_overridden(tmp_path, text, later, keys):
    path = write(tmp_path, text, {"later.yaml": later})
    assert [each.partition(": a section without a value")[0] for each in ignored(path)] == [
        f"{path}:{key}" for key in keys
    ]


def test_files_that_look_like_drop_ins_are_reported_and_stay_unread(tmp_path):
    mistakes = ["a.yml", "b.YAML", "c.conf", "d.json", "e", "f.yaml.txt"]
    others = [".g.yml", "h.yaml~", "i.yaml.bak", "j.yaml.dpkg-old", "k.yaml.disabled", "#l#", "README", "README.md"]
    path = write(tmp_path, "", dict.fromkeys([*mistakes, *others], "reservedSystemCPUs: '3'"))
    (tmp_path / "config.d/old").mkdir()
    assert ignored(path) == [
        f"{tmp_path}/config.d/{name}: only *.yaml files are read; rename it to {name[0]}.yaml, or remove it"
        for name in mistakes
    ]
    assert load(path).config.reservedSystemCPUs == ""


def test_config_yml_is_reported_only_beside_the_default_file(tmp_path, monkeypatch):
    (tmp_path / "config.yml").write_text("reservedSystemCPUs: '3'")
    path = write(tmp_path, "")
    assert ignored(path) == []
    path.unlink()
    monkeypatch.setattr(loading, "DEFAULT_PATH", path)
    assert ignored(None) == [f"{tmp_path}/config.yml: this file is not read; move its settings to config.yaml"]


def test_shipped_configuration_has_no_ignored_setting():
    assert ignored(ROOT / "systemd/config.yaml") == []


@pytest.mark.long
def test_config_check_fails_and_names_every_ignored_setting(tmp_path):
    path = write(tmp_path, "systemReserved: {cpus: '2'}", {"10-cpus.yml": ""})
    command = [sys.executable, "-m", "pinfold", "config", "check", f"--config={path}", f"--sysroot={TWO_SOCKETS}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert f"{path}:1: systemReserved.cpus: unknown resource; did you mean cpu?" in done.stderr
    assert "rename it to 10-cpus.yaml" in done.stderr


@pytest.mark.parametrize(
    "text", ["systemReserved: {NAME: '1'}", "systemReserved: {NAME: x}", "featureGates: {NAME: true}", "NAME: 1"]
)
def test_config_check_escapes_control_characters_in_names(tmp_path, text):
    path = write(tmp_path, text.replace("NAME", r'"a\e[2J\nb"'))
    result = CliRunner().invoke(check, [f"--config={path}", f"--sysroot={TWO_SOCKETS}"], color=True)
    assert r"a\u001b[2J\nb" in result.output + str(result.exception)
    assert isinstance(result.exception, ConfigError) is ("featureGates" not in text)


def test_queue_server_logs_ignored_settings_and_starts(tmp_path, monkeypatch, caplog):
    served = []
    monkeypatch.setattr(queues, "serve", served.append)
    monkeypatch.setattr(queues, "configure_logging", lambda verbose: None)
    CliRunner().invoke(queues.serve_command, [f"--config={write(tmp_path, 'queues: {auth: }')}"])
    assert len(served) == 1
    assert ["queues.auth: a section without a value" in each.facts["problem"] for each in caplog.records] == [True]


@pytest.mark.long(light=True)
def test_agent_stays_ready_and_reports_ignored_settings_until_they_are_corrected(tmp_path):
    with running(tmp_path, systemReserved={"cpus": "2"}) as agent:
        status = agent.status()
        assert status["ready"]
        assert ["systemReserved.cpus" in each for each in status["problems"]] == [True]
        agent.until_logged("systemReserved.cpus")
        findings = json.loads(CliRunner().invoke(doctor, [f"--config={tmp_path}/config.yaml", "-ojson"]).stdout)[
            "findings"
        ]
        assert [(each["level"], each["text"]) for each in findings if each["check"] == "config"] == [
            ("warning", *status["problems"])
        ]
        for reserved, problems in (({"mem": "1Gi"}, [True]), ({"memory": "1Gi"}, [])):
            agent.config["systemReserved"] = reserved
            agent.write_config()
            agent.control.call("reload", {})
            status = agent.status()
            assert (status["ready"], ["systemReserved.mem:" in each for each in status["problems"]]) == (True, problems)
