"""Validation of control socket requests by a running agent."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from pinfold.daemon.control.client import ExecFinished, ExecGrantError, RemoteError
from pinfold.support.parsing.documents import MAX_BYTES
from tests.harness.agents import TWO_SOCKETS, Agent, pod_text, running
from tests.harness.forked import run_pinfold


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with running(tmp_path_factory.mktemp("agent"), node={"root": str(TWO_SOCKETS)}) as found:
        yield found


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("method", "params", "said"),
    [
        ("pause", {"on": "x"}, "pause requires on to be true or false, not 'x'"),
        ("pause", {"on": 1}, "pause requires on to be true or false, not 1"),
        ("pause", {}, "pause requires on to be true or false, not nothing"),
        ("release", {"apply": "true"}, "release requires apply to be true or false, not 'true'"),
        ("repair", {"directory": "/", "apply": None}, "repair requires apply to be true or false, not None"),
    ],
)
def test_rejects_non_boolean_flag_parameters(agent: Agent, method: str, params: dict[str, object], said: str) -> None:
    before = agent.status()
    with pytest.raises(RemoteError, match=said) as refused:
        agent.control.call(method, params)
    assert refused.value.exit_status == 2
    assert agent.status() == before


@pytest.mark.parametrize(
    "ended",
    [
        {"exit_code": True, "signal": None},
        {"exit_code": None, "signal": False},
        {"exit_code": 0, "signal": 9},
        {"exit_code": None, "signal": None},
        {"exit_code": 1.0, "signal": None},
        {"exit_code": "0", "signal": None},
    ],
)
def test_exec_finished_request_requires_one_integer_exit_status(ended: dict[str, object]) -> None:
    with pytest.raises(ExecGrantError, match="exactly one of exit_code and signal"):
        ExecFinished.decode({"uid": "u", "container": "c", **ended})


@pytest.mark.long(light=True)
def test_explain_accepts_maximum_size_manifest_with_non_ascii_text(agent: Agent, tmp_path: Path) -> None:
    text = pod_text("web", "2")
    rest = MAX_BYTES - len(text) - len("# \n")
    path = tmp_path / "web.yaml"
    path.write_text(text + "# " + "\u00e9" * (rest // 2) + "\n")  # each an escape of six bytes in JSON
    socket = str(agent.directory / "control.sock")
    done = run_pinfold("explain", "--socket", socket, "-o", "json", path)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)[0]["admitted"] is True


def test_rejects_oversized_manifest(agent: Agent) -> None:
    with pytest.raises(RemoteError) as failure:
        agent.control.call("explain", {"manifest": pod_text("web", "2") + "# " + "\u00e9" * MAX_BYTES + "\n"})
    assert failure.value.exit_status == 2
    assert f"{MAX_BYTES >> 10} KiB" in str(failure.value)


@pytest.mark.long(light=True)
def test_command_exits_quietly_on_broken_pipe(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pinfold", "topology", "-o", "json", "--sysroot", str(TWO_SOCKETS)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert process.stdout is not None
    process.stdout.close()
    _, said = process.communicate(timeout=60)
    assert (process.returncode, said) == (141, b"")


@pytest.mark.long
@pytest.mark.parametrize("option", ["--plan", "--apply"])
def test_repair_reports_missing_state_file_and_creates_nothing(tmp_path: Path, option: str) -> None:
    directory = tmp_path / "none"
    sets = (f"state.directory={directory}", f"node.root={TWO_SOCKETS}", f"control.socket={tmp_path}/no.sock")
    command = [sys.executable, "-m", "pinfold", "checkpoint", "repair", option]
    command += [word for each in sets for word in ("--set", each)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2
    assert f"{directory}: no state to repair" in done.stderr
    assert "the agent creates the state on its first start" in done.stderr
    assert not directory.exists()
