"""`pinfold explain --offline` and `--lint`: placement, rejection reasons and manifest mistakes."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from pinfold.checkpoints.formats.state import encode
from pinfold.commands.cli import main
from pinfold.support.parsing.documents import MAX_BYTES
from tests.commands.explaining import STATIC
from tests.harness.agents import pod_text
from tests.harness.states import small_state
from tests.topology.sysfs.sysfs_machines import FIXTURES


def run(capsys: pytest.CaptureFixture[str], *args: str) -> tuple[int, str]:
    with pytest.raises(SystemExit) as exit_info:
        main(["explain", *args])
    assert isinstance(exit_info.value.code, int)
    return exit_info.value.code, capsys.readouterr().out


def manifest(path: Path, *cpus: str, budget: str = "") -> str:
    """Write a manifest with one Guaranteed pod for each CPU count.

    budget: the pod-level CPU request.
    """
    documents = []
    for number, amount in enumerate(cpus):
        spec: dict[str, Any] = {
            "containers": [{"name": "main", "image": "x", "resources": {"limits": {"cpu": amount, "memory": "1Gi"}}}]
        }
        if budget:
            spec["resources"] = {key: {"cpu": budget, "memory": "2Gi"} for key in ("requests", "limits")}
            spec["containers"].append({"name": "log", "image": "x"})
        metadata = {"name": f"pod-{number}"}
        documents.append({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    path.write_text(yaml.safe_dump_all(documents))
    return str(path)


def test_explain_shows_cpus_and_allocation_rule_for_an_admitted_pod(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    status, out = run(capsys, *STATIC, manifest(tmp_path / "web.yaml", "4"))
    assert status == 0
    lines = out.splitlines()
    assert lines[0] == "pod default/pod-0  Guaranteed, admitted"
    assert lines[1].startswith("  main  CPUs ")
    assert "  rule: topologyManagerPolicy single-numa-node found a preferred NUMA alignment" in lines
    assert any(line.startswith("    NUMA 0: ") and "14 of 14 assignable CPUs free" in line for line in lines)


def test_pods_in_one_file_are_admitted_in_order(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    status, out = run(capsys, *STATIC, "-o", "json", manifest(tmp_path / "web.yaml", "14", "16", "4"))
    first, second, third = json.loads(out)
    assert status == 1
    assert (first["admitted"], second["admitted"], third["admitted"]) == (True, True, False)
    assert third["podsInTheWay"] == ["default/pod-0", "default/pod-1"]
    held = {owner for resource in third["resources"] for node in resource["nodes"] for owner in node["held"]}
    assert held == {"default/pod-0", "default/pod-1"}
    assert third["rule"].startswith("topologyManagerPolicy single-numa-node requires all resources on a single")


def test_earlier_pods_in_a_file_consume_node_allocatable_resources(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    status, out = run(capsys, *STATIC[:2], "-o", "json", manifest(tmp_path / "web.yaml", "20", "20"))
    assert status == 1
    assert [each["reason"] for each in json.loads(out)] == ["", "OutOfcpu"]
    assert json.loads(out)[1]["rule"].startswith("the pod must fit the node's allocatable")


def test_state_file_may_exceed_the_manifest_size_limit(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """The size limit for manifests does not apply to state files."""
    state = tmp_path / "pinfold_state"
    state.write_bytes(encode(small_state(pods=1, note="x" * MAX_BYTES)))
    (tmp_path / "web.yaml").write_text(pod_text("web", "4"))
    question = (*STATIC, "--state", str(tmp_path), str(tmp_path / "web.yaml"))
    status, _ = run(capsys, *question)
    assert status == 0
    state.write_bytes(state.read_bytes()[:MAX_BYTES])
    with pytest.raises(SystemExit) as exit_info:
        main(["explain", *question])
    assert exit_info.value.code == 2
    assert f"error: {state}: " in capsys.readouterr().err


def test_lint_gives_advice_without_reading_the_machine_topology(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    status, out = run(capsys, "--lint", manifest(tmp_path / "web.yaml", "2", budget="2"))
    assert status == 1
    assert "[empty-shared-pool]" in out
    assert "error: spec.resources.requests[cpu]" in out
    assert "increase cpu in .spec.resources" in out


def test_lint_finds_no_problems_in_a_valid_file(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    status, out = run(capsys, "--lint", manifest(tmp_path / "web.yaml", "2"))
    assert (status, out.strip().endswith("pod default/pod-0: no problems found")) == (0, True)


@pytest.mark.parametrize(("policy", "status"), [("none", 0), ("best-effort", 1)])
def test_lint_and_explain_use_the_same_settings(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, policy: str, status: int
) -> None:
    """The topology manager scope has an effect only if a topology policy is set."""
    file = manifest(tmp_path / "web.yaml", "2", budget="2")
    settings = [
        "topologyManagerScope=pod",
        f"topologyManagerPolicy={policy}",
        "cpuManagerPolicy=static",
        "reservedSystemCPUs=0",
    ]
    flags = [word for setting in settings for word in ("--set", setting)]
    assert run(capsys, "--lint", *flags, file)[0] == status
    found, out = run(capsys, "--sysroot", str(FIXTURES / "two-socket-smt"), *flags, file)
    assert found == status
    assert ("topologyManagerScope `pod` has no effect" in out) is (policy == "none")


def test_lint_uses_the_given_configuration(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    file = manifest(tmp_path / "web.yaml", "2", budget="2")
    gate = "featureGates={PodLevelResourceManagers: false}"
    status, out = run(capsys, "--lint", "-o", "json", "--set", gate, file)
    assert status == 0
    [pod] = json.loads(out)
    assert [finding["rule"] for finding in pod["findings"]] == ["managers-gate-off"]
    assert pod["place"].endswith("web.yaml:1")


def test_lint_reports_an_unreadable_file(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert run(capsys, "--lint", str(tmp_path / "absent.yaml"))[0] == 2


@pytest.mark.parametrize(
    ("name", "status"),
    [("absent.yaml", 2), ("absent.json", 2), ("./some/where", 2), ("team-a/web", 3), ("web", 3), ("web.v2", 3)],
)
def test_missing_file_is_not_treated_as_a_pod_name(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, name: str, status: int
) -> None:
    """Exit status 2 means a missing file; 3 means that the argument is a pod name and no agent is running."""
    assert run(capsys, "--socket", str(tmp_path / "nobody.sock"), name)[0] == status


@pytest.mark.parametrize("options", [STATIC, ("--lint",)], ids=["offline", "lint"])
@pytest.mark.parametrize("text", ["", "apiVersion: v1\nkind: List\nitems: []\n"], ids=["empty", "an empty list"])
def test_file_without_pods_is_an_error(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, options: tuple[str, ...], text: str
) -> None:
    path = tmp_path / "web.yaml"
    path.write_text(text)
    with pytest.raises(SystemExit) as exit_info:
        main(["explain", *options, str(path)])
    assert exit_info.value.code == 2
    assert f"{path}: no pod found" in capsys.readouterr().err


@pytest.mark.parametrize("mode", ["--lint", "--offline"])
@pytest.mark.parametrize(
    ("setting", "is_warned"),
    [
        ("enforcement.podQuota=kubelet", True),
        ("enforcement.podQuota=strict", False),
        ("cpuCFSQuota=false", False),
        ("featureGates.DisableCPUQuotaWithExclusiveCPUs=false", False),
    ],
)
def test_pod_that_can_exceed_its_limit_is_reported_with_a_larger_budget(capsys, tmp_path, mode, setting, is_warned):
    def sizes(memory):
        return {"requests": {"cpu": "4", "memory": memory}, "limits": {"cpu": "4", "memory": memory}}

    containers = [{"name": "main", "image": "db", "resources": sizes("1Gi")}, {"name": "proxy", "image": "proxy"}]
    spec = {"resources": sizes("2Gi"), "containers": containers}
    (file := tmp_path / "db.json").write_text(
        json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db"}, "spec": spec})
    )
    status, out = run(capsys, mode, *STATIC[2 if mode == "--lint" else 0 :], "--set", setting, str(file))
    assert status == 0
    assert ("the pod can exceed its CPU limit of 4: its exclusive CPUs leave nothing for proxy" in out) is is_warned
    assert ("raise the CPU request and limit in spec.resources to 5" in out) is is_warned
