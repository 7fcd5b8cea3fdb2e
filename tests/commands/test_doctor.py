"""`pinfold doctor`: its checks, output formats and exit status."""

import json
import socket
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from pinfold.commands.doctor import command
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.enforcement.runtime.sandbox_runtime import sandbox_runtime
from tests.harness.agents import TWO_SOCKETS
from tests.harness.files import copy_fixture
from tests.pods.sources.pods_service import Kubelet, serving
from tests.support.kube.servers import pod_list, served


def config(directory: Path, **values: object) -> list[str]:
    path = directory / "config.yaml"
    paths = {
        "node": {"root": str(TWO_SOCKETS), "kubeletRoot": str(directory / "kubelet")},
        "state": {"directory": str(directory)},
        "podResources": {"socket": str(directory / "kubelet.sock")},
        "control": {"socket": str(directory / "control.sock")},
        "nodeService": {"socket": ""},
        "http": {"port": 0},
        "enforcement": {"backend": "none"},
    }
    path.write_text(yaml.safe_dump({**paths, **values}))
    return ["--config", str(path)]


def test_healthy_node_passes(tmp_path: Path) -> None:
    result = CliRunner().invoke(
        command, config(tmp_path, cpuManagerPolicy="static", reservedSystemCPUs="0,16"), standalone_mode=False
    )
    assert "pinfold can run on this node" in result.output
    assert result.return_value == 0


def test_failure_is_reported_with_a_hint_and_exit_status(tmp_path: Path) -> None:
    with served(lambda asked, to: to.json({"message": "no"}, 403)) as server:
        sources = {"kubelet": {"url": server.url}}
        flags = config(tmp_path, sources=sources, cpuManagerPolicy="static", reservedSystemCPUs="99")
        result = CliRunner().invoke(command, flags, standalone_mode=False)
    assert result.return_value == 1
    assert "unknown CPU ID: 99" in result.output
    assert "HTTP 403: no" in result.output
    assert "-> permission denied: check the account's RBAC rules" in result.output
    assert "2 failures" in result.output


@pytest.mark.long(light=True)
@pytest.mark.parametrize("is_published", [False, True])
def test_doctor_says_why_a_machine_with_sparse_numa_ids_gets_no_pods(tmp_path: Path, is_published: bool) -> None:
    root = tmp_path / "machine"
    copy_fixture(TWO_SOCKETS, root)
    nodes = root / "sys/devices/system/node"
    (nodes / "node1").rename(nodes / "node8")
    for each in (*nodes.glob("has_*"), nodes / "online", nodes / "possible"):
        each.write_text("0,8\n")
    with served(lambda asked, to: to.json(pod_list())) as server:
        reports, sources = {"kubernetes": {"sparseNUMAIds": is_published}}, {"apiserver": {"url": server.url}}
        flags = config(tmp_path, node={"root": str(root)}, reports=reports, sources=sources)
        findings = json.loads(CliRunner().invoke(command, [*flags, "-o", "json"], standalone_mode=False).output)
    hints = [each["hint"] for each in findings["findings"] if "NUMA IDs 0, 8 have gaps" in each["text"]]
    assert ["pinfold's scheduler binds no pinned pod" in each for each in hints] == [True] * (not is_published)


def test_doctor_supports_json_output(tmp_path: Path) -> None:
    with served(lambda asked, to: to.json(pod_list())) as server:
        sources = {"kubelet": {"url": server.url}, "apiserver": {"url": server.url}}
        result = CliRunner().invoke(command, [*config(tmp_path, sources=sources), "-o", "json"], standalone_mode=False)
    answer = json.loads(result.output)
    assert answer["ok"] is True
    assert {"check": "source", "level": "ok", "text": "sources.apiserver is reachable", "hint": ""} in answer[
        "findings"
    ]


@pytest.mark.long(light=True)
def test_doctor_probes_the_kubelet_pods_api_socket(tmp_path: Path) -> None:
    path, root = tmp_path / "pods.sock", tmp_path / "machine"
    copy_fixture(TWO_SOCKETS, root)
    flags = config(tmp_path, sources={"pods": {"socket": str(path)}}, node={"root": str(root)})
    result = CliRunner().invoke(command, flags, standalone_mode=False)
    assert "the kubelet is not running; pinfold will wait for it" in result.output
    assert result.return_value == 0
    (root / "proc/7").mkdir()
    (root / "proc/7/comm").write_text("kubelet\n")
    result = CliRunner().invoke(command, flags, standalone_mode=False)
    assert f"pods: {path}: no such socket" in result.output
    assert "featureGates: {PodsAPI: true}" in result.output
    assert result.return_value == 1
    with serving(path, Kubelet()):
        result = CliRunner().invoke(command, flags, standalone_mode=False)
    assert "pods is reachable" in result.output
    assert result.return_value == 0


def test_other_cpu_pinning_programs_are_reported(tmp_path: Path) -> None:
    root = tmp_path / "machine"
    copy_fixture(TWO_SOCKETS, root)
    for pid, name, words in (
        (1, "systemd", ["/sbin/init"]),
        (7, "kubelet", ["/usr/bin/kubelet", "--cpu-manager-policy", "static"]),
        (8, "koordlet", ["koordlet"]),
        (9, "pinfold", ["/usr/bin/python3", "/usr/local/bin/pinfold", "run"]),
        (10, "pinfold", ["/usr/bin/python3", "/usr/local/bin/pinfold", "run"]),
    ):
        (root / f"proc/{pid}").mkdir()
        (root / f"proc/{pid}/comm").write_text(f"{name}\n")
        (root / f"proc/{pid}/cmdline").write_text("\0".join([*words, ""]))
    (tmp_path / "pinfold_state.pid").write_text("10\n")  # the PID of the agent that is being diagnosed
    ScriptedV2(tmp_path / "cgroup")
    backend = {"backend": "cgroup", "cgroupRoot": str(tmp_path / "cgroup"), "systemd": "none"}
    flags = config(tmp_path, node={"root": str(root)}, enforcement=backend)
    result = CliRunner().invoke(command, flags, standalone_mode=False)
    lines = [line for line in result.output.splitlines() if line.split()[1:2] in (["kubelet"], ["services"])]
    assert [line.split()[0] for line in lines] == ["failure", "warning", "warning"]
    assert "the kubelet's --cpu-manager-policy (process 7): the kubelet runs with cpuManagerPolicy static" in lines[0]
    assert "koordlet is running (process 8)" in lines[1]
    assert "pinfold is running (process 9): it is a second pinfold" in lines[2]
    assert result.return_value == 1


EXPORTER = "/workspace/app --sysfs-root=/host/sys --podresources-socket="
KUBELET_SOCKET = "/var/lib/kubelet/pod-resources/kubelet.sock"


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("exporter", "kubelet_policy", "is_reported"),
    [
        (EXPORTER + KUBELET_SOCKET, "none", True),
        ("/usr/bin/numa-placement-exporter", "none", True),
        (f"/workspace/app -podresources-socket {KUBELET_SOCKET} -sysfs-root /sys", "none", True),
        (EXPORTER + KUBELET_SOCKET, "static", False),
        (EXPORTER + "/run/pinfold/pod-resources/kubelet.sock", "none", False),
        (EXPORTER + "/var/run/pinfold/pod-resources//kubelet.sock", "none", False),
        (f"/usr/bin/nfd-topology-updater -podresources-socket={KUBELET_SOCKET}", "none", False),
        ("/workspace/app --scheduler-name=kai-scheduler", "none", False),
    ],
)
def test_doctor_reports_an_exporter_that_overwrites_the_placement_annotations(
    tmp_path, exporter, kubelet_policy, is_reported
):
    root = copy_fixture(TWO_SOCKETS, tmp_path / "root")
    for pid, line in ((7, f"/usr/bin/kubelet --cpu-manager-policy {kubelet_policy}"), (8, exporter)):
        (root / f"proc/{pid}").mkdir()
        (root / f"proc/{pid}/comm").write_text(Path(line.split()[0]).name[:15] + "\n")
        (root / f"proc/{pid}/cmdline").write_text("\0".join([*line.split(), ""]))
    flags = config(tmp_path, node={"root": str(root)}, podResources={})
    output = CliRunner().invoke(command, [*flags, "-o", "json"], standalone_mode=False).output
    found = [each for each in json.loads(output)["findings"] if each["check"] == "reports"]
    assert [each["level"] for each in found] == ["warning"] * is_reported
    assert all(f"(process 8): it reads {KUBELET_SOCKET}" in each["text"] for each in found)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("isolated", "key", "warning"),
    [
        ("4-7", "ignore", "set node.isolatedCPUs: exclusive"),
        ("0,4-7", "exclusive", "reserve CPUs that are not isolated"),
        ("4-7", "exclusive", ""),
        ("", "ignore", ""),
    ],
)
def test_doctor_warns_when_isolcpus_conflicts_with_the_configuration(
    tmp_path: Path, isolated: str, key: str, warning: str
) -> None:
    root = copy_fixture(TWO_SOCKETS, tmp_path / "root")
    (root / "sys/devices/system/cpu/isolated").write_text(f"{isolated}\n")
    node = {"root": str(root), "isolatedCPUs": key}
    flags = config(tmp_path, node=node, cpuManagerPolicy="static", reservedSystemCPUs="0,16")
    output = CliRunner().invoke(command, flags, standalone_mode=False).output
    assert warning in output if warning else "node.isolatedCPUs" not in output


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("handler", "changes", "expected"),
    [
        ("kata-qemu", {}, ("ok", "1 sandboxed container")),
        ("kata-qemu", {"nri": None}, ("warning", "without NRI")),
        ("kata-qemu", {"runtimeEndpoint": ""}, ("warning", "cannot be updated")),
        ("", {}, ("warning", "no container's runtime handler matches")),
        ("", {"sandboxedHandlers": [""]}, ("ok", "1 sandboxed container")),
    ],
)
def test_doctor_names_what_kata_and_kubevirt_lack_before_the_migration(tmp_path, handler, changes, expected):
    root = tmp_path / "machine"
    for pid, program in ((7, "/opt/kata/bin/containerd-shim-kata-v2"), (8, "virt-handler")):
        (root / f"proc/{pid}").mkdir(parents=True)
        (root / f"proc/{pid}/cmdline").write_text(f"{program}\0")
    (root / "sys").symlink_to(TWO_SOCKETS / "sys")
    (tmp_path / "kubelet").mkdir()
    (tmp_path / "kubelet/cpu_manager_state").write_text('{"policyName":"static","defaultCpuSet":"0-31","checksum":1}')
    with (
        served(lambda asked, to: to.json(pod_list())) as server,
        sandbox_runtime(tmp_path / "cri.sock") as runtime,
        socket.create_server(str(tmp_path / "nri.sock"), family=socket.AF_UNIX),
    ):
        runtime.add("vm", handler, app="1")
        enforcement = {
            "cgroupRoot": str(ScriptedV2(tmp_path / "cgroup").root),
            "systemd": "none",
            "onKubeletPolicy": "observe",
            "runtimeEndpoint": runtime.socket,
            "nri": {"socket": str(tmp_path / "nri.sock")},
        }
        node = {"root": str(root), "kubeletRoot": str(tmp_path / "kubelet")}
        sources = {"kubelet": {"url": server.url}}
        flags = config(tmp_path, node=node, sources=sources, enforcement=enforcement | changes)
        output = CliRunner().invoke(command, [*flags, "-o", "json"], standalone_mode=False).output
    (finding,) = (finding for finding in json.loads(output)["findings"] if finding["check"] == "sandboxes")
    assert finding["level"] == expected[0]
    assert expected[1] in finding["text"]
    assert "virt-handler is running" in output


@pytest.mark.parametrize(("first_process", "expected"), [("systemd", []), ("pinfold", ["sandboxes", "services"])])
def test_doctor_says_that_it_cannot_look_for_kata_in_a_pod_without_host_pid(tmp_path, first_process, expected):
    root = tmp_path / "machine"
    (root / "proc/1").mkdir(parents=True)
    (root / "proc/1/comm").write_text(f"{first_process}\n")
    (root / "sys").symlink_to(TWO_SOCKETS / "sys")
    enforcement = {"cgroupRoot": str(ScriptedV2(tmp_path / "cgroup").root), "systemd": "none"}
    node = {"root": str(root), "kubeletRoot": str(tmp_path / "kubelet")}
    flags = config(tmp_path, node=node, enforcement=enforcement)
    output = CliRunner().invoke(command, [*flags, "-o", "json"], standalone_mode=False).output
    findings = json.loads(output)["findings"]
    assert [finding["check"] for finding in findings if "hides the node's processes" in finding["text"]] == expected
