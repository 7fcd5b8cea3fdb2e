"""`pinfold status` with a running agent: tables, filters, pod name forms and output formats."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import yaml

from pinfold.commands.cli import main
from pinfold.commands.common.pod_arguments import is_file_argument
from pinfold.commands.status import format_node_status
from pinfold.support.parsing.documents import MAX_BYTES
from tests.harness.agents import Agent, pod_text, running


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with running(tmp_path_factory.mktemp("status")) as agent:
        agent.manifest("db", pod_text("db", "2"))
        agent.until_pod("db")
        agent.manifest("web", pod_text("web"))
        agent.manifest("big", pod_text("big", "64"))
        agent.until(lambda status: len(status["pods"]) + len(status["refused"]) == 3)
        yield agent


@pytest.fixture
def invoke(
    agent: Agent, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Callable[..., tuple[int, str, str]]:
    monkeypatch.setenv("PINFOLD_SOCKET", str(agent.directory / "control.sock"))

    def run(*words: str) -> tuple[int, str, str]:
        with pytest.raises(SystemExit) as ended:
            main(list(words))
        captured = capsys.readouterr()
        assert isinstance(ended.value.code, int)
        return ended.value.code, captured.out, captured.err

    return run


def rows(text: str) -> dict[str, list[str]]:
    """Return the table's pod rows, as a mapping from the first cell to the remaining cells."""
    return {words[0]: words[1:] for line in text.splitlines() if "/" in (words := line.split() or [""])[0]}


def test_status_prints_the_cpus_of_each_container(invoke) -> None:
    status, out, _ = invoke("status")
    assert status == 0
    assert out.startswith("ready  CPU policy static")
    assert rows(out)["default/db"][:5] == ["main", "Guaranteed", "1,17", "exclusive", "0"]
    assert "default/big rejected: UnexpectedAdmissionError: " in out


@pytest.mark.parametrize(
    ("words", "pods"),
    [
        (("db",), ["default/db"]),
        (("pod/db", "default/web"), ["default/db", "default/web"]),
        (("--exclusive",), ["default/db"]),
        (("--rejected",), ["default/big"]),
        (("--refused",), ["default/big"]),
        (("-n", "default"), ["default/db", "default/web", "default/big"]),
        (("-n", "other"), []),
    ],
    ids=" ".join,
)
def test_filters_select_the_requested_pods(invoke, words: tuple[str, ...], pods: list[str]) -> None:
    assert invoke("status", "-o", "name", *words)[1].splitlines() == pods
    found = json.loads(invoke("status", "-o", "json", *words)[1])
    assert [f"{pod['namespace']}/{pod['name']}" for pod in (*found["pods"], *found["refused"])] == pods


def test_pods_can_be_selected_by_manifest_file(invoke, tmp_path: Path) -> None:
    file = tmp_path / "web.yaml"
    file.write_text(pod_text("web"))
    assert invoke("status", "-o", "name", "-f", str(file))[1] == "default/web\n"


def test_status_shows_cpus_allocated_to_an_unknown_pod(invoke) -> None:
    status = json.loads(invoke("status", "-o", "json")[1])
    assert "no source" not in "".join(format_node_status(status))
    status["numa"][0]["held"].append({"pod": "unknown/uid-a", "cpus": "6-7"})
    assert "unknown/uid-a is allocated CPUs 6-7; no pod source has reported this pod yet" in format_node_status(status)


def test_yaml_output_matches_json_output(invoke) -> None:
    assert yaml.safe_load(invoke("status", "-o", "yaml")[1]) == json.loads(invoke("status", "-o", "json")[1])


@pytest.mark.parametrize("command", ["status", "explain"])
def test_misspelled_pod_name_gets_a_suggestion(invoke, command: str) -> None:
    status, _, err = invoke(command, "bd")
    assert status == 2
    assert "pod default/bd not found on this node" in err
    assert "did you mean default/db?" in err


@pytest.mark.parametrize("name", ["db", "pod/db", "default/db", "pod/default/db"])
def test_explain_accepts_the_same_pod_name_formats_as_status(invoke, name: str) -> None:
    status, out, _ = invoke("explain", name)
    assert (status, out.splitlines()[0]) == (0, "pod default/db  Guaranteed, admitted")


@pytest.mark.parametrize(("text", "file"), [("-", True), ("web.yaml", True), ("a/b/c", True), ("pod/a/b", False)])
def test_file_paths_are_distinguished_from_pod_names(text: str, file: bool) -> None:
    assert is_file_argument(text) is file


@pytest.mark.long(light=True)
def test_file_above_the_agents_size_limit_is_explained(invoke, tmp_path: Path) -> None:
    """kubectl's output for a whole node can be that large."""
    file = tmp_path / "pods.yaml"
    file.write_text(pod_text("new", "4") + "# " + "x" * MAX_BYTES)
    status, out, err = invoke("explain", "-o", "json", str(file))
    (answer,) = json.loads(out)
    assert (status, answer["admitted"]) == (0, True)
    assert {"default/db"} == {owner for node in answer["resources"][0]["nodes"] for owner in node["held"]}
    assert not err


@pytest.mark.long(light=True)
def test_status_starts_without_importing_the_policies_or_yaml():
    program = "import sys, pinfold.commands.cli, pinfold.commands.status; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert [name for name in modules if name.startswith(("pinfold.policies", "yaml"))] == []
