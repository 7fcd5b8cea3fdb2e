"""Tests of the `pinfold doctor` checks, on trees with one problem each."""

import os
from collections.abc import Iterable
from pathlib import Path, PurePosixPath

import pytest

from pinfold.enforcement.affinities import AffinityReader
from pinfold.model.cpuset import CPUSet
from pinfold.tools.doctor import node_requirements as doctor
from pinfold.tools.doctor.node_requirements import CheckResult, Severity
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.isolation.scripted_host import ScriptedHost

OK, WARNING, FAILURE = Severity.OK, Severity.WARNING, Severity.FAILURE


def write_file(root: Path, name: str, text: str) -> None:
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text(text)


def levels(findings: Iterable[CheckResult]) -> list[Severity]:
    found = list(findings)
    assert all(each.hint for each in found if each.level is FAILURE), found
    return [each.level for each in found]


@pytest.mark.parametrize(
    ("version", "level"),
    [
        ("6.1.0-44-amd64", OK),
        ("5.4.0", OK),
        ("5.3.1", WARNING),
        ("4.17", FAILURE),
        ("3.10.0-1160.el7", FAILURE),
        ("?", WARNING),
    ],
)
def test_checks_the_kernel_version(tmp_path: Path, version: str, level: Severity) -> None:
    write_file(tmp_path, "proc/sys/kernel/osrelease", f"{version}\n")
    assert levels(doctor.check_kernel_version(tmp_path)) == [level]


@pytest.mark.parametrize(
    ("affinity", "cpuset", "isolated", "expected"),
    [("0-1", "", "", [WARNING]), ("0-7", "", "", []), ("0-7", "0-1", "", []), ("0-1", "", "2-7", [])],
)
def test_warns_about_the_runtimes_own_affinity(tmp_path, affinity, cpuset, isolated, expected):
    host = ScriptedHost(tmp_path)
    host.cgroup("system.slice", cpuset)
    (pid,) = host.run("system.slice/containerd.service", affinity)
    host.put(f"proc/{pid}/comm", "containerd")
    host.put(f"proc/{pid}/cgroup", "0::/../../system.slice/containerd.service")
    host.put("sys/devices/system/cpu/isolated", isolated)
    reader = AffinityReader(tmp_path, host.cgroups, host, host.get_affinity)
    assert levels(doctor.check_runtime_affinity(tmp_path, reader)) == expected


def test_fails_without_the_cpuset_controller(tmp_path: Path) -> None:
    (finding,) = doctor.check_cgroup_hierarchy(tmp_path, PurePosixPath("pinfold"))
    assert finding.level is FAILURE
    assert "cpuset" in finding.text


def test_passes_with_all_controllers(tmp_path: Path) -> None:
    root = ScriptedV2(tmp_path / "cgroup").root
    assert levels(doctor.check_cgroup_hierarchy(root, PurePosixPath("pinfold"))) == [OK, OK]


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write everywhere")
def test_fails_if_the_hierarchy_is_not_writable(tmp_path: Path) -> None:
    root = ScriptedV2(tmp_path / "cgroup").root
    root.chmod(0o500)
    assert levels(doctor.check_cgroup_hierarchy(root, PurePosixPath("pinfold")))[-1] is FAILURE


@pytest.mark.parametrize(
    ("name", "level"),
    [
        ("irqbalance", WARNING),
        ("numad", FAILURE),
        ("tuned", WARNING),
        ("koordlet", WARNING),
        ("dracpu", WARNING),
        ("nri-resource-po", WARNING),
        ("sshd", OK),
    ],
)
def test_reports_services_that_interfere_with_pinning(tmp_path: Path, name: str, level: Severity) -> None:
    write_file(tmp_path, "proc/1/comm", "systemd\n")
    write_file(tmp_path, "proc/17/comm", f"{name}\n")
    write_file(tmp_path, "proc/self/comm", "numad\n")  # not a process id
    assert levels(doctor.check_conflicting_services(tmp_path)) == [level]


def test_another_users_process_cannot_fail_the_check_by_its_name(tmp_path: Path) -> None:
    write_file(tmp_path, "proc/1/comm", "systemd\n")
    write_file(tmp_path, "proc/17/comm", "numad\n")
    write_file(tmp_path, "proc/17/status", "Uid:\t1000\t1000\t1000\t1000\n")
    assert levels(doctor.check_conflicting_services(tmp_path)) == [Severity.OK]


@pytest.mark.parametrize(
    ("comm", "command", "name", "remedy"),
    [
        ("virt-handler", "virt-handler --port 8443", "virt-handler", "kubevirt.yaml"),
        ("reactor_0", "spdk_tgt -m 0x3", "Longhorn", "data-engine-number-of-cpu-cores"),
        ("io-engine", "/bin/io-engine -l1,2", "Mayastor", "reservedSystemCPUs"),
        ("tail", "tail -f virt-handler spdk_tgt", "no conflicting process", ""),
        ("io-engine-clien", "/bin/io-engine-client", "no conflicting process", ""),
    ],
)
def test_names_each_program_that_depends_on_the_static_kubelet_once(tmp_path, comm, command, name, remedy):
    write_file(tmp_path, "proc/1/comm", "systemd\n")
    for pid in (17, 18):
        write_file(tmp_path, f"proc/{pid}/comm", f"{comm}\n")
        write_file(tmp_path, f"proc/{pid}/cmdline", command.replace(" ", "\0") + "\0")
    (finding,) = doctor.check_conflicting_services(tmp_path)
    assert finding.level is (WARNING if remedy else OK)
    assert name in finding.text
    assert remedy in finding.hint


@pytest.mark.parametrize(
    ("processes", "is_hidden"),
    [
        pytest.param({}, True, id="no proc"),
        pytest.param({1: "pinfold", 9: "sh"}, True, id="pod without hostPID"),
        pytest.param({1: "pause", 9: "pinfold"}, True, id="pod with shareProcessNamespace"),
        pytest.param({900: "systemd", 901: "containerd"}, True, id="hidepid=2 and a user's own services"),
        pytest.param({1: None, 2: None, 900: "systemd"}, True, id="hidepid=1"),
        pytest.param({1: "runit", 2: "kthreadd"}, False, id="host with any init"),
        pytest.param({1: "systemd"}, False, id="kind or systemd-nspawn"),
        pytest.param({1: "node.sh", 40: "containerd"}, False, id="nested node whose kubelet is stopped"),
        pytest.param({1: "docker-init", 7: "k3s-server"}, False, id="k3d"),
    ],
)
def test_says_if_it_cannot_see_the_processes_of_the_node(tmp_path, processes, is_hidden):
    for pid, name in processes.items():
        (tmp_path / f"proc/{pid}").mkdir(parents=True)
        if name is not None:
            flags = 0x00200000 if name == "kthreadd" else 0
            write_file(tmp_path, f"proc/{pid}/comm", f"{name}\n")
            write_file(tmp_path, f"proc/{pid}/task/{pid}/stat", f"{pid} ({name}) S 0 0 0 0 0 {flags}{' 0' * 43}")
    (finding,) = doctor.check_conflicting_services(tmp_path)
    assert finding.level is (WARNING if is_hidden else OK)
    assert finding.text.startswith("not checked" if is_hidden else "no conflicting process")


def test_reports_a_visible_conflict_although_other_processes_are_hidden(tmp_path):
    write_file(tmp_path, "proc/17/comm", "numad\n")
    assert levels(doctor.check_conflicting_services(tmp_path)) == [FAILURE, WARNING]


@pytest.mark.parametrize(("first_process", "level"), [("systemd", OK), ("pinfold", WARNING)])
def test_exclusive_cpus_count_as_free_of_host_processes_only_if_those_are_visible(tmp_path, first_process, level):
    write_file(tmp_path, "proc/1/comm", f"{first_process}\n")
    mount = ScriptedV2(tmp_path / "cgroup").root
    found = doctor.check_host_processes(mount, [], CPUSet.parse("8191"), tmp_path)
    assert levels(found) == [level]


def test_checks_the_clock(tmp_path: Path) -> None:
    write_file(tmp_path, "state", "")
    now = (tmp_path / "state").stat().st_mtime
    source = "sys/devices/system/clocksource/clocksource0/current_clocksource"
    write_file(tmp_path, source, "tsc")
    assert levels(doctor.check_system_clock(tmp_path, now, [tmp_path / "state", tmp_path / "absent"])) == [OK]
    assert levels(doctor.check_system_clock(tmp_path, now - 3600, [tmp_path / "state"])) == [WARNING, OK]
    assert levels(doctor.check_system_clock(tmp_path, 0.0, [])) == [FAILURE]
    write_file(tmp_path, source, "hpet")
    assert levels(doctor.check_system_clock(tmp_path, now, [])) == [WARNING]


def test_checks_nearest_ancestor_when_directory_is_missing(tmp_path: Path) -> None:
    (finding,) = doctor.check_writable_directories({"state.directory": tmp_path / "a" / "b"})
    assert (finding.level, finding.text) == (OK, f"state.directory: {tmp_path}")


def test_reports_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, level in (("GOOD_FREE_BYTES", WARNING), ("MIN_FREE_BYTES", FAILURE)):
        monkeypatch.setattr(doctor, name, 1 << 70)
        assert levels(doctor.check_writable_directories({"state.directory": tmp_path})) == [level]


@pytest.mark.parametrize(
    ("files", "levels"),
    [
        ([], []),
        (["etc/systemd/system"], ["warning"]),
        (["usr/lib/systemd/system", "run/systemd/system/multi-user.target.wants"], ["warning"]),
        (["usr/lib/systemd/system", "etc/systemd/system/multi-user.target.wants"], ["ok"]),
        (["etc/systemd/system", "etc/systemd/system/kubelet.service.requires"], ["ok"]),
    ],
)
def test_installed_unit_must_be_enabled(tmp_path, files, levels):
    for directory in files:
        (tmp_path / directory).mkdir(parents=True)
        (tmp_path / directory / "pinfold.service").touch()
    assert [each.level for each in doctor.check_unit_enabled(tmp_path)] == levels
