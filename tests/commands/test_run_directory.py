"""`pinfold run --directory`: the first hour. One folder, and the commands that it prints work as they stand."""

from __future__ import annotations

import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.cli import main
from agent.commands.found_agent import (
    CONTROL_SOCKET,
    PODRESOURCES_SOCKET,
    find_podresources_socket,
    find_socket,
    noted,
    tried_directory,
)
from agent.commands.one_folder import write_settings
from agent.config.load import load
from tests.agents import PATIENCE_SECONDS
from tests.marks import real_as_root


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv("PINFOLD_SOCKET", raising=False)
    return tmp_path / "my try"


@pytest.fixture
def steps(folder: Path, tmp_path: Path) -> Iterator[list[str]]:
    """What the agent in this folder tells people to type."""
    out = tmp_path / "out"
    with out.open("wb") as stream, (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", "agent", "run", "--directory", str(folder)], stdout=stream, stderr=log
        )
    end = time.monotonic() + PATIENCE_SECONDS
    while "Status page: http://127.0.0.1:" not in out.read_text():
        assert process.poll() is None, (tmp_path / "log").read_text()
        assert time.monotonic() < end, "the agent did not start"
        time.sleep(0.05)
    yield [line.strip() for line in out.read_text().splitlines() if line.startswith("  ")]
    process.terminate()
    assert process.wait(PATIENCE_SECONDS) == 0


@real_as_root
def test_the_commands_that_are_printed_work_as_they_stand(folder: Path, steps: list[str], tmp_path: Path) -> None:
    assert [step.split()[0] for step in steps][-3:] == ["pinfold", "pinfold", "cp"]
    script = f'pinfold() {{ {sys.executable} -m agent "$@"; }}\nset -e\n' + "\n".join(steps)
    script += "\nuntil pinfold status -o name | grep example; do sleep 0.1; done"
    done = subprocess.run(["sh", "-c", script], capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False)
    assert done.returncode == 0, done.stderr
    assert "ready  CPU policy static" in done.stdout
    assert "pod default/example  Guaranteed, " in done.stdout
    assert {path.name for path in tmp_path.iterdir()} == {"cache", "log", "my try", "out"}


@real_as_root
def test_a_second_start_keeps_what_people_have_edited(folder: Path, steps: list[str]) -> None:
    from agent.commands.one_folder import prepare_folder
    from agent.model.cpuset import CPUSet

    (folder / "config.yaml").write_text("cpuManagerPolicy: none\n")
    assert prepare_folder(folder, CPUSet.parse("0-3")).read_text() == "cpuManagerPolicy: none\n"


def test_the_folder_is_found_as_long_as_its_agent_runs(folder: Path) -> None:
    folder.mkdir()
    with noted(folder):
        assert tried_directory() is None, "no socket: a crash left the note"
        (folder / "control.sock").touch()
        assert tried_directory() == folder
    assert tried_directory() is None


def test_the_last_agent_that_is_tried_is_the_one_that_is_found(folder: Path) -> None:
    others = [folder / name for name in ("a", "b")]
    for each in others:
        each.mkdir(parents=True)
        (each / "control.sock").touch()
    with noted(others[0]), noted(others[1]):
        assert tried_directory() == others[1]
    assert tried_directory() is None


def test_a_socket_in_a_directory_that_is_closed_to_the_user_is_there(monkeypatch: pytest.MonkeyPatch) -> None:
    def closed(path: Path) -> bool:
        raise PermissionError(13, "Permission denied", path)

    monkeypatch.setattr(Path, "exists", closed)  # root, who runs the tests, may enter every directory
    assert (find_socket(), find_podresources_socket()) == (CONTROL_SOCKET, PODRESOURCES_SOCKET)


def test_what_people_configure_wins_over_the_folders_settings(folder: Path) -> None:
    folder.mkdir()
    (folder / "config.yaml").write_text("http: {port: 9}\nstate: {confirmNewCPUs: true}\n")
    write_settings(folder, {"http.port": 1, "state.directory": "/x"})
    found = load(folder / "config.yaml").config
    assert (found.http.port, found.state.directory, found.state.confirmNewCPUs) == (9, "/x", True)


@real_as_root
def test_every_command_reads_the_folders_configuration(folder: Path, steps: list[str], tmp_path: Path) -> None:
    archive = tmp_path / "support.tar.gz"
    with pytest.raises(SystemExit) as ended:
        main(["gather", "-o", str(archive)])
    assert ended.value.code == 0
    with tarfile.open(archive) as found:
        names = {Path(name).name for name in found.getnames()}
    assert {"status.json", "pinfold_state"} <= names
