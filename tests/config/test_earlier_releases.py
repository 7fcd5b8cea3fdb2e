"""The configurations that earlier releases accepted pass `config check`, and an agent pins pods with them.

A setting that is no longer supported gets an error that names its replacement.
"""

from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from pinfold.commands.config.command import check
from pinfold.config.load import ConfigError, load
from pinfold.config.schema import Config
from pinfold.model.cpuset import CPUSet
from tests.harness.agents import TWO_SOCKETS, Agent, launched, pod_text
from tests.release.earlier import COMMITS

STORED = Path(__file__).resolve().parents[2] / "fixtures/configurations"
CONFIGURATIONS = [
    pytest.param(text, id=f"{path.stem}: {text.splitlines()[0].removeprefix('# ')}")
    for path in sorted(STORED.glob("*.yaml"))
    for text in path.read_text().split("---\n")
]
QUEUE = """
apiVersion: scheduling.run.ai/v2
kind: Queue
metadata: {name: team}
spec:
  resources:
    cpu: {quota: 4000, limit: 8000, overQuotaWeight: 1}
    memory: {quota: -1, limit: -1, overQuotaWeight: 1}
"""


def without_the_host(values, directory):
    """Replace the settings that name the host's files, ports and servers. The test's agent then sets its own."""
    own = ("sources", "state", "podResources", "control", "nodeService", "http", "metrics", "reports")
    replaced = {
        "node": {"root": str(TWO_SOCKETS), "kubeletRoot": str(directory / "kubelet")},
        "enforcement": {"backend": "none", "nri": None, "runtimeEndpoint": "", "unplaced": "share", "eviction": None},
        "queues": {"api": {"port": 0}},
    }
    if values.get("queues", {}).get("enabled"):  # an accountant without a Queue limits nothing, which is a problem
        (directory / "queues.yaml").write_text(QUEUE)
        replaced["queues"]["objects"] = [str(directory / "queues.yaml")]
    kept = {key: value for key, value in values.items() if key not in own}
    return kept | {key: values.get(key, {}) | value for key, value in replaced.items()}


def test_every_release_has_stored_configurations():
    assert COMMITS.keys() <= {path.stem for path in STORED.glob("*.yaml")}


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("text", CONFIGURATIONS)
def test_config_check_accepts_it(tmp_path, text):
    (path := tmp_path / "config.yaml").write_text(text)
    options = [f"--config={path}", f"--sysroot={TWO_SOCKETS}", f"--set=node.kubeletRoot={tmp_path}"]
    assert CliRunner().invoke(check, options, standalone_mode=False, catch_exceptions=False).return_value == 0


@pytest.mark.long(light=True)
@pytest.mark.parametrize("text", CONFIGURATIONS)
def test_agent_pins_a_pod_and_reports_no_problem(tmp_path, text):
    values = {"reservedSystemCPUs": ""} | without_the_host(yaml.safe_load(text), tmp_path)
    with launched(Agent(tmp_path, values)) as agent:
        agent.manifest("db", pod_text("db", "2"))
        agent.until_pod("db")
        assert len(CPUSet.parse(agent.cpus()["db"])) == 2
        assert agent.until(lambda status: status["ready"])["problems"] == []


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        (["backend: cri"], "backend"),
        (["containersOnly: true"], "containersOnly"),
        (["containersOnly: true", "backend: cri"], "containersOnly"),
    ],
)
def test_error_for_the_cri_backend_names_the_replacement(tmp_path, settings, key):
    (path := tmp_path / "config.yaml").write_text("\n  ".join(["enforcement:", *settings]))
    with pytest.raises(ConfigError, match=r"set enforcement\.backend to cgroup") as raised:
        load(path)
    assert str(raised.value).startswith(f"{path}:2: enforcement.{key}: ")


def test_containers_only_false_is_the_default_configuration():
    assert Config.model_validate({"enforcement": {"containersOnly": False}}).enforcement == Config().enforcement
