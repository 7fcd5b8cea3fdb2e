"""`pinfold config show` and `pinfold config check`: the effective configuration and its effect on pods."""

import json
from pathlib import Path

import pytest
import yaml

from pinfold.commands.cli import main
from pinfold.config.schema import POLICIES
from pinfold.policies.topologymanager.options import TopologyPolicyName
from tests.harness.agents import TWO_SOCKETS
from tests.topology.sysfs.sysfs_machines import FIXTURES


def run(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str, str]:
    with pytest.raises(SystemExit) as ended:
        main(["config", *words])
    captured = capsys.readouterr()
    assert isinstance(ended.value.code, int)
    return ended.value.code, captured.out, captured.err


def test_changed_flag_omits_default_values(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    file = tmp_path / "config.yaml"
    file.write_text("cpuManagerPolicy: static\nhttp:\n  port: 9300\n")
    assert run(capsys, "show", "--changed", "--config", str(file))[1].splitlines() == [
        f'cpuManagerPolicy: "static"  # {file}:1',
        f"http.port: 9300  # {file}:3",
    ]
    found = json.loads(run(capsys, "show", "--changed", "--config", str(file), "-o", "json")[1])
    assert found["values"] == {"cpuManagerPolicy": "static", "http.port": 9300}


def test_show_changed_includes_enabled_section_with_only_default_values(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    file = tmp_path / "config.yaml"
    file.write_text("enforcement:\n  nri: {}\n")
    assert run(capsys, "show", "--changed", "--config", str(file))[1] == f"enforcement.nri: {{}}  # {file}:2\n"


def test_policy_name_with_wrong_case_gets_a_suggestion(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    file = tmp_path / "config.yaml"
    file.write_text("http:\n  port: 9300\ncpuManagerPolicy: Static\n")
    status, _, err = run(capsys, "check", "--config", str(file))
    assert status == 2
    assert f'{file}:3: cpuManagerPolicy: unknown policy: "Static"; did you mean static?' in err


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ((), "cpuManagerPolicy is none: no container gets exclusive CPUs"),
        (
            ("cpuManagerPolicy=static", "reservedSystemCPUs=0-31"),
            "all 32 CPUs are reserved: no container gets exclusive CPUs",
        ),
        (("cpuManagerPolicy=static", "reservedSystemCPUs=0"), ""),
    ],
    ids=["no policy", "all reserved", "some assignable"],
)
def test_config_check_reports_when_no_pod_can_be_pinned(
    capsys: pytest.CaptureFixture[str], settings: tuple[str, ...], why: str, tmp_path, monkeypatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))  # hides the user's trial agents
    flags = [word for setting in settings for word in ("--set", setting)]
    status, out, _ = run(capsys, "check", "--sysroot", str(FIXTURES / "two-socket-smt"), *flags)
    assert status == 0
    assert (why in out.splitlines()) == bool(why)
    assert ("no container gets" in out) == bool(why)


def test_config_schema_lists_every_topology_manager_policy() -> None:
    assert POLICIES["topologyManagerPolicy"] == tuple(TopologyPolicyName)


@pytest.mark.long(light=True)
def test_check_of_a_capture_reads_its_kubelet_and_not_that_of_this_node(capsys, tmp_path) -> None:
    def write_kubelet_config(root, setting):
        (root / "var/lib/kubelet").mkdir(parents=True)
        head = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration"
        (root / "var/lib/kubelet/config.yaml").write_text(f"{head}\n{setting}\n")

    here, capture, file = tmp_path / "here", tmp_path / "capture", tmp_path / "config.yaml"
    capture.mkdir()
    for name in ("sys", "proc"):
        (capture / name).symlink_to(TWO_SOCKETS / name)
    write_kubelet_config(here, "cgroupsPerQOS: false")
    file.write_text(json.dumps({"node": {"root": str(here)}, "sources": {"pods": {}}}))
    for machine in (f"--sysroot={capture}", "--sample"):
        status, _, warnings = run(capsys, "check", f"--config={file}", machine)
        assert (status, warnings) == (0, "")
    write_kubelet_config(capture, "cgroupsPerQOS: false")
    assert "cgroupsPerQOS: false" in run(capsys, "check", f"--config={file}", f"--sysroot={capture}")[2]


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("machine", "threshold", "expected"),
    [
        ("two-socket-smt", "4Gi", {0: "2Gi", 1: "2Gi"}),
        ("two-socket-smt", "101Mi", {0: "51Mi", 1: "50Mi"}),
        ("two-socket-smt", "1Mi", {0: "1Mi"}),
        pytest.param("gb200-like", "4Gi", {0: "2Gi", 1: "2Gi"}, id="not in the memory of a GPU"),
        ("hybrid-p-e-cores", "4Gi", {0: "4Gi"}),
    ],
)
def test_suggested_reserved_memory_is_divided_among_numa_nodes(capsys, tmp_path, machine, threshold, expected) -> None:
    file = tmp_path / "config.yaml"
    file.write_text(f"memoryManagerPolicy: Static\nevictionHard: {{memory.available: {threshold}}}\n")
    check = ("check", f"--config={file}", f"--sysroot={FIXTURES / machine}")
    setting = run(capsys, *check)[2].split("`")[1]
    entries = yaml.safe_load(setting)["reservedMemory"]
    assert {entry["numaNode"]: entry["limits"]["memory"] for entry in entries} == expected
    file.write_text(file.read_text() + setting)
    assert run(capsys, *check)[0] == 0


def test_check_omits_a_reserved_resource_whose_capacity_is_unknown(capsys, tmp_path) -> None:
    file = tmp_path / "config.yaml"
    file.write_text('kubeReserved: {cpu: 80m, memory: 1Gi, ephemeral-storage: 41Gi, pid: "1000"}')
    lines = run(capsys, "check", f"--config={file}", "--sample")[1].splitlines()
    assert [line.partition(":")[0] for line in lines if ": reserved " in line] == ["cpu", "memory"]
