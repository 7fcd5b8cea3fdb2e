"""`doctor` says which group cannot reach its socket, as the kernel decides it."""

import grp
import json
import os
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from pinfold.support.servers.sockets import SocketAccess
from pinfold.tools.doctor.sockets import check_socket_groups
from tests.harness.agents import TWO_SOCKETS, running
from tests.harness.forked import run_pinfold

GROUP = grp.getgrgid(os.getegid()).gr_name
OTHER = next(each for each in grp.getgrall() if each.gr_gid not in (0, os.getegid()))


@pytest.fixture
def path() -> Iterator[Path]:
    """A socket in its own directory. Every user can enter the directories above that one."""
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as directory,
        socket.create_server(f"{directory}/a.sock", family=socket.AF_UNIX),
    ):
        yield Path(directory, "a.sock")


@pytest.mark.parametrize(
    ("group", "directory_mode", "mode", "cause", "hint"),
    [
        (GROUP, 0o710, 0o660, "", ""),
        (OTHER.gr_name, 0o751, 0o666, "", ""),
        (None, 0o700, 0o600, "", ""),
        (OTHER.gr_name, 0o750, 0o666, "DIR has mode 0750", "chmod o+x DIR"),
        (GROUP, 0o701, 0o660, "DIR has mode 0701", "chmod g+x DIR"),
        (OTHER.gr_name, 0o751, 0o660, f"the socket has mode 0660 and the group {GROUP}", "restart the agent"),
        (GROUP, 0o751, 0o640, "the socket has mode 0640", 'the mode "0660"'),
    ],
)
def test_names_what_keeps_the_group_out(
    path: Path, group: str | None, directory_mode: int, mode: int, cause: str, hint: str
) -> None:
    path.parent.chmod(directory_mode)
    path.chmod(mode)
    findings = list(check_socket_groups([SocketAccess(path, mode, group)]))
    assert len(findings) == bool(cause)
    for finding in findings:
        assert f"the group {group} cannot connect to {path}: {cause.replace('DIR', str(path.parent))}" in finding.text
        assert hint.replace("DIR", str(path.parent)) in finding.hint


def test_a_socket_that_does_not_exist_yet_is_not_judged(tmp_path: Path) -> None:
    assert list(check_socket_groups([SocketAccess(tmp_path / "absent.sock", group=OTHER.gr_name)])) == []


@pytest.mark.long(light=True)
def test_doctor_warns_of_a_directory_that_the_group_cannot_enter(path: Path, tmp_path: Path) -> None:
    path = path.with_name("node.sock")
    section = {"socket": str(path), "group": GROUP}
    with running(tmp_path, node={"root": str(TWO_SOCKETS)}, nodeService=section) as agent:
        done = run_pinfold("doctor", "--config", agent.write_config(), "-o", "json")
    (finding,) = (each for each in json.loads(done.stdout)["findings"] if each["check"] == "sockets")
    assert (finding["level"], f"{path.parent} has mode 0700" in finding["text"]) == ("warning", True)


@pytest.mark.real
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
@pytest.mark.parametrize("directory_group", [0, OTHER.gr_gid])
@pytest.mark.parametrize("directory_mode", [0o700, 0o710, 0o701, 0o744, 0o751])
@pytest.mark.parametrize("mode", [0o660, 0o606, 0o640])
def test_agrees_with_the_kernel(path: Path, directory_group: int, directory_mode: int, mode: int) -> None:
    os.chown(path.parent, 0, directory_group)
    os.chown(path, 0, OTHER.gr_gid)
    path.parent.chmod(directory_mode)
    path.chmod(mode)
    tried = subprocess.run(["test", "-w", path], user=54321, group=OTHER.gr_gid, extra_groups=[], check=False)
    assert any(check_socket_groups([SocketAccess(path, mode, OTHER.gr_name)])) == bool(tried.returncode)
