"""`pinfold.client` and `pinfold.proto` work in a program that has its own module named `agent`."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from pinfold import __version__
from tests.harness.agents import pod_text, running

OWN_AGENT = 'print("own agent imported")\nNAME = "own"\n'
IMPORT_CLIENT = """\
import sys
from pinfold.client import NodeNow, connect, watch
from pinfold.proto import Pod, StatusRequest
"""
CALL_AGENT = """\
import pickle
with connect(sys.argv[1]) as node:
    print(node.stub.Status(StatusRequest()).state.pods[0].name)
    snapshot = next(watch(node))
assert isinstance(snapshot, NodeNow) and all(isinstance(pod, Pod) for pod in snapshot.pods.values())
assert pickle.loads(pickle.dumps(snapshot)) == snapshot
"""


@pytest.fixture(scope="module")
def socket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The gRPC socket of a running agent that has admitted the pod `db`."""
    with running(tmp_path_factory.mktemp("node")) as agent:
        agent.manifest("db", pod_text("db", "2"))
        agent.until_pod("db")
        yield agent.directory / "node.sock"


def run_script(path: Path, source: str, *arguments: Path, **environment: str) -> list[str]:
    """Write and run a script, whose directory is first on `sys.path`. Return its lines of output."""
    path.write_text(source)
    command = [sys.executable, "-W", "error", path, *arguments]
    result = subprocess.run(
        command, env={**os.environ, **environment}, capture_output=True, text=True, timeout=120, check=False
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


def test_client_works_beside_a_module_named_agent(socket: Path, tmp_path: Path) -> None:
    (tmp_path / "agent.py").write_text(OWN_AGENT)
    source = f"{IMPORT_CLIENT}import agent\nprint(agent.NAME)\n{CALL_AGENT}"
    assert run_script(tmp_path / "main.py", source, socket) == ["own agent imported", "own", "db"]


@pytest.mark.long
@pytest.mark.parametrize("protobuf", ["upb", "python"])
def test_client_works_in_a_script_named_agent(protobuf: str, socket: Path, tmp_path: Path) -> None:
    source = IMPORT_CLIENT + CALL_AGENT
    assert run_script(tmp_path / "agent.py", source, socket, PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=protobuf) == ["db"]


@pytest.mark.parametrize("has_own_agent", [pytest.param(False, marks=pytest.mark.long), True])
def test_package_has_the_version_and_runs_the_command(has_own_agent: bool, tmp_path: Path) -> None:
    if has_own_agent:
        (tmp_path / "agent.py").write_text(OWN_AGENT)
    assert run_script(tmp_path / "main.py", "import pinfold\nprint(pinfold.__version__)\n") == [__version__]
    command = [sys.executable, "-m", "pinfold", "--version"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=True)
    assert result.stdout.split()[:2] == ["pinfold", __version__]


def test_proto_lists_and_exports_every_message_of_the_node_service(tmp_path: Path) -> None:
    source = """\
import pinfold.proto
from pinfold.proto import *
from pinfold.proto import node_v1_pb2
names = node_v1_pb2.DESCRIPTOR.message_types_by_name
print(all(globals()[name] is getattr(node_v1_pb2, name) for name in names), {*names, "PodResources"} <= {*dir(pinfold.proto)})
"""
    assert run_script(tmp_path / "main.py", source) == ["True True"]


@pytest.mark.long
def test_mypy_resolves_client_types_despite_user_module_named_agent(tmp_path: Path) -> None:
    (tmp_path / "agent.py").write_text(OWN_AGENT)
    (tmp_path / "main.py").write_text(
        "import agent\n"
        "from pinfold.client import connect, watch\n"
        "from pinfold.proto import StatusRequest\n"
        "reveal_type(connect().stub.Status(StatusRequest()).state.node.shared_cpus)\n"
        "reveal_type(next(watch(connect())).position.generation)\n"
        "reveal_type(agent.NAME)\n"
    )
    command = [sys.executable, "-m", "mypy", "--strict", "main.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280, check=False)
    assert result.returncode == 0, result.stdout
    revealed = [line.split('"')[1] for line in result.stdout.splitlines() if "Revealed type" in line]
    assert [name.removeprefix("builtins.") for name in revealed] == ["str", "int", "str"]
