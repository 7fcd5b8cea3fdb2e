"""`pinfold topology`: output formats, captured machines, and errors for invalid captures."""

import json
import shutil
from pathlib import Path
from xml.etree import ElementTree

import pytest

from pinfold.commands.cli import main
from tests.topology.sysfs.sysfs_machines import FIXTURES


def run(capsys: pytest.CaptureFixture[str], *args: str) -> tuple[int, str, str]:
    """Run `pinfold topology ARGS`, and return its exit status, standard output and standard error."""
    with pytest.raises(SystemExit) as exit_info:
        main(["topology", *args])
    output = capsys.readouterr()
    assert isinstance(exit_info.value.code, int)
    return exit_info.value.code, output.out, output.err


def test_prints_local_topology_as_text_by_default(capsys: pytest.CaptureFixture[str], tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))  # hides the user's trial agents
    status, out, _ = run(capsys)
    assert status == 0
    assert "CPUs 0" in out


def test_text_output_matches_the_golden_file(capsys: pytest.CaptureFixture[str]) -> None:
    machine = FIXTURES / "two-socket-smt"
    assert run(capsys, "--sysroot", str(machine)) == (0, (machine / "topology.golden").read_text(encoding="utf-8"), "")


@pytest.mark.long(light=True)
def test_capture_directory_and_its_archive_give_the_same_json(capsys: pytest.CaptureFixture[str], tmp_path) -> None:
    archive = shutil.make_archive(tmp_path / "machine", "gztar", FIXTURES / "two-socket-smt")
    from_directory = run(capsys, "--sysroot", str(FIXTURES / "two-socket-smt"), "-o", "json")
    from_archive = run(capsys, "--sysroot", archive, "-o", "json")
    assert from_directory == from_archive
    assert json.loads(from_archive[1])["counts"]["cores"] == 16


@pytest.mark.long(light=True)
def test_svg_output_is_well_formed(capsys: pytest.CaptureFixture[str]) -> None:
    status, out, _ = run(capsys, "--sample", "--output", "svg")
    assert status == 0
    assert ElementTree.fromstring(out).tag == "{http://www.w3.org/2000/svg}svg"


@pytest.mark.parametrize(
    ("name", "status", "message"),
    [
        pytest.param("missing", 2, "does not exist", id="no such path"),
        pytest.param(
            "empty", 3, "empty/sys/devices/system/cpu: no online CPU found", id="a directory that is no sysfs"
        ),
        pytest.param("text", 2, "text: cannot be unpacked", id="a file that is no archive"),
        pytest.param("cut", 3, "cut/sys/devices/system/cpu/online: truncated", id="a truncated tree"),
        pytest.param("unreadable", 3, "cpu0/topology/core_id: Is a directory", id="a file that cannot be read"),
    ],
)
def test_invalid_sysroot_is_reported_with_a_hint(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, name: str, status: int, message: str
) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "text").write_text("not an archive")
    cpu = tmp_path / "cut/sys/devices/system/cpu"
    (cpu / "cpu1").mkdir(parents=True)
    (cpu / "cpu1/online").write_text("1\n")
    (cpu / "online").write_text("0")
    (tmp_path / "unreadable/sys/devices/system/cpu/cpu0/topology/core_id").mkdir(parents=True)
    code, out, err = run(capsys, "--sysroot", str(tmp_path / name))
    assert (code, out) == (status, "")
    assert message in err


def test_sysroot_error_hint_names_the_expected_directories(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert (
        "hint:  set --sysroot (node.root for the agent) to the directory or archive that contains sys/ and proc/"
        in run(capsys, "--sysroot", str(tmp_path))[2]
    )
