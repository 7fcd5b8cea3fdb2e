"""A valid setting that probably has no effect causes a warning, and `pinfold config check` still accepts it."""

import json

import pytest
import yaml
from click.testing import CliRunner

from pinfold.commands.config.command import check
from pinfold.config.load import load
from pinfold.config.resolve.ineffective import find_ineffective_settings
from tests.docs.pages import ROOT
from tests.harness.agents import TWO_SOCKETS

STATIC = {"cpuManagerPolicy": "static", "reservedSystemCPUs": "0"}


def run_check(directory, values):
    (directory / "config.yaml").write_text(json.dumps(values))
    options = [f"--config={directory}/config.yaml", f"--sysroot={TWO_SOCKETS}"]
    result = CliRunner().invoke(check, options, standalone_mode=False, catch_exceptions=False)
    assert result.return_value == 0
    return result


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("reservedMemory: [{numaNode: 0, limits: {memory: 1Gi}}]", "without memoryManagerPolicy: Static"),
        ("{cpuManagerPolicy: none, resize: {exclusive: true}}", "resize.exclusive has no effect"),
        ("{cpuManagerPolicy: none, node: {minSharedCPUs: 1}}", "node.minSharedCPUs has no effect"),
        ("enforcement: {nri: {}, unplaced: wait}", "unplaced has no effect without sources.apiserver"),
        ("sources: {kubelet: {url: 'http://127.0.0.1:10255', caFile: /a}}", "caFile has no effect with plain HTTP"),
        ("queues: {objects: [/a], failOpen: false}", "queues has no effect without queues.enabled: true"),
        ("queues: {enabled: true, apiserver: true}", "queues.apiserver has no effect"),
        ("queues: {enabled: true, ledgerSeconds: 5}", "without queues.stateDirectory"),
        ("queues: {enabled: true, stateDirectory: /a, ledger: false, ledgerSeconds: 5}", "without queues.ledger: true"),
        ("queues: {enabled: true, queueLabel: team}", "queues.queueLabel differs from reports.queueLabel"),
        ("queues: {enabled: true, webhook: {certificate: /a, key: /b}}", "without queues.webhook.port"),
        ("metrics: {address: 0.0.0.0}", "metrics.address has no effect without metrics.port"),
        ("metrics: {address: '0.0.0.0:9560', port: 9560}", "not an IP address"),
        ("evictionHard: {memory.available: 100m}", "use the suffix Mi or Gi"),
        ("systemReserved: {cpu: '500'}", "write millicores with m"),
    ],
)
def test_setting_is_accepted_with_a_warning(tmp_path, text, warning):
    lines = run_check(tmp_path, STATIC | yaml.safe_load(text)).stderr.splitlines()
    (line,) = (line for line in lines if line.startswith(f"warning: {tmp_path}/config.yaml:1: "))
    assert warning in line


def test_shipped_configurations_cause_no_warning(tmp_path):
    texts = [(ROOT / "systemd/config.yaml").read_text(), "metrics: {address: '::', port: 0}"]
    for name in ("daemonset.yaml", "queues.yaml"):
        objects = yaml.safe_load_all((ROOT / "examples/kubernetes" / name).read_text())
        texts += [found["data"]["config.yaml"] for found in objects if found["kind"] == "ConfigMap"]
    for text in texts:
        (tmp_path / "config.yaml").write_text(text)
        assert find_ineffective_settings(load(tmp_path / "config.yaml")) == ()


def test_backups_and_other_documents_are_not_reported_as_misplaced(tmp_path):
    (tmp_path / "config.d/old").mkdir(parents=True)
    (tmp_path / "config.d/kubelet.txt").write_text("{kind: KubeletConfiguration, cpuManagerPolicy: static}")
    (tmp_path / "alternative.yaml").write_text("cpuManagerPolicy: none")
    for name in (".a.txt", "a.yaml~", "a.yaml.bak", "a.yaml.dpkg-old", "a.yaml.20240101", "a.disabled", "old/a.yaml"):
        (tmp_path / "config.d" / name).write_text("cpuManagerPolicy: none")
    assert run_check(tmp_path, STATIC).stderr == ""


def test_config_check_lists_its_files_and_the_values_that_a_drop_in_replaces(tmp_path):
    (tmp_path / "config.d").mkdir()
    (drop_in := tmp_path / "config.d/a.yaml").write_text("{systemReserved: {memory: 1Gi}, cpuManagerPolicy: static}")
    assert run_check(tmp_path, STATIC | {"systemReserved": {"cpu": "1"}}).stdout.splitlines()[-2:] == [
        f"files: {tmp_path}/config.yaml, {drop_in}",
        f"note: {tmp_path}/config.yaml:1: systemReserved.cpu has no effect, because {drop_in} overrides it",
    ]
