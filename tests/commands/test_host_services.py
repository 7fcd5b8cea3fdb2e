"""`pinfold host-services`. If systemd is installed, it also verifies the generated files."""

import json
import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner, Result

from pinfold.commands.host_services import command
from pinfold.config.load import ConfigError
from pinfold.isolation.service_drop_ins import FILE_NAME, HOST_UNITS, MARK
from pinfold.model.cpuset import CPUSet
from pinfold.pins.drop_in_files import HostServicesError
from tests.harness.agents import TWO_SOCKETS, pod_text, running
from tests.harness.files import copy_fixture, fail_rename

V2 = {
    f"system/{unit}.d/{FILE_NAME}": f"{MARK}\n[{part}]\nAllowedCPUs=0,16\n"
    for unit, part in (
        ("system.slice", "Slice"),
        ("user.slice", "Slice"),
        ("machine.slice", "Slice"),
        ("init.scope", "Scope"),
    )
}
V1 = {
    f"system.conf.d/{FILE_NAME}": f"{MARK}\n[Manager]\nCPUAffinity=0,16\n",
    **{
        f"system/{unit}.service.d/{FILE_NAME}": f"{MARK}\n[Service]\nCPUAffinity=0-8191\n"
        for unit in ("containerd", "crio", "docker")
    },
}


class Host:
    """A simulated two-socket host with cgroup v1 or v2 and an /etc/systemd directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.systemd = directory / "systemd"
        self.values: dict[str, Any] = {
            "node": {"root": str(TWO_SOCKETS)},
            "enforcement": {"cgroupRoot": str(directory / "cgroup")},
            "cpuManagerPolicy": "static",
            "reservedSystemCPUs": "0,16",
        }
        self.boot(2)

    def boot(self, version: int) -> None:
        mount = self.directory / "cgroup"
        shutil.rmtree(mount, ignore_errors=True)
        mark = mount / ("cgroup.controllers" if version == 2 else "cpuset/cpuset.cpus")
        mark.parent.mkdir(parents=True)
        mark.write_text("cpuset cpu memory\n" if version == 2 else "0-31\n")

    def run(self, *options: str) -> Result:
        path = self.directory / "config.yaml"
        path.write_text(yaml.safe_dump(self.values))
        words = ["--config", str(path), "--directory", str(self.systemd), *options]
        return CliRunner().invoke(command, words, standalone_mode=False)

    def files(self) -> Mapping[str, str]:
        found = (path for path in self.systemd.rglob("*") if path.is_file())
        return {str(path.relative_to(self.systemd)): path.read_text() for path in found}


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


@pytest.mark.parametrize(("version", "files"), [(2, V2), (1, V1)])
def test_apply_flag_idempotently_writes_the_planned_drop_in_files(
    host: Host, version: int, files: Mapping[str, str]
) -> None:
    host.boot(version)
    planned = host.run("-o", "json")
    assert planned.exception is None, planned.output
    assert not host.files()
    shown = json.loads(planned.output)
    told = {str(Path(each["path"]).relative_to(host.systemd)): each["content"] for each in shown["files"]}
    assert (shown["applied"], told) == (False, files)
    assert "systemctl daemon-re" in host.run("--apply").output
    assert host.files() == files
    before = {path: path.stat().st_mtime_ns for path in host.systemd.rglob("*.conf")}
    assert "nothing to change" in host.run("--apply").output
    assert before == {path: path.stat().st_mtime_ns for path in host.systemd.rglob("*.conf")}
    assert f"{len(files)} files changed" in host.run("--remove").output
    assert not host.files()
    assert not list((host.systemd / "system").iterdir())
    assert "nothing to change" in host.run("--remove").output


def test_slice_keeps_the_cpus_of_a_unit_that_has_no_reserved_cpu(host: Host) -> None:
    root = copy_fixture(TWO_SOCKETS, host.directory / "root")
    host.values["node"]["root"] = str(root)
    (units := root / "etc/systemd/system").mkdir(parents=True)
    for name, setting in {"a": "CPUAffinity=2", "b": "AllowedCPUs=5 99", "fine": "CPUAffinity=0-3"}.items():
        (units / f"{name}.service").write_text(f"[Service]\n{setting}\n")
    warnings = json.loads(host.run("--apply", "-o", "json").output)["warnings"]
    assert sorted(each.split()[0] for each in warnings) == ["a.service", "b.service"]
    assert host.files() == V2 | {f"system/system.slice.d/{FILE_NAME}": f"{MARK}\n[Slice]\nAllowedCPUs=0,2,5,16\n"}


def test_next_commands_write_the_cpusets_of_running_units(host: Host) -> None:
    group = host.directory / "cgroup" / "system.slice"
    group.mkdir()
    (group / "cpuset.cpus").write_text("0,16\n")
    applied = json.loads(host.run("--apply", "-o", "json").output)
    narrow = f"systemctl show --value --property AllowedCPUs system.slice > {group}/cpuset.cpus"
    assert applied["next"] == ["systemctl daemon-reload", narrow]
    widen = f"echo 0-31 > {group}/cpuset.cpus"
    removed = json.loads(host.run("--remove", "-o", "json").output)
    assert removed["next"] == ["systemctl daemon-reload", widen]
    host.run("--apply")
    assert f"  {widen}\n" in host.run("--remove").output
    assert json.loads(host.run("--remove", "-o", "json").output)["next"] == []


def test_drop_in_files_are_updated_when_node_configuration_changes(host: Host) -> None:
    host.run("--apply")
    host.values["reservedSystemCPUs"] = "0-1,16-17"
    assert "replace" in host.run().output
    host.run("--apply")
    assert {text.splitlines()[-1] for text in host.files().values()} == {"AllowedCPUs=0-1,16-17"}
    host.values["reservedSystemCPUs"] = "0,16"
    host.boot(1)
    host.run("--apply")
    assert host.files() == V1


def test_unrelated_drop_ins_are_neither_replaced_nor_removed(host: Host) -> None:
    theirs = host.systemd / "system" / "user.slice.d" / FILE_NAME
    theirs.parent.mkdir(parents=True)
    theirs.write_text("[Slice]\nCPUWeight=50\n")
    for mode in ("--plan", "--apply", "--remove"):
        result = host.run(mode)
        assert isinstance(result.exception, HostServicesError), result.output
        assert f"{theirs}: not written by pinfold" in str(result.exception)
    assert host.files() == {f"system/user.slice.d/{FILE_NAME}": "[Slice]\nCPUWeight=50\n"}
    theirs.rename(theirs.with_name("10-weight.conf"))
    host.run("--apply")
    host.run("--remove")
    assert host.files() == {"system/user.slice.d/10-weight.conf": "[Slice]\nCPUWeight=50\n"}


def test_symlink_at_a_drop_in_path_is_not_followed(host: Host, tmp_path: Path) -> None:
    elsewhere = tmp_path / "elsewhere"
    elsewhere.write_text(f"{MARK}\n")
    link = host.systemd / "system" / "user.slice.d" / FILE_NAME
    link.parent.mkdir(parents=True)
    link.symlink_to(elsewhere)
    result = host.run("--apply")
    assert isinstance(result.exception, HostServicesError)
    assert elsewhere.read_text() == f"{MARK}\n"


def test_nothing_is_written_without_reserved_cpus(host: Host) -> None:
    host.values |= {"cpuManagerPolicy": "none", "reservedSystemCPUs": ""}
    result = host.run("--apply")
    assert isinstance(result.exception, ConfigError)
    assert "set reservedSystemCPUs" in result.exception.hint
    assert not host.files()


def test_warns_when_cpus_are_reserved_by_count_instead_of_by_id(host: Host) -> None:
    host.values |= {"reservedSystemCPUs": "", "systemReserved": {"cpu": "2"}}
    result = host.run("--apply", "-o", "json")
    (warning,) = json.loads(result.output)["warnings"]
    assert "reservedSystemCPUs: '0,16'" in warning
    assert host.files() == V2


@pytest.mark.parametrize(
    ("key", "group"),
    [("parent", "system.slice/pinfold.service/pods"), ("kubeletCgroupRoot", "/user.slice/mine")],
)
def test_container_cgroups_inside_a_host_unit_are_rejected(host: Host, key: str, group: str) -> None:
    host.values["enforcement"][key] = group
    result = host.run("--apply")
    assert isinstance(result.exception, ConfigError)
    assert f"enforcement.{key}: {group.lstrip('/')} is inside {group.strip('/').split('/')[0]}" in str(result.exception)
    assert not host.files()


def test_kubelet_cgroup_root_that_maps_to_a_host_unit_is_rejected(host: Host) -> None:
    host.values["enforcement"]["kubeletCgroupRoot"] = "/system"
    assert "is inside system.slice" in str(host.run("--apply").exception)


@pytest.mark.long(light=True)
def test_shared_flag_lets_host_services_use_the_shared_pool(host: Host, tmp_path: Path) -> None:
    with running(tmp_path / "agent", node={"root": str(TWO_SOCKETS)}, reservedSystemCPUs="0,16") as agent:
        agent.manifest("db", pod_text("db", "4"))
        agent.until_pod("db")
        host.values["control"] = {"socket": str(agent.directory / "control.sock")}
        exclusive = CPUSet.parse(agent.cpus()["db"])
        host.run("--shared", "--apply")
    assert len(exclusive) == 4
    everything = CPUSet.parse("0-31")
    assert {text.splitlines()[-1] for text in host.files().values()} == {f"AllowedCPUs={everything - exclusive}"}


@pytest.mark.long
@pytest.mark.parametrize("version", [1, 2])
def test_systemd_accepts_the_generated_files(host: Host, version: int) -> None:
    tool = shutil.which("systemd-analyze")
    if tool is None:
        pytest.skip("systemd-analyze is not installed: apt-get install systemd")
    host.boot(version)
    host.run("--apply")
    units = list(HOST_UNITS) if version == 2 else ["containerd.service"]
    place = host.systemd / "system"
    if version == 1:
        (place / "containerd.service").write_text("[Service]\nExecStart=/bin/true\n")
    environment = {**os.environ, "SYSTEMD_UNIT_PATH": f"{place}:"}

    def verify() -> str:
        words = [tool, "verify", "--recursive-errors=no", *units]
        done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=60, check=False)
        return "\n".join(line for line in done.stderr.splitlines() if FILE_NAME in line)

    assert verify() == ""
    broken = place / f"{units[0]}.d" / FILE_NAME
    broken.write_text(broken.read_text().replace("CPUs=", "Wrong=").replace("CPUAffinity=", "Wrong="))
    assert "Unknown key" in verify()  # proves that systemd read the files


@pytest.mark.parametrize("is_update", [False, True])
def test_write_that_fails_midway_changes_no_file(host: Host, monkeypatch, is_update: bool) -> None:
    if is_update:
        host.run("--apply")
        host.values["reservedSystemCPUs"] = "1"
    before = host.files()
    fail_rename(monkeypatch, 2)
    assert host.run("--apply").exception.hint.endswith("nothing was changed")
    assert (host.files(), host.systemd.exists()) == (before, is_update)
