"""The pod-level page shows the real output of its commands, and the agent makes the same allocations."""

import json
import shlex
from pathlib import Path

import pytest
import yaml

from pinfold.commands.cli import main
from pinfold.commands.run.directory import copy_sample_machine
from tests.docs.local_guides import local_blocks
from tests.docs.pages import ROOT
from tests.harness.agents import TWO_SOCKETS, running
from tests.systemd.document import matches

EXAMPLES = ROOT / "examples/pod-level"
# The CPUs of each container of the example, by scope.
SCOPES = {
    "pod": {"metrics": "3,19", "server": "1-2,17-18", "backup": "3,19", "decoder": "4-5,20-21", "encoder": "4-5,20-21"},
    "container": {**dict.fromkeys(("metrics", "backup", "decoder", "encoder"), "0,3-16,19-31"), "server": "1-2,17-18"},
}


def run(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[object, str]:
    with pytest.raises(SystemExit) as ended:
        main(list(words))
    return ended.value.code, capsys.readouterr().out


def test_commands_print_what_the_page_shows_without_a_checkout(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    copy_sample_machine(Path("try"))
    (block,) = local_blocks("pod-level.md")
    (*save, _, file), explain = map(shlex.split, block.text.replace("\\\n", "").splitlines())
    Path(file).write_text(run(capsys, *save[1:])[1])
    status, out = run(capsys, *explain[1:])
    assert status == 0
    assert matches(block.output, out), out
    assert "pod-level allocation: on" in run(capsys, "config", "check", *explain[3:])[1]
    assert (
        "pod-level allocation: off"
        in run(capsys, "config", "check", *explain[3:], "--set", "topologyManagerPolicy=none")[1]
    )


@pytest.mark.parametrize(("index", "qos"), [(0, "Burstable"), (1, "Guaranteed")], ids=["one requests", "none requests"])
def test_omitted_pod_requests_default_to_the_limits_only_if_no_container_has_requests(
    index: int, qos: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    pod = list(yaml.safe_load_all((EXAMPLES / "pods.yaml").read_text()))[index]
    del pod["spec"]["resources"]["requests"]
    (tmp_path / "pod.yaml").write_text(yaml.safe_dump(pod))
    node = ("--config", str(EXAMPLES / "scope-pod.yaml"), "--sysroot", str(TWO_SOCKETS))
    _, out = run(capsys, "explain", str(tmp_path / "pod.yaml"), *node, "-o", "json")
    assert [each["qos"] for each in json.loads(out)] == [qos]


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
    assert status == 1
    assert f"\n  {reason}: " in out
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
    assert {each["name"]: each["cpus"] for pod in pods for each in pod["containers"]} == SCOPES[scope]
    assert [pod["notPinned"] for pod in pods] == ["", ""]
    assert ("default/pipeline shares CPUs: " in out and "topologyManagerScope: pod" in out) == (scope == "container")
