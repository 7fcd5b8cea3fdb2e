"""The pod-level page shows the real output of its commands, and the agent makes the same allocations."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
import yaml

from agent.cli import main
from tests.agents import TWO_SOCKETS, running
from tests.docs.pages import ROOT, fenced

PAGE, EXAMPLES = ROOT / "docs/concepts/pod-level.md", ROOT / "examples/pod-level"
SCOPES = dict(zip(("pod", "container"), zip(fenced(PAGE, "sh"), fenced(PAGE, "text")[1:], strict=True), strict=True))


def run(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[object, str]:
    with pytest.raises(SystemExit) as ended:
        main(list(words))
    return ended.value.code, capsys.readouterr().out


@pytest.mark.parametrize("scope", SCOPES)
def test_commands_print_what_the_page_shows(
    scope: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    command, shown = SCOPES[scope]
    status, out = run(capsys, *shlex.split(command)[1:])
    assert status == 0
    assert [part for part in shown.split("...\n") if part not in out] == []
    _, out = run(capsys, "config", "check", *shlex.split(command)[3:])
    assert f"pod-level allocation: {'on' if scope == 'pod' else 'off'}" in out
    assert "topologyManagerScope: pod" in out


@pytest.mark.parametrize(
    ("policy", "reason"), [("best-effort", "EmptyPodSharedPoolError"), ("restricted", "TopologyAffinityError")]
)
def test_example_pod_is_rejected_if_one_container_takes_all_pod_cpus(
    policy: str, reason: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    file = tmp_path / "pods.yaml"
    file.write_text((EXAMPLES / "pods.yaml").read_text().replace('{cpu: "4", memory: 6Gi}', '{cpu: "6", memory: 6Gi}'))
    node = ("--config", str(EXAMPLES / "scope-pod.yaml"), "--sysroot", str(TWO_SOCKETS))
    status, out = run(capsys, "explain", str(file), *node, "--set", f"topologyManagerPolicy={policy}")
    assert (status, out.splitlines()[1].split(":")[0].strip()) == (1, reason)
    assert run(capsys, "explain", "--lint", str(file))[0] == 1


@pytest.mark.long
@pytest.mark.parametrize("scope", SCOPES)
def test_agent_allocations_match_the_documented_example(
    scope: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    with running(tmp_path, **yaml.safe_load((EXAMPLES / f"scope-{scope}.yaml").read_text())) as agent:
        agent.manifest("pods", (EXAMPLES / "pods.yaml").read_text())
        pods = agent.until_pod("pipeline")["pods"]
        _, out = run(capsys, "status", "--socket", str(tmp_path / "control.sock"))
    for container in (each for pod in pods for each in pod["containers"]):
        assert f"  {container['name']}  CPUs {container['cpus']} (" in SCOPES[scope][1]
    assert [pod["notPinned"] for pod in pods] == ["", ""]
    assert ("default/pipeline shares CPUs: " in out and "topologyManagerScope: pod" in out) == (scope == "container")
