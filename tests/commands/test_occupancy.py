"""`pinfold occupancy` against a real agent, and its tables on a narrow terminal."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import jsonschema
import pytest

from pinfold.commands.cli import main
from pinfold.occupancy.display.text import format_occupancy
from pinfold.support.display.terminal_text import display_width, wrap_line
from tests.harness.agents import Agent, pod_text, queued_pod_text, running

REFERENCE = Path(__file__).resolve().parents[2] / "docs/reference"


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """An agent whose pod `db` waits for a resize from 4 to 8 CPUs."""
    with running(tmp_path_factory.mktemp("node")) as agent:
        for name, cpu in (("db", "4"), ("batch", "24"), ("idle", "")):
            agent.manifest(name, pod_text(name, cpu))
            agent.until_pod(name)
        agent.manifest("db", pod_text("db", "8"))
        agent.until_logged("resize-deferred")
        agent.status()
        yield agent


def occupancy(capsys, *arguments) -> tuple[int, str]:
    with pytest.raises(SystemExit) as ended:
        main(["occupancy", *map(str, arguments)])
    return ended.value.code, "".join(capsys.readouterr())


def test_table_shows_the_four_sizes_of_a_deferred_resize(agent: Agent, capsys, monkeypatch) -> None:
    monkeypatch.setenv("PINFOLD_SOCKET", str(agent.directory / "control.sock"))
    status, text = occupancy(capsys)
    rows = [" ".join(line.split()) for line in text.splitlines()]
    assert status == 0
    assert {"default/db - cpu 8 4 4 8 0", "default/idle - cpu 0 0 0 0 -", "0 cpu 15 12 3 0"} <= set(rows)
    assert "default/db resize deferred: " in text
    assert "default/batch main - cpu 24 24 24 24 0-1 3-6,19-22; 8-15,24-31" in " ".join(
        occupancy(capsys, "-o", "wide")[1].split()
    )


@pytest.mark.long(light=True)
def test_pod_argument_selects_pods_in_text_and_json(agent: Agent, capsys) -> None:
    socket = "--socket", agent.directory / "node.sock"
    status, text = occupancy(capsys, *socket, "pod/batch")
    assert (status, {line.split()[0] for line in text.splitlines()}) == (0, {"POD", "default/batch"})
    report = json.loads(occupancy(capsys, *socket, "db", "-o", "json")[1])
    jsonschema.validate(report, json.loads((REFERENCE / "report.schema.json").read_text()))
    assert ([pod["name"] for pod in report["pods"].values()], report["totals"]["cpu"]) == (["db"], "32")
    status, text = occupancy(capsys, *socket, "db", "-n", "other")
    assert (status, "did you mean default/db?" in text) == (2, True)
    note = "note: no pod on this node is in namespace other; use one of default"
    assert occupancy(capsys, *socket, "-n", "other") == (0, f"no pods\n{note}\n")


def test_json_output_is_a_valid_report(agent: Agent, capsys) -> None:
    report = json.loads(occupancy(capsys, "--socket", agent.directory / "node.sock", "-o", "json")[1])
    jsonschema.validate(report, json.loads((REFERENCE / "report.schema.json").read_text()))
    assert report["totals"]["cpu"] == "32"


@pytest.mark.long(light=True)
def test_filtered_watch_ignores_changes_of_other_pods(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        command = [sys.executable, "-m", "pinfold", "occupancy", "-w", "-o", "json", "--queue", "prod"]
        with subprocess.Popen([*command, "--socket", agent.directory / "node.sock"], stdout=subprocess.PIPE) as process:
            try:
                first = json.loads(process.stdout.readline())
                for name, queue in (("other", "research"), ("db", "prod")):
                    agent.manifest(name, queued_pod_text(name, "1", queue))
                    agent.until_pod(name)
                second = json.loads(process.stdout.readline())
            finally:
                process.terminate()
    assert (first["pods"], [pod["name"] for pod in second["pods"].values()]) == ({}, ["db"])


@pytest.mark.long(light=True)
def test_watch_prints_each_full_report_on_one_line(agent: Agent) -> None:
    command = [
        sys.executable,
        "-m",
        "pinfold",
        "occupancy",
        "-w",
        "-o",
        "json",
        "--socket",
        agent.directory / "node.sock",
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            first = json.loads(process.stdout.readline())
            agent.manifest("new", pod_text("new"))
            second = json.loads(process.stdout.readline())
        finally:
            process.terminate()
    assert (len(first["pods"]), len(second["pods"]), "base" in second) == (3, 4, False)


@pytest.mark.parametrize("flags", [[], ["--watch"]])
def test_missing_agent_is_an_error_with_a_hint(flags: list[str], tmp_path: Path, capsys) -> None:
    status, text = occupancy(capsys, "--socket", tmp_path / "node.sock", *flags)
    assert (status, "node.sock: no such socket" in text, "start the agent" in text) == (3, True, True)


def test_long_and_hostile_names_fit_80_columns() -> None:
    report = json.loads((REFERENCE / "report.sample.json").read_text())
    (pod,) = report["pods"].values()
    pod["queue"] = "\x1b[2J" + "q" * 60
    pod["effective"] |= {"memory": "134911074305", "example.com/a-long-device-name": "2"}
    pod["resize"] = {"state": "deferred", "message": "\x1b[2J" + "word " * 40}
    report["pods"] = {str(n): {**pod, "name": f"{'long-' * 20}{n:05}"} for n in range(70)}
    lines = [part for line in format_occupancy(report, width=80) for part in wrap_line(line, 80)]
    assert max(map(display_width, lines)) <= 80
    assert "\x1b[2J" not in "".join(lines)
    assert all(head in lines[2] for head in ("QUEUE", "DESIRED", "ALLOCATED", "EFFECTIVE"))


@pytest.mark.parametrize(
    ("actual", "last_heads", "sizes"),
    [
        ("6100Mi", "ALLOCATED EFFECTIVE NUMA", "6.0 GiB 6.0 GiB 6.0 GiB"),
        ("6110Mi", "ALLOCATED ACTUAL EFFECTIVE", "6100 MiB 6100 MiB 6110 MiB 6100 MiB"),
    ],
)
def test_narrow_table_keeps_the_queue_and_every_size_that_differs(actual: str, last_heads: str, sizes: str) -> None:
    report = json.loads((REFERENCE / "report.sample.json").read_text())
    (pod,) = report["pods"].values()
    pod |= {key: {"memory": "6100Mi"} for key in ("requested", "allocated", "effective")}
    pod |= {"actual": {"memory": actual}, "queue": "serving", "name": "recommendation-server-7d9f8b6c5d-x7k2p"}
    head, row = (
        " ".join(re.sub(r"\x1b\[\d+m", "", each).split()) for each in list(format_occupancy(report, width=80))[2:4]
    )
    assert head == f"POD QUEUE RESOURCE DESIRED {last_heads}"
    assert f"-x7k2p serving memory {sizes}" in row


@pytest.mark.long
def test_watch_of_a_pod_prints_the_mistake_in_its_edit(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("db", pod_text("db", "1"))
        agent.until_pod("db")
        command = [sys.executable, "-m", "pinfold", "occupancy", "db", "-w", "--socket", agent.directory / "node.sock"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert process.stdout.readline()
                agent.manifest("db", pod_text("db", "2", memory="2GB"))
                assert "2GB" in next(line for line in process.stdout if line.startswith("problem"))
            finally:
                process.terminate()
