"""The output and the error messages of `pinfold podresources check` against real servers."""

import grp
import json
import os
import pwd
import socket
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from pinfold.commands.podresources import command
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import MemoryBlock
from pinfold.podresources.client import PodNotFoundError, PodResourcesCallError, PodResourcesConnectError
from pinfold.podresources.encoding import Answers, AnswersEncoder
from pinfold.podresources.endpoints import Endpoint, RateLimit
from pinfold.podresources.server import PodResourcesServer
from pinfold.podresources.values import ContainerView, PodResourcesView, PodView
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.sockets import SocketAccess

GIB = 1 << 30
VIEW = PodResourcesView(
    pods=(
        PodView(
            "trainer",
            "team-a",
            (
                ContainerView("main", cpus=CPUSet.parse("2-3"), memory=(MemoryBlock("memory", GIB, 0b11),)),
                ContainerView("logs"),
            ),
        ),
        PodView(
            "whole",
            "default",
            (ContainerView("a"),),
            CPUSet.parse("4-7"),
            (MemoryBlock("memory", 1000, 1),),
        ),
    ),
    allocatable_cpus=CPUSet.parse("2-7"),
    allocatable_memory=(MemoryBlock("hugepages-2Mi", 512 << 20, 2),),
)
TEXT = """\
{path}: connected
ALLOCATABLE    AMOUNT   NUMA
CPUs           2-7      -
hugepages-2Mi  512 MiB  1

POD             CONTAINER  CPUS  MEMORY             DEVICES
team-a/trainer  main       2-3   1 GiB on NUMA 0-1  -
team-a/trainer  logs       -     -                  -
default/whole   (pod)      4-7   1000 B on NUMA 0   -
default/whole   a          -     -                  -
team-a/trainer logs: runs in the node's shared pool: exclusive CPUs require a Guaranteed pod with integer CPU \
requests, admitted under the static CPU policy
team-a/trainer logs: memory is pinned to NUMA nodes only for Guaranteed pods, admitted under the Static memory policy
default/whole a: runs in the pod shared pool: the pod's CPUs minus its containers' exclusive CPUs
default/whole a: uses the pod's memory, on the pod's NUMA nodes
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "s" / "kubelet.sock"


@pytest.fixture
def server(loop: ServingLoop, path: Path) -> Iterator[PodResourcesServer]:
    server = PodResourcesServer(loop, [Endpoint(SocketAccess(path), limit=RateLimit(0.0001, 8))])
    server.start(AnswersEncoder().encode(VIEW))
    yield server
    server.stop()


def check(path: Path, *arguments: str) -> str:
    """Run the command and return its output; its exceptions propagate."""
    result = CliRunner().invoke(command, ["check", "--socket", os.fspath(path), *arguments])
    if result.exception and not isinstance(result.exception, SystemExit):
        raise result.exception
    assert result.exit_code == 0, result.output
    return result.output


def test_shows_every_pod_and_explains_empty_fields(server: PodResourcesServer, path: Path) -> None:
    assert check(path) == TEXT.format(path=path)


@pytest.mark.parametrize(
    "words", [("whole",), ("pod/whole",), ("default/whole",), ("pod/default/whole",), ("-n", "default")], ids=" ".join
)
def test_pods_can_be_selected_by_name_or_namespace(
    server: PodResourcesServer, path: Path, words: tuple[str, ...]
) -> None:
    shown = check(path, *words)
    assert "default/whole  (pod)      4-7 " in shown
    assert "trainer" not in shown


def test_json_output_uses_cpuset_list_format_and_bytes(server: PodResourcesServer, path: Path) -> None:
    found: dict[str, Any] = json.loads(check(path, "-o", "json", "team-a/trainer"))
    assert found["socket"] == os.fspath(path)
    assert found["allocatable"] == {
        "cpus": "2-7",
        "memory": [{"type": "hugepages-2Mi", "bytes": 512 << 20, "numa": "1"}],
        "devices": [],
    }
    main, logs = found["pods"][0]["containers"]
    assert main == {
        "name": "main",
        "cpus": "2-3",
        "why_no_cpus": "",
        "memory": [{"type": "memory", "bytes": GIB, "numa": "0-1"}],
        "why_no_memory": "",
        "devices": [],
    }
    assert logs["why_no_cpus"].startswith("runs in the node's shared pool")


def test_empty_fields_are_explained_when_policies_are_disabled(server: PodResourcesServer, path: Path) -> None:
    server.publish(AnswersEncoder().encode(PodResourcesView((PodView("web", "default", (ContainerView("c"),)),))))
    shown = check(path)
    assert "CPUs         none (CPU policy none)" in shown
    assert "the CPU policy is none, so no container gets exclusive CPUs" in shown
    assert "the memory policy is None, so no container's memory is pinned to NUMA nodes" in shown


def test_reports_node_without_pods(server: PodResourcesServer, path: Path) -> None:
    server.publish(Answers())
    assert "no active pods" in check(path)


def test_shows_devices_reported_by_kubelet(server: PodResourcesServer, path: Path) -> None:
    device = v1.ContainerDevices(resource_name="nvidia.com/gpu", device_ids=["GPU-0", "GPU-1"])
    container = v1.ContainerResources(name="c", devices=[device])
    listing = v1.ListPodResourcesResponse(
        pod_resources=[v1.PodResources(name="p", namespace="default", containers=[container])]
    )
    server.publish(Answers(list=listing.SerializeToString()))
    assert "  nvidia.com/gpu GPU-0 GPU-1\n" in check(path)


def test_server_text_is_escaped_for_terminal(server: PodResourcesServer, path: Path) -> None:
    server.publish(AnswersEncoder().encode(PodResourcesView((PodView("a\x1b[2J\nb c", "default"),))))
    assert "default/a\\u001b[2J\\nb c  " in check(path)


@pytest.mark.parametrize("cpu", [-1, 1 << 60])
def test_rejects_out_of_range_cpu_ids(server: PodResourcesServer, path: Path, cpu: int) -> None:
    server.publish(Answers(allocatable=v1.AllocatableResourcesResponse(cpu_ids=[cpu]).SerializeToString()))
    with pytest.raises(PodResourcesCallError, match="out-of-range CPU IDs"):
        check(path)


def test_unknown_pod_exits_with_status_1(server: PodResourcesServer, path: Path) -> None:
    with pytest.raises(PodNotFoundError, match="pod nope in namespace default not found") as refusal:
        check(path, "nope")
    assert refusal.value.exit_status == 1
    assert "active" in refusal.value.hint


def test_suggests_pod_with_same_name_in_other_namespace(server: PodResourcesServer, path: Path) -> None:
    with pytest.raises(PodNotFoundError) as refusal:
        check(path, "trainer")
    assert "team-a/trainer" in refusal.value.hint


def test_rate_limit_error_suggests_qps_setting(server: PodResourcesServer, path: Path) -> None:
    for _ in range(4):
        check(path)  # two calls each, of eight
    with pytest.raises(PodResourcesCallError, match="RESOURCE_EXHAUSTED: rejected by rate limit") as refusal:
        check(path)
    assert "podResources.qps" in refusal.value.hint


def listener(path: Path) -> socket.socket:
    path.parent.mkdir()
    made = socket.socket(socket.AF_UNIX)
    made.bind(os.fspath(path))
    return made


def expect_error(path: Path) -> AgentError:
    with pytest.raises(PodResourcesConnectError) as refusal:
        check(path)
    assert str(path) in str(refusal.value)
    return refusal.value


def test_reports_missing_socket(path: Path) -> None:
    assert "no such socket" in str(expect_error(path))


def test_reports_stale_socket(path: Path) -> None:
    listener(path).close()
    assert "no process is listening" in str(expect_error(path))


@contextmanager
def as_nobody() -> Iterator[None]:
    """Drop root's permission to connect to any socket."""
    mine = os.geteuid()
    if mine == 0:
        os.seteuid(65534)
    try:
        yield
    finally:
        os.seteuid(mine)


def test_permission_error_reports_socket_owner() -> None:
    with tempfile.TemporaryDirectory() as folder, listener(Path(folder) / "s" / "kubelet.sock") as made:
        made.listen()
        Path(folder).chmod(0o755)
        path = Path(folder) / "s" / "kubelet.sock"
        path.chmod(0)
        owner = f"owner {pwd.getpwuid(os.geteuid()).pw_name}, group {grp.getgrgid(path.stat().st_gid).gr_name}"
        with as_nobody():
            refusal = expect_error(path)
    assert str(refusal) == f"{path}: permission denied ({owner}, mode 0000)"
    assert "join the group that owns the socket" in refusal.hint


def test_hung_server_times_out(path: Path) -> None:
    with listener(path) as made:
        made.listen()
        with pytest.raises(PodResourcesCallError) as refusal:
            check(path, "--timeout", "0.2")
    assert "DEADLINE_EXCEEDED" in str(refusal.value) or "UNAVAILABLE" in str(refusal.value)
