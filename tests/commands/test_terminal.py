"""The commands in a real pseudo-terminal, with a real agent on a machine with 256 CPUs, 8 NUMA nodes and 70 pods."""

import ast
import inspect
import os
import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from pinfold.commands.cli import COMMANDS, main
from tests.harness.agents import Agent, pod_text, running
from tests.harness.terminal import PINFOLD, in_terminal, too_wide
from tests.topology.sysfs.sysfs_tree import regular, write_tree

ROOT = Path(__file__).resolve().parents[2]
QUEUES = str(ROOT / "examples/queues/cluster.yaml")
PINNED = [f"checkout-service-backend-7d9f8b6c5d-p{number:04}" for number in range(24)]
SHARED = [f"recommendation-engine-frontend-canary-5c6b7d8f9-s{number:04}" for number in range(45)]
FORGED = "a\x1b[2J\nforged\u2028forged"


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory = tmp_path_factory.mktemp("terminal")
    machine = write_tree(directory / "machine", regular(2, 4, 1, 16, 2, near_siblings=False, memory_kib=64 << 20))
    with running(
        directory,
        node={"root": str(machine), "kubeletRoot": str(directory / "kubelet")},
        reservedSystemCPUs="0,128",
        topologyManagerPolicy="single-numa-node",
        memoryManagerPolicy="Static",
        reservedMemory=[{"numaNode": 0, "limits": {"memory": "1124Mi"}}],
        systemReserved={"memory": "1Gi"},
        evictionHard={"memory.available": "100Mi"},
    ) as agent:
        for name in (*PINNED, *SHARED):
            agent.manifest(name, pod_text(name, "9" if name in PINNED else ""))
        agent.until(lambda status: len(status["pods"]) == 69)
        agent.manifest("big", pod_text("big", "12"))
        agent.until(lambda status: len(status["refused"]) == 1)
        yield agent


@pytest.fixture
def shown(agent: Agent) -> Callable[..., list[str]]:
    """Return a function that runs pinfold in a terminal with this many columns, or in a pipe with None."""
    environment = {**os.environ, "PINFOLD_SOCKET": str(agent.directory / "control.sock")}

    def run(columns: int | None, *words: str) -> list[str]:
        if columns is not None:
            return in_terminal([*PINFOLD, *words], columns, environment)
        done = subprocess.run([*PINFOLD, *words], env=environment | {"COLUMNS": "80"}, capture_output=True, check=False)
        return done.stdout.decode().splitlines()

    return run


def header(lines: list[str], first: str) -> list[str]:
    return next(line for line in lines if line.startswith(f"{first}  ")).split()


@pytest.mark.long
@pytest.mark.parametrize("columns", [60, 80, 200])
def test_status_fits_the_terminal_with_one_line_for_each_pod(shown, columns: int) -> None:
    lines = shown(columns, "status")
    assert too_wide(lines, columns) == []
    rows = [line.split() for line in lines if re.match(r"default/\S+  ", line)]
    assert [row[0][-5:] for row in rows[:-1]] == [name[-5:] for name in (*PINNED, *SHARED)]
    assert {"1-5,129-132", "0"} <= set(rows[0])
    assert {"default/big", "rejected"} <= set(rows[-1])
    assert ("QOS" in header(lines, "POD")) == (columns == 200)


@pytest.mark.long
def test_status_is_complete_in_a_pipe_and_with_wide_output(shown) -> None:
    piped, wide = shown(None, "status"), shown(80, "status", "-o", "wide")
    assert " ".join(header(piped, "POD")) == "POD CONTAINER QOS CPUS KIND NUMA MEMORY KERNEL STATUS AGE INTERFERENCE"
    assert set(header(wide, "POD")) > set(header(piped, "POD"))
    for lines in (piped, wide):
        assert {line.split()[0] for line in lines if line} >= {f"default/{name}" for name in (*PINNED, *SHARED)}
    assert not [line for line in piped if line.startswith(("   ", "(-o wide"))]


@pytest.mark.long
def test_explain_starts_with_what_would_fit_and_shows_only_the_lacking_resource(shown) -> None:
    lines = shown(80, "explain", "default/big")
    assert too_wide(lines, 80) == []
    assert lines[:2] == ["pod default/big  Guaranteed, rejected", "  would fit: cpu 5 instead of 12 for container main"]
    assert lines[5].endswith(" and 21 more")
    assert ("allocated to" in "\n".join(lines), "\n  memory: " in "\n".join(lines)) == (True, False)
    assert "allocated to" in "\n".join(shown(None, "explain", "default/big")).partition("\n  memory: ")[2]


@pytest.mark.long
@pytest.mark.parametrize("words", ["doctor --config", "config check --config", "topology --sysroot"])
def test_prose_wraps_and_keeps_its_words(shown, agent: Agent, words: str) -> None:
    command = [*words.split(), str(agent.directory / ("machine" if "sysroot" in words else "config.yaml"))]
    narrow, broad = shown(60, *command), shown(1000, *command)
    assert [line for line in too_wide(narrow, 60) if " " in re.sub("`.*`", "", line.strip())] == []
    assert len(narrow) > len(broad)
    assert "".join("".join(narrow).split()) == "".join("".join(broad).split())


@pytest.mark.long
@pytest.mark.parametrize("columns", [60, 80])
def test_queue_status_fits_the_terminal_also_with_wide_characters(tmp_path: Path, columns: int) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(Path(QUEUES).read_text().replace("vision", "画像認識と機械学習の研究開発チーム"))
    lines = in_terminal([*PINFOLD, "queues", "status", str(file)], columns)
    assert too_wide([line for line in lines if line.strip() != f"{file}:"], columns) == []  # a path is never split
    assert {"ALLOCATED", "QUOTA", "LIMIT"} <= set(header(lines, "QUEUE"))
    assert any(line.startswith("  画") for line in lines)


@pytest.mark.long
def test_command_in_a_hint_stays_on_one_line(tmp_path: Path) -> None:
    (tmp_path / "empty.yaml").touch()
    lines = in_terminal([*PINFOLD, "queues", "status", str(tmp_path / "empty.yaml")], 60)
    assert re.fullmatch(r" +`kubectl get \S+ -A -o json`", lines[-1])


def run_in_process(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    with pytest.raises(SystemExit):
        main(list(words))
    return "".join(capsys.readouterr())


@pytest.mark.parametrize(
    "words",
    [
        "NAME",
        "--NAME",
        "version NAME",
        "docs NAME",
        "queues NAME",
        "explain --lint FILE",
        "explain --lint MISSING",
        "checkpoint show FILE",
        "checkpoint verify FILE",
        "config check --config MISSING",
        "config check --config FILE",
        "config check --sysroot MACHINE --set NAME=1",
        "config check --sysroot MACHINE --set systemReserved.NAME=1",
        "config show --set node.name=NAME",
        "doctor --set node.root=MISSING --set enforcement.backend=none --set control.socket=MISSING",
        "queues status QUEUES --queue NAME",
        "queues check-resize QUEUES --pod NAME",
        "status --socket MISSING",
        "topology --sysroot MISSING",
        "replay MISSING",
    ],
)
def test_name_cannot_send_an_escape_sequence_or_forge_a_line(
    words: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / f"{FORGED}.yaml"
    file.write_text(pod_text("web"))
    machine = ROOT / "fixtures/sysfs/two-socket-smt"
    values = {"NAME": FORGED, "FILE": file, "MISSING": tmp_path / FORGED, "MACHINE": machine, "QUEUES": QUEUES}
    text = run_in_process(
        capsys, *(re.sub("|".join(values), lambda key: str(values[key[0]]), w) for w in words.split())
    )
    assert re.search(r"a\\(u001b|x1b)\[2J\\nforged\\u2028forged", text)
    assert not re.search("\x1b|[\n\u2028] *forged", text)


def test_each_fault_of_a_configuration_has_its_own_line(capsys: pytest.CaptureFixture[str]) -> None:
    text = run_in_process(capsys, "config", "show", "--set", "first=1", "--set", "second=2")
    assert [("first" in line, "second" in line) for line in text.splitlines()[:2]] == [(True, False), (False, True)]


@pytest.mark.long
def test_each_fault_that_the_agent_finds_in_a_reload_has_its_own_line(shown, agent: Agent) -> None:
    file = agent.directory / "config.yaml"
    valid = file.read_text()
    file.write_text(f'{valid}first: 1\n"second\\nforged": 2\n')
    lines = shown(1000, "config", "reload")
    file.write_text(valid)
    assert [("first" in line, "second\\nforged" in line) for line in lines[:2]] == [(True, False), (False, True)]


def test_only_the_output_module_prints() -> None:
    source = Path(inspect.getfile(main)).parents[1]  # also if the wheel is tested
    printing = {
        path.name
        for path in (source / "support/output.py", *source.glob("commands/*.py"), *source.glob("tools/[dk]*/*.py"))
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("print", "click.echo", "click.secho")
    }
    assert printing == {"output.py"}


def test_help_lists_every_command_under_a_task(capsys: pytest.CaptureFixture[str]) -> None:
    text = run_in_process(capsys, "--help")
    tasks = dict(re.findall(r"^(\w.+):\n((?:  .*\n)+)", text.partition("Options:")[2], re.MULTILINE))
    assert re.findall(r"^  (\S+)", "".join(tasks.values()), re.MULTILINE) == list(COMMANDS)
    assert "  queues " in tasks["Optional parts (alpha; off by default)"]
    assert "occupancy reports" in " ".join(text.split())


@pytest.mark.parametrize(
    ("words", "suggestion"),
    [
        ("stauts", "status"),
        ("occ", "occupancy"),
        ("queues serv", "serve"),
        ("config chek", "check"),
        ("checkpoint verfy", "verify"),
        ("podresources chek", "check"),
        ("help queues simulat", "simulate"),
        ("docs limts", "limits"),
    ],
)
def test_unknown_name_gets_a_suggestion(words: str, suggestion: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert f"did you mean {suggestion}?" in run_in_process(capsys, *words.split())
