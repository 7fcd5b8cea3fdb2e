"""`config check` reports the same errors as `run`, in the same words, without changing anything."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from pinfold.config.schema import Config
from pinfold.startup.backends import build_backend
from tests.enforcement.cgroups.scripted_manager import ScriptedManager
from tests.harness.agents import TWO_SOCKETS, Agent, launched, running
from tests.harness.cgroup_v1 import cgroup_v1
from tests.harness.forked import run_pinfold
from tests.harness.ports import reserve_port

pytestmark = pytest.mark.long(light=True)

GATE = "featureGates"
ON_ANOTHER_RUN = """\
import os, sys
script = 'mount --bind "$0" /run && exec "$@"'
command = ["unshare", "--mount", "sh", "-c", script, sys.argv[1], sys.executable, "-m", "pinfold", *sys.argv[2:]]
os.execvp(command[0], command)
"""


class AgentDirectory:
    """A directory for one agent, with a valid configuration."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.values: dict[str, Any] = {
            "cpuManagerPolicy": "static",
            "reservedSystemCPUs": "0,16",
            "node": {"root": str(TWO_SOCKETS)},
            "sources": {"manifests": {"path": str(directory / "manifests")}},
            "state": {"directory": str(directory / "state")},
            "podResources": {"socket": str(directory / "pr" / "kubelet.sock")},
            "control": {"socket": str(directory / "control.sock")},
            "nodeService": {"socket": str(directory / "node.sock")},
            "http": {"port": 0},
            "enforcement": {"backend": "none"},
        }

    def call(self, *words: str, launcher: Sequence[str] = ()) -> subprocess.CompletedProcess[str]:
        path = self.directory / "config.yaml"
        path.write_text(yaml.safe_dump(self.values))
        if not launcher:
            return run_pinfold(*words, "--config", path)
        command = [sys.executable, *launcher, *words, "--config", str(path)]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    def there(self) -> set[str]:
        found = {str(path.relative_to(self.directory)) for path in self.directory.rglob("*")}
        return found - {"config.yaml"}


@pytest.fixture
def place(tmp_path: Path) -> AgentDirectory:
    return AgentDirectory(tmp_path)


def test_config_check_accepts_valid_configuration_without_creating_files(place: AgentDirectory) -> None:
    done = place.call("config", "check")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("the configuration is valid\n")
    assert place.there() == set()


@pytest.mark.parametrize(
    ("section", "values", "said"),
    [
        ("podResources", {"group": "no-such-group"}, "no such group: 'no-such-group'"),
        ("podResources", {"socket": "/tmp/" + "x" * 120}, "longer than 102 bytes"),
        ("podResources", {"socket": "{dir}/plain"}, "{dir}/plain: exists and is not a socket"),
        ("podResources", {"clients": {"team": {"socket": "{dir}/t.sock", "group": "nobody-here"}}}, "'nobody-here'"),
        ("nodeService", {"group": "no-such-group"}, "no such group"),
        ("control", {"socket": "{dir}/plain/control.sock"}, "{dir}/plain is not a directory"),
        ("state", {"directory": "{dir}/plain"}, "{dir}/plain is not a directory"),
        ("state", {"directory": "{dir}/plain/below"}, "{dir}/plain is not a directory"),
        ("enforcement", {"backend": "cgroup", "cgroupRoot": "{dir}/nothing"}, "{dir}/nothing"),
        (
            "enforcement",
            {"backend": "cgroup", "parent": "/pinfold"},
            "enforcement.parent: '/pinfold' is not a relative",
        ),
        ("sources", {"apiserver": {"kubeconfig": "{dir}/absent"}}, "{dir}/absent"),
        ("reports", {"kubernetes": {}}, "KUBERNETES_SERVICE_HOST"),
        ("http", {"port": 9557, "certificate": "{dir}/absent", "key": "{dir}/absent"}, "{dir}/absent"),
        (
            "http",
            {"port": 9557, "certificate": "{dir}/plain", "key": "{dir}/plain"},
            "a file is not in PEM format, or has the wrong PEM type",
        ),
        ("control", {"socket": "{dir}/node.sock"}, "{dir}/node.sock: two sockets are configured with this path"),
        ("queues", {"enabled": True, "total": "cpu=lots"}, "queues.total: invalid quantity 'lots'"),
        (
            "sources",
            {"kubelet": {"url": "https://127.0.0.1:999999"}},
            "'https://127.0.0.1:999999' is not a valid server URL",
        ),
        ("topologyManagerScope", "node", 'topologyManagerScope (--topology-manager-scope) "node" must be one of'),
    ],
)
def test_config_check_and_agent_startup_report_same_error(
    place: AgentDirectory, section: str, values: Any, said: str
) -> None:
    filled = json.loads(json.dumps(values).replace("{dir}", str(place.directory)))
    place.values[section] = {**place.values.get(section, {}), **filled} if isinstance(filled, dict) else filled
    (place.directory / "plain").write_text("somebody's\n")
    told = [place.call(*words) for words in (("config", "check"), ("run",))]
    for done in told:
        assert said.replace("{dir}", str(place.directory)) in done.stderr
        assert "hint" in done.stderr
    assert told[0].returncode == told[1].returncode > 1
    assert not told[0].stdout
    assert place.there() == {"plain"}
    assert (place.directory / "plain").read_text() == "somebody's\n"


def test_config_check_reports_when_all_cpus_are_reserved(place: AgentDirectory) -> None:
    place.values["reservedSystemCPUs"] = "0-31"
    assert "CPUs: online 0-31, reserved 0-31, exclusive none\n" in place.call("config", "check").stdout


def test_config_check_reports_all_errors(place: AgentDirectory) -> None:
    place.values["podResources"]["group"] = "no-such-group"
    place.values["nodeService"]["group"] = "nor-this-one"
    place.values["reservedSystemCPUs"] = "99"
    done = place.call("config", "check")
    assert all(part in done.stderr for part in ("unknown CPU ID: 99", "no-such-group", "nor-this-one"))


def test_feature_gate_that_pinfold_does_not_use_is_a_warning(place: AgentDirectory) -> None:
    place.values[GATE] = {"GracefulNodeShutdown": True, "AllAlpha": False}
    done = place.call("config", "check")
    assert done.returncode == 0
    lines = done.stderr.splitlines()
    assert len(lines) == 1
    assert "GracefulNodeShutdown has no effect on pinfold" in lines[0]


def test_align_by_socket_option_warns_without_topology_policy(place: AgentDirectory) -> None:
    place.values["cpuManagerPolicyOptions"] = {"align-by-socket": "true"}
    place.values[GATE] = {"CPUManagerPolicyAlphaOptions": True}
    done = place.call("config", "check")
    assert done.returncode == 0
    assert done.stderr.rstrip().endswith("align-by-socket has no effect with topologyManagerPolicy: none")
    place.values["topologyManagerPolicy"] = "best-effort"
    assert not place.call("config", "check").stderr


def test_feature_gates_in_kubelet_config_are_not_checked(place: AgentDirectory) -> None:
    kubelet = place.directory / "kubelet.yaml"
    kubelet.write_text("kind: KubeletConfiguration\nfeatureGates: {GracefulNodeShutdown: true}\n")
    place.values["kubeletConfig"] = str(kubelet)
    done = place.call("config", "check")
    assert (done.returncode, done.stderr) == (0, "")


def test_sysroot_flag_skips_socket_and_group_checks(place: AgentDirectory) -> None:
    place.values["podResources"]["group"] = "no-such-group"
    done = place.call("config", "check", "--sysroot", str(TWO_SOCKETS))
    assert (done.returncode, done.stderr) == (0, "")


def test_empty_policy_settings_use_kubelet_defaults(place: AgentDirectory) -> None:
    for key in ("cpuManagerPolicy", "memoryManagerPolicy", "topologyManagerPolicy", "topologyManagerScope"):
        place.values[key] = ""
    place.values["reservedSystemCPUs"] = ""
    done = place.call("config", "check")
    assert (done.returncode, done.stderr) == (0, "")


def test_config_check_passes_while_agent_is_running(tmp_path: Path) -> None:
    port = reserve_port()
    with running(tmp_path, node={"root": str(TWO_SOCKETS)}, http={"port": port}) as agent:
        command = [sys.executable, "-m", "pinfold", "config", "check", "--config", str(agent.directory / "config.yaml")]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, env=dict(os.environ))
        assert (done.returncode, done.stderr) == (0, "")
        agent.status()


@pytest.mark.parametrize(("gates", "state"), [({}, "on"), ({"AllAlpha": False}, "off"), ({"AllBeta": False}, "off")])
def test_pod_level_managers_depend_on_their_feature_gates(
    place: AgentDirectory, gates: dict[str, bool], state: str
) -> None:
    place.values[GATE] = gates
    assert any(
        line.startswith("pod-level resource managers") and f": {state}" in line
        for line in place.call("config", "check").stdout.splitlines()
    )


# --- the parts are made once ------------------------------------------------------------------------------------------------


@dataclass
class UnresponsiveManager:
    """A service manager that accepts calls but never responds, for programs that `launcher` starts.

    parts: the configuration that makes the agent call it.
    """

    manager: ScriptedManager
    launcher: Sequence[str]
    parts: dict[str, Any]


@pytest.fixture
def silent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UnresponsiveManager]:
    directory = tmp_path_factory.mktemp("silent")
    (directory / "run").mkdir()
    trial = ["unshare", "--mount", "mount", "--bind", str(directory / "run"), "/run"]
    if subprocess.run(trial, capture_output=True, timeout=60, check=False).returncode:
        pytest.skip("a process cannot be given a /run of its own here: needs root")
    cgroups = directory / "cgroups"
    cgroups.mkdir()
    (cgroups / "pinfold").mkdir()
    for group in (cgroups, cgroups / "pinfold"):  # all that is read of it without kubepods
        for name in ("cgroup.controllers", "cgroup.subtree_control"):
            (group / name).write_text("cpuset cpu memory\n")
    for name in ("cpuset.cpus", "cpuset.mems"):
        (cgroups / "pinfold" / name).touch()
    manager = ScriptedManager(directory, mute=True)
    with manager.listening():
        yield UnresponsiveManager(
            manager,
            ("-c", ON_ANOTHER_RUN, str(directory / "run")),
            {
                "sources": {"kubelet": {"url": "http://127.0.0.1:9"}},
                "enforcement": {
                    "backend": "cgroup",
                    "cgroupRoot": str(cgroups),
                    "runtimeEndpoint": str(directory / "nobody.sock"),
                },
            },
        )


@pytest.mark.real
def test_unresponsive_systemd_is_probed_only_once(place: AgentDirectory, silent: UnresponsiveManager) -> None:
    place.values.update(silent.parts)
    gates = {"PodLevelResourceManager": True}
    agent = Agent(place.directory, {**place.values, GATE: gates}, launcher=silent.launcher)
    with launched(agent):
        assert agent.stop() == 0
        log = agent.log()
    assert silent.manager.connections == 1
    for said in ("did you mean PodLevelResourceManagers", "cgroups are written directly", "timed out after 5 s"):
        assert log.count(said) == 1, log


@pytest.mark.real
@pytest.mark.parametrize("words", [("config", "check"), ("run",)])
def test_failed_start_probes_systemd_at_most_once(
    place: AgentDirectory, silent: UnresponsiveManager, words: Sequence[str]
) -> None:
    place.values.update(silent.parts)
    place.values["podResources"]["group"] = "no-such-group"
    done = place.call(*words, launcher=silent.launcher)
    assert (done.returncode, silent.manager.connections) == (3, 1), done.stderr
    assert "no such group" in done.stderr
    assert "cgroups are written" not in done.stderr  # nor are they
    assert place.there() == set()


@pytest.mark.real
def test_config_check_probes_backend_without_side_effects(place: AgentDirectory, silent: UnresponsiveManager) -> None:
    place.values.update(silent.parts)
    done = place.call("config", "check", launcher=silent.launcher)
    (warning,) = done.stderr.splitlines()
    assert (done.returncode, "the kubelet's settings were not found" in warning, silent.manager.connections) == (
        0,
        True,
        1,
    )
    assert place.there() == set()


def config_with_runtime(place: AgentDirectory) -> Config:
    place.values["sources"] = {"kubelet": {"url": "http://127.0.0.1:9"}}
    place.values["enforcement"] = {
        "backend": "cgroup",
        "cgroupRoot": str(cgroup_v1(place.directory / "cgroups")),
        "runtimeEndpoint": str(place.directory / "nobody.sock"),
    }
    return Config.model_validate(place.values)


def test_runtime_client_is_closed_with_its_backend(place: AgentDirectory) -> None:
    with ExitStack() as stack:
        kubelet = build_backend(config_with_runtime(place), stack).enforcement.kubelet
        assert kubelet is not None
        kubelet.find()  # the runtime is away: what was known holds
    with pytest.raises(ValueError, match="closed channel"):
        kubelet.find()


def test_warning_explains_how_to_enable_nri_in_runtime(place: AgentDirectory) -> None:
    place.values["sources"] = {"manifests": None, "kubelet": {"url": "http://127.0.0.1:1"}}
    place.values["enforcement"] = {"backend": "cgroup", "nri": {"socket": str(place.directory / "nri.sock")}}
    checked = place.call("config", "check")
    assert "warning: enforcement.nri: " in checked.stderr
    assert "socket not found" in checked.stderr
    assert "enable_nri" in checked.stderr
    found = [line for line in place.call("doctor").stdout.splitlines() if " nri " in line]
    assert [line.split()[0] for line in found] == ["warning"]
