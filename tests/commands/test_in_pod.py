"""Behavior that the chart's pods rely on: the initial and fallback configuration, observe mode, and hints that avoid systemd."""

import os

import pytest

from tests.config.kubelet.layouts import Host, kubeadm
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.harness.agents import TWO_SOCKETS, Agent, launched, pod_text
from tests.harness.forked import run_pinfold
from tests.harness.waiting import wait_until

POD = {"PINFOLD_POD": "pinfold-x", "PINFOLD_NAMESPACE": "ns"}
# If a test starts an agent by mistake, the agent fails before it touches this machine's default paths.
UNUSABLE = ("--set=state.directory=/dev/null/state", "--set=enforcement.backend=none")


def pinfold(*words):
    done = run_pinfold(*words, environment=os.environ | POD)
    return done.returncode, done.stdout + done.stderr


@pytest.fixture
def agent(tmp_path):
    (tmp_path / "manifests").mkdir()
    return Agent(tmp_path, {"node": {"root": str(TWO_SOCKETS)}})


@pytest.mark.parametrize("wrong", [{"reservedSystemCPUs": "4000"}, {"unknownKey": 1}])
def test_fallback_config_is_used_if_the_main_config_is_invalid(agent, tmp_path, wrong):
    fallback = agent.write_config().rename(tmp_path / "fallback.yaml")
    agent.config |= wrong
    agent.options = ["--fallback-config", str(fallback)]
    with launched(agent):
        assert agent.status()["cpus"]["reserved"] == "0"
        agent.until_logged("starting with the fallback configuration")


@pytest.mark.long
@pytest.mark.parametrize("is_empty", [False, True], ids=["the same", "empty"])
def test_invalid_configuration_fails_without_a_usable_fallback(agent, tmp_path, is_empty):
    agent.config["reservedSystemCPUs"] = "4000"
    config, fallback = agent.write_config(), tmp_path / "fallback.yaml"
    fallback.write_text("" if is_empty else config.read_text())
    status, output = pinfold("run", "--config", config, "--fallback-config", fallback, *UNUSABLE)
    assert status != 0
    assert "4000" in output
    assert "fallback" not in output.replace(str(tmp_path), "")


@pytest.mark.long(light=True)
def test_agent_starts_from_the_initial_config_with_the_drop_ins_and_reloads_the_main_config(agent, tmp_path):
    agent.config["reservedSystemCPUs"] = "1"
    (tmp_path / "revision").mkdir()
    agent.options = ["--initial-config", str(agent.write_config().rename(tmp_path / "revision/config.yaml"))]
    agent.config["reservedSystemCPUs"] = "2"
    (tmp_path / "config.d").mkdir()
    (tmp_path / "config.d/topology.yaml").write_text("topologyManagerPolicy: restricted\n")
    with launched(agent):
        status = agent.status()
        assert (status["cpus"]["reserved"], status["policy"]["topologyManagerPolicy"]) == ("1", "restricted")
        agent.control.call("reload", {})
        assert agent.status()["cpus"]["reserved"] == "2"


@pytest.mark.long
@pytest.mark.parametrize("text", [None, "", "\n"], ids=["missing", "empty", "blank"])
def test_missing_or_empty_initial_config_is_skipped(agent, tmp_path, text):
    if text is not None:
        (tmp_path / "initial.yaml").write_text(text)
    agent.options = ["--initial-config", str(tmp_path / "initial.yaml")]
    with launched(agent):
        assert agent.status()["cpus"]["reserved"] == "0"


@pytest.mark.long
def test_main_config_can_be_the_fallback_of_an_invalid_initial_config(agent, tmp_path):
    (tmp_path / "initial.yaml").write_text("unknownKey: 1\n")
    agent.options = [f"--initial-config={tmp_path}/initial.yaml", f"--fallback-config={tmp_path}/config.yaml"]
    with launched(agent):
        agent.until_logged("starting with the fallback configuration")
        assert agent.status()["cpus"]["reserved"] == "0"


@pytest.mark.long(light=True)
def test_observe_mode_does_not_persist_simulated_allocations(tmp_path):
    host = Host(tmp_path)
    kubeadm(host)
    enforcement = {"backend": "cgroup", "onKubeletPolicy": "observe", "cgroupRoot": str(tmp_path / "cgroup")}
    with launched(Agent(tmp_path, {"node": host.config["node"], "enforcement": enforcement})) as agent:
        agent.manifest("db", pod_text("db", "1"))
        wait_until(lambda: "db" in agent.cpus(), agent.log)
        assert agent.stop() == 0
    assert not (agent.state / "pinfold_state").exists()


@pytest.mark.long
def test_hints_inside_a_pod_do_not_mention_systemctl(tmp_path):
    host = Host(tmp_path)
    kubeadm(host)
    config = ("--config", host.file())
    expected = {
        ("status", "--socket", tmp_path / "control.sock"): "kubectl logs --previous",
        ("checkpoint", "import", "--apply", *config): "migration.enabled",
        ("run", *config, UNUSABLE[0]): "migration.enabled",
    }
    for words, hint in expected.items():
        _, output = pinfold(*words)
        assert hint in output
        assert "systemctl" not in output


@pytest.mark.long(light=True)
def test_gather_command_inside_a_pod_prints_download_instructions(agent, tmp_path):
    status, output = pinfold("gather", "--config", agent.write_config(), "-o", tmp_path / "a.tar.gz")
    assert status == 0
    assert f"kubectl -n ns exec pinfold-x -c pinfold -- cat {tmp_path}/a.tar.gz > a.tar.gz" in output


def test_host_services_command_rejects_apply_flag_inside_a_pod(agent):
    agent.config["enforcement"] = {"cgroupRoot": str(ScriptedV2(agent.directory / "cgroup").root)}
    config = ("--config", agent.write_config())
    assert "--apply" not in pinfold("host-services", *config, "--directory", agent.directory / "systemd")[1]
    status, output = pinfold("host-services", *config, "--apply", "--directory", agent.directory / "absent")
    assert status == 2
    assert "add the drop-in files to the node's image" in output
