"""Socket files in real directories, with real processes behind them."""

import grp
import os
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from pinfold.config.resolve.servers import node_service_socket_access
from pinfold.config.schema import Config
from pinfold.support.servers.sockets import SocketAccess, SocketFile, SocketInUseError, SocketPathError

LISTEN = (
    "import socket, sys; s = socket.socket(socket.AF_UNIX); s.bind(sys.argv[1]); s.listen(); print(flush=True); input()"
)


def serve(file: SocketFile) -> socket.socket:
    """Start a server the way the agent does: claim, listen, expose."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    listener.bind(os.fspath(file.prepare_bind_path()))
    listener.listen()
    file.move_to_final_path()
    return listener


def can_connect(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
        return client.connect_ex(os.fspath(path)) == 0


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "pod-resources" / "kubelet.sock"


@pytest.fixture
def other_process(path: Path) -> Iterator[subprocess.Popen[str]]:
    """Another process that listens on `path`."""
    path.parent.mkdir()
    command = [sys.executable, "-c", LISTEN, os.fspath(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        process.stdout.readline()
        yield process
        process.kill()


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize(("mode", "directory_mode"), [(0o620, 0o751), (0o600, 0o711)])
def test_creates_directory_and_socket_with_configured_modes(path: Path, mode: int, directory_mode: int) -> None:
    file = SocketFile(SocketAccess(path, mode=mode))
    with serve(file):
        assert (mode_of(path.parent), mode_of(path)) == (directory_mode, mode)
        assert can_connect(path)


def test_existing_directory_keeps_its_mode(path: Path) -> None:
    path.parent.mkdir()
    path.parent.chmod(0o700)
    with serve(SocketFile(SocketAccess(path))):
        assert mode_of(path.parent) == 0o700


@pytest.mark.real
@pytest.mark.skipif(os.geteuid() != 0, reason="only root may give a file to any group")
def test_configured_group_owns_socket_and_new_directory(path: Path) -> None:
    with serve(SocketFile(SocketAccess(path, group=12345))):
        assert (path.stat().st_gid, path.parent.stat().st_gid) == (12345, 12345)


def test_group_can_be_given_by_name(path: Path) -> None:
    name = grp.getgrgid(os.getegid()).gr_name
    with serve(SocketFile(SocketAccess(path, group=name))):
        assert path.stat().st_gid == os.getegid()


@pytest.mark.parametrize("spell", [str, int])
def test_group_can_be_configured_as_a_number(path: Path, spell: type) -> None:
    gid = 54321 if os.geteuid() == 0 else os.getegid()  # only root can use one that /etc/group lacks
    config = Config.model_validate({"nodeService": {"socket": str(path), "group": spell(gid)}})
    with serve(SocketFile(node_service_socket_access(config))):
        assert path.stat().st_gid == gid


def test_rejects_unknown_group(path: Path) -> None:
    with pytest.raises(SocketPathError, match="no such group: 'no-such-group'") as refusal:
        SocketFile(SocketAccess(path, group="no-such-group")).prepare_bind_path()
    assert "groupadd" in refusal.value.hint
    assert not path.parent.exists()


def test_replaces_stale_socket_of_dead_process(path: Path, other_process: subprocess.Popen[str]) -> None:
    other_process.send_signal(signal.SIGKILL)
    other_process.wait()
    assert path.is_socket()
    with serve(SocketFile(SocketAccess(path))):
        assert can_connect(path)


def test_socket_in_use_error_names_the_process(path: Path, other_process: subprocess.Popen[str]) -> None:
    with pytest.raises(SocketInUseError, match=rf"kubelet\.sock: in use by process {other_process.pid} \(python"):
        SocketFile(SocketAccess(path)).prepare_bind_path()
    assert can_connect(path)


def test_does_not_replace_socket_of_unresponsive_process(path: Path) -> None:
    path.parent.mkdir()
    with (
        socket.socket(socket.AF_UNIX) as listener,
        socket.socket(socket.AF_UNIX) as first,
        socket.socket(socket.AF_UNIX) as second,
    ):
        listener.bind(os.fspath(path))
        listener.listen(0)
        for client in (first, second):
            client.setblocking(False)
            client.connect_ex(os.fspath(path))
        with pytest.raises(SocketInUseError):
            SocketFile(SocketAccess(path)).prepare_bind_path()


@pytest.mark.parametrize("kind", ["file", "symlink"])
def test_non_socket_file_is_left_unchanged(path: Path, kind: str) -> None:
    path.parent.mkdir()
    if kind == "file":
        path.write_text("precious")
    else:
        path.symlink_to("elsewhere")
    with pytest.raises(SocketPathError, match="exists and is not a socket"):
        SocketFile(SocketAccess(path)).prepare_bind_path()
    assert path.is_symlink() or path.read_text() == "precious"


def test_rejects_path_longer_than_kernel_limit(tmp_path: Path) -> None:
    path = tmp_path / ("d" * 100) / "kubelet.sock"
    with pytest.raises(SocketPathError, match="longer than 102 bytes"):
        SocketFile(SocketAccess(path)).prepare_bind_path()
    assert not path.parent.exists()


def test_reports_why_directory_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "occupied").write_text("")
    path = tmp_path / "occupied" / "kubelet.sock"
    with pytest.raises(SocketPathError, match=r"occupied/kubelet\.sock: .*occupied is not a directory"):
        SocketFile(SocketAccess(path)).prepare_bind_path()


def test_cleanup_removes_own_socket_file(path: Path) -> None:
    file = SocketFile(SocketAccess(path))
    with serve(file):
        file.remove_if_owned()
    assert list(path.parent.iterdir()) == []


def test_cleanup_does_not_remove_socket_of_another_server(path: Path) -> None:
    ours, successors = SocketFile(SocketAccess(path)), SocketFile(SocketAccess(path))
    serve(ours).close()
    with serve(successors):
        ours.remove_if_owned()
        assert can_connect(path)


def test_leftover_temporary_socket_does_not_block_start(path: Path) -> None:
    first = SocketFile(SocketAccess(path))
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(os.fspath(first.prepare_bind_path()))
    listener.close()
    with serve(SocketFile(SocketAccess(path))):
        assert [one.name for one in path.parent.iterdir()] == ["kubelet.sock"]
