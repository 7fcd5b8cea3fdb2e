"""`pinfold doctor` fails for an agent that cannot start, has crashed or hangs, and omits nothing of `config check`."""

import json
import os
import signal
import socket
import subprocess
import sys

import pytest
from click.testing import CliRunner

from pinfold import __version__
from pinfold.checkpoints.formats.state import SCHEMA, encode
from pinfold.checkpoints.store import StateStore
from pinfold.commands.config.command import check
from pinfold.commands.doctor import command
from pinfold.config.load import LoadedConfig, load
from pinfold.config.schema import Config
from pinfold.errors import AgentError
from pinfold.model.state import EMPTY_STATE
from pinfold.parts.queues.accountant.store import AccountantStore
from pinfold.tools.doctor import agent_health as doctor_agent
from pinfold.tools.doctor.agent_health import NOT_RUNNING, probe_agent
from pinfold.tools.doctor.node_requirements import check_pods
from tests.enforcement.cgroups.scripted_manager import ScriptedManager
from tests.harness.agents import TWO_SOCKETS, Agent, launched, pod_text
from tests.harness.forked import run_pinfold
from tests.harness.ports import reserve_port

MAIN = "; from pinfold.commands.cli import main; main()"
# Signal handlers run in the main thread, which is the loop's.
BLOCKS_ON_SIGNAL = (
    "import signal, time; signal.signal(signal.SIGUSR1, lambda *_: (print('blocked', flush=True), time.sleep(300)))"
)
QUEUES = {"enabled": True, "api": {"port": 0}}
MISSING_TLS = {"port": "FREE", "address": "127.0.0.1", "certificate": "DIR/absent", "key": "DIR/absent"}


@pytest.fixture
def agent(tmp_path):
    node = {"root": str(TWO_SOCKETS), "kubeletRoot": str(tmp_path / "kubelet")}
    return Agent(tmp_path, {"node": node, "reservedSystemCPUs": "0,16"})


def invoke(agent, program, *options):
    arguments = [f"--config={agent.write_config()}", *options]
    return CliRunner().invoke(program, arguments, standalone_mode=False, catch_exceptions=False)


def diagnose(agent, level="failure"):
    """Return the texts of doctor's findings of one level."""
    result = invoke(agent, command, "-ojson")
    findings = json.loads(result.stdout)["findings"]
    assert result.return_value == any(finding["level"] == "failure" for finding in findings)
    return [finding["text"] for finding in findings if finding["level"] == level]


def fail_to_start(agent):
    agent.start(wait=False)
    assert agent.process.wait() > 0


@pytest.mark.long(light=True)
def test_new_running_and_stopped_agents_pass_and_a_killed_one_fails(agent):
    agent.config["http"] = {"port": reserve_port()}
    assert invoke(agent, command).stdout.endswith("0 warnings: pinfold can run on this node; no agent is running\n")
    with launched(agent):
        assert run_pinfold("run", "--config", agent.write_config()).returncode == 3  # a second agent leaves no trace
        assert invoke(agent, command).stdout.endswith("0 failures, 0 warnings: pinfold can run on this node\n")
        agent.stop()
        assert invoke(agent, command).stdout.endswith("pinfold can run on this node; no agent is running\n")
        agent.start()
        agent.kill()
    (failure,) = diagnose(agent)
    assert "has crashed or was killed" in failure
    assert invoke(agent, check).return_value == 0


def test_running_agent_is_named_and_one_of_another_version_is_a_warning(agent, monkeypatch):
    running = f"version {__version__} is running and ready"
    with launched(agent):
        assert running in diagnose(agent, "ok")
        assert diagnose(agent, "warning") == []
        monkeypatch.setattr("pinfold.daemon.control.client.__version__", "99.0.0")
        assert diagnose(agent, "warning") == [
            f"the running agent is version {__version__}, but this command is version 99.0.0",
            "not checked: the running agent is another version",
        ]
        assert diagnose(agent) == []


def test_stopped_agent_is_selected_with_an_option_that_doctor_has(agent):
    agent.state.mkdir()
    (agent.state / "pinfold_state").write_text("damaged")
    output = invoke(agent, command, "-ojson").stdout
    assert "select it with --config" in output
    assert "--socket" not in output


@pytest.mark.long(light=True)
def test_killed_agent_fails_although_its_control_socket_was_deleted(agent, tmp_path):
    with launched(agent):
        agent.kill()
    (tmp_path / "control.sock").unlink()
    assert diagnose(agent) == [f"the agent has crashed or was killed: it has left {agent.socket} behind"]


@pytest.mark.parametrize(
    ("options", "is_same_agent"),
    [
        (["--config=config.yaml"], True),
        (["--config", "other.yaml"], False),
        (["--config=config.yaml", "--set=control.socket=/other.sock"], False),
    ],
)
def test_agent_that_hangs_before_it_has_its_lock_fails(agent, tmp_path, options, is_same_agent):
    agent.config["node"]["root"] = str(tmp_path)
    path = agent.write_config()
    (tmp_path / "other.yaml").touch()
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/self").symlink_to("/proc/self")
    (tmp_path / "pinfold").write_text("import sys; print(flush=True); sys.stdin.read()")
    arguments = [sys.executable, "pinfold", "run", *options]
    with subprocess.Popen(arguments, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        (tmp_path / f"proc/{process.pid}").symlink_to(f"/proc/{process.pid}")
        (finding,) = probe_agent(load(path)).findings
        assert probe_agent(load(path, {"control.socket": str(tmp_path / "other.sock")})).findings == (NOT_RUNNING,)
    if is_same_agent:
        assert finding.level == "failure"
        assert finding.text.startswith(f"the agent (process {process.pid}) does not listen")
    else:
        assert finding == NOT_RUNNING


@pytest.mark.long(light=True)
def test_stopped_process_hangs(agent, monkeypatch):
    monkeypatch.setattr(doctor_agent, "TIMEOUT_SECONDS", 0.2)
    with launched(agent):
        agent.process.send_signal(signal.SIGSTOP)
        (failure,) = diagnose(agent)
    assert failure.startswith(f"the agent (process {agent.process.pid}) hangs")


@pytest.mark.long
def test_blocked_loop_hangs_before_the_liveness_probe_fails(agent, monkeypatch):
    monkeypatch.setattr(doctor_agent, "TIMEOUT_SECONDS", 2.0)
    agent.launcher = ("-c", BLOCKS_ON_SIGNAL + MAIN)
    with launched(agent):
        agent.process.send_signal(signal.SIGUSR1)
        agent.until_logged("blocked\n")
        (failure,) = diagnose(agent)
    assert ") hangs: " in failure


@pytest.mark.long(light=True)
def test_agent_whose_socket_was_replaced_fails(agent, tmp_path):
    with launched(agent):
        with socket.create_server(str(tmp_path / "other.sock"), family=socket.AF_UNIX):
            (tmp_path / "other.sock").rename(agent.socket)
            (failure,) = diagnose(agent)
        assert f"is not the agent's socket: process {os.getpid()} " in failure
        assert diagnose(agent) == [f"{agent.socket} is not the agent's socket: no process listens on it"]


def test_agent_that_has_its_lock_but_no_socket_fails(agent):
    with StateStore(agent.state):
        (failure,) = diagnose(agent)
    assert "still starting, hangs" in failure


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"podResources": {"socket": "DIR/p.sock", "group": "no-such-group"}}, "no such group"),
        ({"nodeService": {"socket": "DIR/used.sock"}}, "in use by process"),
        ({"metrics": {"port": "FREE", "address": "192.0.2.1"}}, "Cannot assign requested address"),
        ({"http": MISSING_TLS}, "absent"),
        ({"queues": {**QUEUES, "webhook": MISSING_TLS}}, "absent"),
        ({"queues": {**QUEUES, "stateDirectory": "DIR/config.yaml"}}, "is not a directory"),
        ({"sources": {"apiserver": {"kubeconfig": "DIR/absent"}}}, "absent"),
        ({"reservedSystemCPUs": "99"}, "unknown CPU ID"),
    ],
)
def test_doctor_and_config_check_predict_why_the_agent_cannot_start(agent, tmp_path, settings, reason):
    with socket.create_server(str(tmp_path / "used.sock"), family=socket.AF_UNIX):
        text = json.dumps(settings).replace('"FREE"', str(reserve_port()))
        agent.config |= json.loads(text.replace("DIR", str(tmp_path)))
        (failure,) = diagnose(agent)
        with pytest.raises(AgentError, match=reason):
            invoke(agent, check)
        fail_to_start(agent)
    assert reason in failure
    assert reason in agent.log()
    if "in use" in reason:
        assert diagnose(agent) == []


@pytest.mark.long(light=True)
def test_a_taken_port_is_the_same_single_warning_before_and_after_the_start(agent):
    with socket.create_server(("127.0.0.1", 0)) as used:
        agent.config["http"] = {"port": used.getsockname()[1]}
        (warning,) = diagnose(agent, "warning")
        assert warning.startswith(f"http.port: 127.0.0.1 port {used.getsockname()[1]}: Address already in use")
        assert (diagnose(agent), invoke(agent, check).return_value or 0) == ([], 0)
        with launched(agent):
            assert (diagnose(agent), diagnose(agent, "warning")) == ([], [warning])


@pytest.mark.long(light=True)
def test_failed_start_is_reported_until_the_configuration_changes_or_the_agent_starts(agent, tmp_path):
    agent.config["queues"] = {**QUEUES, "stateDirectory": str(tmp_path / "queues")}
    with AccountantStore(tmp_path / "queues"):
        fail_to_start(agent)
    (failure,) = diagnose(agent)
    assert "in use by another accountant" in failure
    del agent.config["queues"]
    assert diagnose(agent) == []
    assert "could not start" in str(diagnose(agent, "warning"))
    with launched(agent):
        agent.stop()
    assert "could not start" not in invoke(agent, command).stdout


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (40, 40))", "could not start"),
        ("from pinfold.daemon.loop import Daemon; Daemon.run = lambda self: 1 / 0", "ZeroDivisionError"),
        ("import sys; sys.modules['grpc'] = None", "ModuleNotFoundError"),
    ],
)
def test_failure_that_only_the_agent_can_see_is_reported(agent, fault, reason):
    agent.launcher = ("-c", fault + MAIN)
    fail_to_start(agent)
    (failure,) = diagnose(agent)
    assert reason in failure


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("state", "file", "expected"),
    [
        ("failed", "config.yaml", "has failed (result exit-code, status 203)"),
        ("auto-restart", "config.yaml", "has failed and is being restarted (result exit-code, status 203)"),
        ("start", "config.yaml", "is still starting, or hangs"),
        ("dead", "config.yaml", ""),
        pytest.param("start-pre", "config.yaml", "", id="doctor in ExecStartPre"),
        ("failed", "of-another-agent.yaml", ""),
    ],
)
@pytest.mark.parametrize("pod", ["", "pinfold-abcde"])
def test_systemd_is_asked_about_an_agent_that_has_left_no_trace(
    agent, tmp_path, monkeypatch, pod, state, file, expected
):
    monkeypatch.setenv("PINFOLD_POD", pod)
    properties = {
        "SubState": ("s", state),
        "Result": ("s", "exit-code"),
        "ExecMainStatus": ("i", 203),
        "ExecStart": ("a(sasb)", [("/bin/pinfold", ["pinfold", "run", "--config", str(tmp_path / file)], False)]),
    }
    for name in ("sys", "proc"):
        (tmp_path / name).symlink_to(TWO_SOCKETS / name)
    agent.config["node"]["root"] = str(tmp_path)
    with ScriptedManager(tmp_path, lambda _, body: ("v", (properties[body[1]],))).listening():
        assert diagnose(agent) == ([f"pinfold.service {expected}"] if expected and not pod else [])


def test_unit_that_was_removed_after_it_had_failed_is_no_failure(agent, tmp_path):
    properties = {
        "SubState": ("s", "failed"),
        "Result": ("s", "exit-code"),
        "ExecMainStatus": ("i", 2),
        "ExecStart": ("a(sasb)", []),
    }
    agent.config["node"]["root"] = str(tmp_path)
    with ScriptedManager(tmp_path, lambda _, body: ("v", (properties[body[1]],))).listening():
        assert probe_agent(LoadedConfig(Config.model_validate(agent.config))).findings == (NOT_RUNNING,)


@pytest.mark.parametrize(("field", "level"), [('"schema":99', "failure"), ("damaged", "warning")])
def test_unusable_checkpoint_is_reported_before_the_agent_starts(agent, field, level):
    agent.state.mkdir()
    path = agent.state / "pinfold_state"
    path.write_text(encode(EMPTY_STATE).decode().replace(f'"schema":{SCHEMA}', field))
    assert diagnose(agent, level)[0].startswith(f"{path}: ")


@pytest.mark.long(light=True)
def test_agent_that_is_killed_before_it_has_a_socket_fails(agent):
    fault = (
        "import os; from pinfold.daemon.loop import Daemon; Daemon.__init__ = lambda *_, **__: os.kill(os.getpid(), 9)"
    )
    agent.launcher = ("-c", fault + MAIN)
    agent.start(wait=False)
    assert agent.process.wait() == -signal.SIGKILL
    (failure,) = diagnose(agent)
    assert "killed while it was starting" in failure


def test_doctor_shows_each_warning_and_note_of_config_check(agent):
    agent.config |= {
        "topologyManagerPolicy": "none",
        "topologyManagerScope": "pod",
        "featureGates": {"GracefulNodeShutdown": True},
        "kubeletVersion": "1.99",
        "cpuManagerPolicyOptions": {"of-a-newer-kubelet": "true"},
    }
    checked = invoke(agent, check)
    warnings = [line.removeprefix("warning: ") for line in checked.stderr.splitlines()]
    assert len(warnings) == 4
    assert diagnose(agent, "warning") == warnings
    notes = {line for line in checked.stdout.splitlines() if line.startswith("note: ")}
    assert set() < notes < set(diagnose(agent, "ok"))


@pytest.mark.parametrize(("level", "count"), [("quiet", 0), ("disturbed", 1)])
def test_disturbed_pod_is_listed(level, count):
    status = {
        "pods": [{"uid": "1", "namespace": "default", "name": "db", "findings": [], "resizeMessage": ""}],
        "refused": [],
        "problems": [],
        "problemDetails": [],
        "interference": [{"uid": "1", "container": "main", "level": level}],
    }
    assert [finding.text.partition(":")[0] for finding in check_pods(status)] == ["default/db disturbed"] * count


@pytest.mark.long(light=True)
def test_pod_that_is_older_than_the_memory_policy_is_told_to_be_recreated(agent):
    def advising_commands():
        option = f"--socket={agent.directory}/control.sock"
        outputs = [run_pinfold(name, "db", option).stdout for name in ("status", "explain")]
        return [text.count("recreate the pod") for text in (*outputs, invoke(agent, command).stdout)]

    with launched(agent):
        agent.manifest("web", pod_text("web"))
        agent.manifest("db", pod_text("db", "2"))
        agent.until_pod("db")
        reserved = [{"numaNode": 0, "limits": {"memory": "100Mi"}}]
        agent.config |= {"memoryManagerPolicy": "Static", "reservedMemory": reserved}
        agent.write_config()
        agent.control.call("reload", {})
        assert advising_commands() == [1, 1, 1]
        agent.remove("db")
        agent.until(lambda status: len(status["pods"]) == 1)
        agent.manifest("db", pod_text("db", "2"))
        agent.until_pod("db")
        assert advising_commands() == [0, 0, 0]
