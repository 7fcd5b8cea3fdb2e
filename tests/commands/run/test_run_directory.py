"""`pinfold run --directory`: the files that it creates, the commands that it suggests, and agent discovery."""

import os
import shutil
import socket
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from pinfold.commands.cli import main
from pinfold.commands.common.agent_discovery import (
    CONTROL_SOCKET,
    PODRESOURCES_SOCKET,
    find_agent_directory,
    find_config,
    find_control_socket,
    find_podresources_socket,
    register_agent_directory,
)
from pinfold.commands.run.directory import (
    build_directory_settings,
    copy_sample_machine,
    find_free_port,
    prepare_directory,
    write_settings,
)
from pinfold.config.load import load
from pinfold.config.schema import HTTPSection
from pinfold.daemon.control.client import ControlClient
from pinfold.model.cpuset import CPUSet
from tests.harness.agents import PATIENCE_SECONDS, TWO_SOCKETS, pod_text, running
from tests.harness.forked import PINFOLD, run_pinfold, start_process
from tests.harness.marks import real_as_root
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv("PINFOLD_SOCKET", raising=False)
    return tmp_path / "my try"


@pytest.fixture
def steps(directory: Path, tmp_path: Path) -> Iterator[list[str]]:
    """Start an agent in the directory, and yield the commands that it suggests."""
    # Agents that start at the same time would otherwise all choose the default port.
    port = reserve_port()
    (directory / "config.d").mkdir(parents=True)
    (directory / "config.d" / "port.yaml").write_text(f"http: {{port: {port}}}\n")
    out = tmp_path / "out"
    with out.open("wb") as stream, (tmp_path / "log").open("wb") as log:
        process = start_process([*PINFOLD, "run", "--directory", str(directory)], stream, log)
    end = time.monotonic() + PATIENCE_SECONDS
    while f"Status page: http://127.0.0.1:{port}" not in out.read_text():
        assert process.poll() is None, (tmp_path / "log").read_text()
        assert time.monotonic() < end, "the agent did not start"
        time.sleep(0.05)
    yield [line.strip() for line in out.read_text().splitlines() if line.startswith("  ")]
    process.terminate()
    assert process.wait(PATIENCE_SECONDS) == 0


@pytest.mark.long
@real_as_root
def test_suggested_commands_work_as_printed(directory: Path, steps: list[str], tmp_path: Path) -> None:
    assert [step.split()[0] for step in steps][-3:] == ["pinfold", "pinfold", "cp"]
    script = f'pinfold() {{ {sys.executable} -m pinfold "$@"; }}\nset -e\n' + "\n".join(steps)
    script += "\nuntil pinfold status -o name | grep example; do sleep 0.1; done"
    done = subprocess.run(["sh", "-c", script], capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False)
    assert done.returncode == 0, done.stderr
    assert "ready  CPU policy static" in done.stdout
    assert "pod default/example  Guaranteed, " in done.stdout
    assert {path.name for path in tmp_path.iterdir()} == {"cache", "log", "my try", "out"}


def test_missing_directory_is_created(directory: Path) -> None:
    config = prepare_directory(directory, CPUSet.parse("0-3"))
    write_settings(directory, {"http.port": 1})
    assert {path.name for path in directory.iterdir()} == {"config.d", "config.yaml", "example.yaml", "manifests"}
    assert load(config).config.http.port == 1


@real_as_root
def test_restart_keeps_user_edits(directory: Path, steps: list[str]) -> None:
    (directory / "config.yaml").write_text("cpuManagerPolicy: none\n")
    assert prepare_directory(directory, CPUSet.parse("0-3")).read_text() == "cpuManagerPolicy: none\n"


def test_agent_directory_is_discovered_while_the_agent_is_running(directory: Path) -> None:
    directory.mkdir()
    with register_agent_directory(directory):
        assert find_agent_directory() is None, "no socket: a crash left the note"
        (directory / "control.sock").touch()
        assert find_agent_directory() == directory
    assert find_agent_directory() is None


def test_most_recently_started_agent_is_found(directory: Path) -> None:
    others = [directory / name for name in ("a", "b")]
    for each in others:
        each.mkdir(parents=True)
        (each / "control.sock").touch()
    with register_agent_directory(others[0]), register_agent_directory(others[1]):
        assert find_agent_directory() == others[1]
    assert find_agent_directory() is None


@contextmanager
def sample_agent(directory: Path, *options: str):
    log = directory.with_suffix(".log")
    with log.open("wb") as stream:
        command = [*PINFOLD, "run", f"--directory={directory}", "--sample", "--set=http.port=0", *options]
        process = start_process(command, stream, stream)
    try:
        wait_until(lambda: "The agent is running" in log.read_text(), log.read_text)
        yield process
    finally:
        process.kill()
        process.wait()


def list_contents(directory: Path):
    """Return what a start may write. The running agent writes its state, and its sockets have no content."""
    paths = (path for path in directory.rglob("*") if "state" not in path.relative_to(directory).parts)
    return {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in paths}


@pytest.mark.long
def test_running_agent_is_still_found_after_other_starts_and_stops(
    directory: Path, tmp_path: Path, monkeypatch
) -> None:
    with sample_agent(directory):
        before = list_contents(directory)
        second = run_pinfold("run", "--directory", directory, "--sample")
        assert (second.returncode, "locked by another pinfold" in second.stderr) == (3, True)
        assert (list_contents(directory), find_agent_directory()) == (before, directory)
        for stop in ("terminate", "kill"):
            with sample_agent(tmp_path / stop) as other:
                assert find_agent_directory() == tmp_path / stop
                with monkeypatch.context() as patch:
                    patch.setenv("PINFOLD_SOCKET", str(directory / "control.sock"))
                    assert find_config(None) == directory / "config.yaml"
                getattr(other, stop)()
                other.wait(PATIENCE_SECONDS)
            assert find_agent_directory() == directory


@pytest.mark.long
def test_sample_machine_is_called_simulated_without_naming_a_key(directory: Path) -> None:
    with sample_agent(directory):
        status = run_pinfold("status", "--socket", directory / "control.sock").stdout
    assert "not enforced: the machine is simulated" in status
    assert "Allocations are not enforced: the machine is simulated." in directory.with_suffix(".log").read_text()


@pytest.mark.long
def test_explanation_says_once_that_the_machine_is_simulated(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("db", pod_text("db", "2"))
        agent.until_pod("db")
        explanation = run_pinfold("explain", "db", "--socket", tmp_path / "control.sock").stdout
    assert explanation.count("the machine is simulated") == 1


def test_missing_agent_leads_to_the_trial(tmp_path: Path) -> None:
    assert (
        "`pinfold run --directory ./try --sample`" in run_pinfold("status", "--socket", tmp_path / "none.sock").stderr
    )


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() == 0, reason="root may write everywhere")
def test_agent_without_permissions_leads_to_the_trial(tmp_path: Path) -> None:
    (tmp_path / "lib").mkdir(mode=0o500)
    done = run_pinfold("run", f"--set=state.directory={tmp_path}/lib/pinfold", "--set=enforcement.backend=none")
    assert "`pinfold run --directory ./try --sample`" in done.stderr


@pytest.mark.long
def test_commands_read_the_configuration_that_the_agent_was_given(directory: Path, tmp_path: Path) -> None:
    (tmp_path / "own/config.d").mkdir(parents=True)
    (tmp_path / "own/config.d/z.yaml").write_text("{topologyManagerPolicy: restricted, http: {port: 9}}")
    (tmp_path / "own/main.yaml").write_text("{cpuManagerPolicy: static, reservedSystemCPUs: '3'}")
    with sample_agent(directory, f"--config={tmp_path}/own/main.yaml"):
        config = load(find_config(None)).config
    assert (config.reservedSystemCPUs, config.topologyManagerPolicy, config.http.port) == ("3", "restricted", 0)
    assert (config.node.root, config.control.socket) == (f"{directory}/sample-machine", f"{directory}/control.sock")
    with sample_agent(directory):
        assert find_config(None) == directory / "config.yaml"


@pytest.mark.long(light=True)
@pytest.mark.parametrize("has_run", [False, True])
def test_start_that_fails_leaves_the_directory_as_it_was(directory: Path, tmp_path: Path, has_run: bool) -> None:
    if has_run:
        prepare_directory(directory, CPUSet.parse("0"))
        write_settings(directory, {"http.port": 1})
    before = {path: content for path, (_, content) in list_contents(directory).items()}
    failed = run_pinfold("run", "--directory", directory, "--sample", "--set", "reservedSystemCPUs=77")
    assert (failed.returncode, "77" in failed.stderr) == (2, True)
    assert {path: content for path, (_, content) in list_contents(directory).items()} == before
    assert directory.exists() is has_run


@pytest.mark.long(light=True)
def test_topology_and_config_check_show_the_sample_machine(directory: Path, capsys) -> None:
    def output(*arguments):
        with pytest.raises(SystemExit) as ended:
            main(list(arguments))
        assert ended.value.code == 0
        return capsys.readouterr()

    config = prepare_directory(directory, CPUSet.parse("0"))
    sample = output("topology", "--sample").out
    assert sample == (TWO_SOCKETS / "topology.golden").read_text()
    assert "online 0-31" in output("config", "check", "--sample", f"--config={config}").out
    write_settings(directory, {**build_directory_settings(directory), **copy_sample_machine(directory)})
    with register_agent_directory(directory), socket.socket(socket.AF_UNIX) as control:
        control.bind(str(directory / "control.sock"))
        beside = output("topology")
        assert (beside.out, "--sysroot /" in beside.err) == (sample, True)
        assert f"machine: {directory}/sample-machine" in output("config", "check", "--set=http.port=0").out


def test_drop_in_overrides_generated_settings_whatever_its_name(directory: Path) -> None:
    config = prepare_directory(directory, CPUSet.parse("0"))
    (directory / "config.d").mkdir()
    (directory / "config.d/10-port.yaml").write_text("http: {port: 9}\n")
    write_settings(directory, {"http.port": 1})
    assert load(config).config.http.port == 9


def test_socket_in_an_inaccessible_directory_is_assumed_to_exist(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_permission_error(path: Path) -> bool:
        raise PermissionError(13, "Permission denied", path)

    directory.mkdir()
    (directory / "control.sock").touch()
    with register_agent_directory(directory):  # a trial agent, which is chosen only if there is no installed one
        assert find_agent_directory() == directory
        # simulated, because root can enter every directory
        monkeypatch.setattr("pinfold.commands.common.agent_discovery.exists", raise_permission_error)
        assert (find_control_socket(), find_podresources_socket()) == (CONTROL_SOCKET, PODRESOURCES_SOCKET)


def test_status_page_uses_another_port_only_if_the_default_is_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    default = reserve_port()
    monkeypatch.setattr("pinfold.commands.run.directory.HTTPSection", lambda: HTTPSection(port=default))
    assert find_free_port() == default
    with socket.create_server(("127.0.0.1", default)):
        assert find_free_port() not in (default, 0)


def test_user_configuration_overrides_generated_settings(directory: Path) -> None:
    directory.mkdir()
    (directory / "config.yaml").write_text("http: {port: 9}\nstate: {confirmNewCPUs: true}\n")
    write_settings(directory, {"http.port": 1, "state.directory": "/x"})
    found = load(directory / "config.yaml").config
    assert (found.http.port, found.state.directory, found.state.confirmNewCPUs) == (9, "/x", True)


@real_as_root
def test_gather_command_uses_the_configuration_in_the_run_directory(
    directory: Path, steps: list[str], tmp_path: Path
) -> None:
    archive = tmp_path / "support.tar.gz"
    with pytest.raises(SystemExit) as ended:
        main(["gather", "-o", str(archive)])
    assert ended.value.code == 0
    with tarfile.open(archive) as found:
        names = {Path(name).name for name in found.getnames()}
    assert {"status.json", "pinfold_state"} <= names


def test_command_line_overrides_are_written_for_the_other_commands(directory: Path) -> None:
    config = prepare_directory(directory, CPUSet.parse("0-3"))
    write_settings(directory, {"node.root": "/a"}, {"node.root": "/b", "reservedSystemCPUs": "0,16"})
    found = load(config).config
    assert (found.node.root, found.reservedSystemCPUs) == ("/b", "0,16")


@pytest.mark.long(light=True)
def test_agent_runs_on_an_archived_machine(tmp_path: Path) -> None:
    archive = shutil.make_archive(tmp_path / "machine", "gztar", TWO_SOCKETS)
    node = {"root": archive, "kubeletRoot": str(tmp_path / "kubelet")}
    with running(tmp_path, node=node) as agent:
        agent.manifest("db", pod_text("db", "2"))
        agent.until_pod("db")
        assert agent.cpus() == {"db": "1,17"}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [([], "--sample requires --directory"), (["--directory", "."], "has already run here without --sample")],
)
def test_sample_machine_needs_a_directory_of_its_own(arguments, message, tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "state").mkdir()
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as ended:
        main(["run", "--sample", *arguments])
    assert (ended.value.code, message in capsys.readouterr().err) == (2, True)


def list_released(*directories: Path) -> list[bool]:
    return [ControlClient(each / "control.sock").call("status", {})["released"] for each in directories]


def test_release_acts_on_the_agent_of_the_given_configuration(directory: Path, tmp_path: Path) -> None:
    with sample_agent(directory), sample_agent(tmp_path / "newer"):
        done = run_pinfold("release", "--apply", "--config", directory / "config.yaml")
        assert (done.returncode, done.stderr, list_released(directory, tmp_path / "newer")) == (0, "", [True, False])


@pytest.mark.long(light=True)
def test_release_never_falls_back_to_a_trial_agent(directory: Path, tmp_path: Path, monkeypatch) -> None:
    stopped = tmp_path / "stopped"
    config = prepare_directory(stopped, CPUSet.parse("0"))
    write_settings(stopped, build_directory_settings(stopped) | copy_sample_machine(stopped))
    (stopped / "state").mkdir()
    (tmp_path / "invalid.yaml").write_text("contrl: {socket: control.sock}")
    with sample_agent(directory):
        assert run_pinfold("release", "--apply", "--config", config).returncode == 0
        assert (stopped / "state/mode").exists()
        for name in ("invalid.yaml", "missing.yaml"):
            assert run_pinfold("release", "--apply", "--config", tmp_path / name).returncode == 2
        assert list_released(directory) == [False]
        monkeypatch.setenv("PINFOLD_SOCKET", str(directory / "control.sock"))
        run_pinfold("release", "--apply", "--config", config)
        assert list_released(directory) == [True]


@pytest.mark.long(light=True)
def test_release_finds_a_running_agent_whose_configuration_has_become_invalid(directory: Path) -> None:
    with sample_agent(directory):
        (directory / "config.yaml").write_text("cpuManagerPolicy: statik")
        assert run_pinfold("release", "--apply", "--config", directory / "config.yaml").returncode == 0
        assert list_released(directory) == [True]


@pytest.mark.long(light=True)
def test_commands_that_change_a_trial_agent_name_it_unless_it_was_selected(directory: Path) -> None:
    note = f"note: using the trial agent in {directory}\n"
    with sample_agent(directory):
        for command in ("pause", "config reload", "checkpoint repair --apply", "release --apply"):
            assert run_pinfold(*command.split()).stderr == note, command
        assert run_pinfold("pause", "--socket", directory / "control.sock").stderr == ""
        assert run_pinfold("release", "--set", f"control.socket={directory}/control.sock").stderr == ""
