"""Host isolation beside units with CPUAffinity= or AllowedCPUs=. tests/node_vm compares the reader with systemd."""

import random
import re
from dataclasses import replace

import pytest

from pinfold.checkpoints.file_names import CPU_CONFLICTS
from pinfold.isolation.rules.cpus import DesiredIsolation
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.cpuset import CPUSet
from tests.enforcement.cgroups.scripted_manager import RefusalError, ScriptedManager
from tests.isolation.scripted_host import ScriptedHost, failures, goal

SERVICES = IsolationTarget.SERVICES
CRON, AFF = "system.slice/cron.service", "system.slice/aff.service"
RUN, USR = "run/systemd/system", "usr/lib/systemd/system"


@pytest.fixture
def host(tmp_path_factory):
    host = ScriptedHost(tmp_path_factory.mktemp("h"))
    host.cgroup("user.slice")
    host.cgroup(CRON)
    return host


def confined(host):
    found, _ = host.isolator().read_confinements(goal("").workloads)
    return [f"{each.cgroup} {each.setting}={each.cpus}" for each in found]


def isolate(host, exclusive, **changes):
    return host.isolator().apply(replace(goal(exclusive, SERVICES), **changes))


def cpus(host, *names):
    values = host.values()
    return [values[name] for name in names]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (["CPUAffinity=2 4,6-7"], "2,4,6-7"),
        (["CPUAffinity=2", ' CPUAffinity = "3"'], "2-3"),
        (["CPUAffinity=2", "CPUAffinity=", "CPUAffinity=3"], "3"),
        (["CPUAffinity=2", "CPUAffinity=3 x"], "2"),
        (["CPUAffinity=2 \\", "# 5", " 3"], "2-3"),
        (["CPUAffinity=2\r", "#CPUAffinity=3\r"], "2"),
        (["CPUAffinity=2 64"], "2"),
        (["CPUAffinity=2", "CPUAffinity=numa", "NUMAMask=1"], "4-7"),
        (["CPUAffinity=numa", "NUMAMask=1", "CPUAffinity=2"], "2"),
        (["CPUAffinity=numa", "NUMAMask=all"], "0-7"),
        (["CPUAffinity=2", "CPUAffinity="], ""),
        (["ExecStart=/bin/echo \\", "CPUAffinity=2"], ""),
        (["[Unit]", "CPUAffinity=2"], ""),
        (["CPUAffinity=64"], ""),
    ],
)
def test_cpu_affinity_is_merged_as_systemd_merges_it(host, lines, expected):
    host.unit("aff.service", *lines)
    assert confined(host) == [f"{AFF} CPUAffinity={expected}"] * bool(expected)


@pytest.mark.parametrize(
    ("name", "lines", "cgroup"),
    [
        ("a.socket", ["CPUAffinity=2"], "system.slice/a.socket"),
        ("srv.mount", ["CPUAffinity=2"], "system.slice/srv.mount"),
        ("a.service", ["CPUAffinity=2", "Slice=rt-fast.slice"], "rt.slice/rt-fast.slice/a.service"),
        ("a.service", ["CPUAffinity=2", "Slice=-.slice"], "a.service"),
        ("a-b@.service", ["CPUAffinity=2"], r"system.slice/system-a\x2db.slice/a-b@.service"),
        ("a@.service", ["CPUAffinity=2", "Slice=vm-%i.slice"], "vm.slice/vm-*.slice/a@.service"),
        ("a.scope", ["AllowedCPUs=2", "Slice=machine.slice"], "machine.slice/a.scope"),
        ("init.scope.d/a.conf", ["AllowedCPUs=2"], "init.scope"),
        ("rt-fast.slice.d/a.conf", ["AllowedCPUs=2"], "rt.slice/rt-fast.slice"),
        ("user-.slice.d/a.conf", ["AllowedCPUs=2"], "user.slice/user-.slice"),
    ],
)
def test_stopped_unit_keeps_its_cpu_in_every_ancestor(host, name, lines, cgroup):
    host.unit(name, *lines)
    assert confined(host) == [f"{cgroup} {lines[0]}"]
    parent = cgroup.replace("*", "1").rpartition("/")[0] or "init.scope"
    host.cgroup(parent)
    assert list(failures(isolate(host, "2-3"))) == [f"cgroup {cgroup}"]
    assert (2 in CPUSet.parse(host.values()[parent])) == (cgroup != "a.service")
    assert host.values()[CRON] == "0-1,4-7"


def test_drop_ins_apply_in_the_order_of_their_names_and_override_by_directory(host):
    host.unit("a-b.service", "CPUAffinity=1", directory=USR)
    host.unit("a-b.service.d/30.conf", "CPUAffinity=7", directory=USR)
    host.unit("a-b.service.d/30.conf", "CPUAffinity=3", directory=RUN)
    host.unit("a-.service.d/20.conf", "CPUAffinity=", "CPUAffinity=2")
    host.unit("service.d/40.conf", "CPUAffinity=4")
    host.unit("alias.service.d/50.conf", "CPUAffinity=5")
    host.unit("a-b.service.d/60.conf.bak", "CPUAffinity=6")
    (host.root / "etc/systemd/system/alias.service").symlink_to(f"/{USR}/a-b.service")
    assert confined(host) == ["system.slice/a-b.service CPUAffinity=2-5"]


def test_instances_follow_their_template_and_their_own_drop_ins(host):
    host.unit("a@.service", "AllowedCPUs=%i")
    host.unit("a@4.service.d/more.conf", "AllowedCPUs=5")
    host.put("etc/systemd/system/multi-user.target.wants/a@3.service", "")
    host.cgroup("system.slice/system-a.slice/a@2.service")
    found = [each.rpartition("/")[2] for each in confined(host)]
    assert found == ["a@2.service AllowedCPUs=2", "a@3.service AllowedCPUs=3", "a@4.service AllowedCPUs=4-5"]


def test_masked_units_removed_units_and_pods_are_not_confined_units(host):
    host.unit("masked.service", "CPUAffinity=2", directory=USR)
    host.unit("removed.service.d/a.conf", "CPUAffinity=2")
    (host.root / "etc/systemd/system/masked.service").symlink_to("/dev/null")
    for name in ("pinfold-pin.db.slice.d/a.conf", "kubepods-pod1.slice.d/a.conf"):
        host.unit(name, "AllowedCPUs=2", directory="etc/systemd/system.control")
    host.unit("a.scope", "AllowedCPUs=2", "Slice=pinfold-pod1.slice", directory="run/systemd/transient")
    host.cgroup("pinfold.slice/pinfold-pin.db.slice", "2")
    assert confined(host) == []


def test_linked_unit_file_is_read(host):
    host.unit("aff.service", "CPUAffinity=2", directory="opt")
    host.unit("other.service")
    (host.root / "etc/systemd/system/aff.service").symlink_to("/opt/aff.service")
    assert confined(host) == [f"{AFF} CPUAffinity=2"]


def test_default_affinity_of_the_manager_counts_for_every_cgroup(host):
    host.put("etc/systemd/system.conf", "[Manager]\nCPUAffinity=0")
    host.put("etc/systemd/system.conf.d/a.conf", "[Manager]\nCPUAffinity=\nCPUAffinity=2")
    assert list(failures(isolate(host, "2-3"))) == ["the systemd manager"]
    assert cpus(host, CRON, "user.slice") == ["0-2,4-7"] * 2
    host.put("proc/cmdline", "quiet systemd.cpu_affinity=0,2")
    assert (failures(isolate(host, "2-3")), cpus(host, CRON)) == ({}, ["0-1,4-7"])


def test_conflict_lets_only_the_confined_unit_onto_an_exclusive_cpu(host):
    host.unit("aff.service", "CPUAffinity=2")
    host.cgroup(f"{AFF}/worker")
    host.cgroup(allowed := "system.slice/allowed.service", "3")
    before, result = host.values(), isolate(host, "2-4")
    assert cpus(host, f"{AFF}/worker", allowed, CRON, "user.slice") == ["0-2,5-7", "3", "0-1,5-7", "0-1,5-7"]
    assert sorted(failures(result)) == [f"cgroup {AFF}", f"cgroup {allowed}"]
    assert confined(host) == [f"{AFF} CPUAffinity=2", f"{allowed} cpuset.cpus=3"]  # not the values of pinfold
    host.isolator().apply(DesiredIsolation())
    assert (host.values(), host.record.exists()) == (before, False)


@pytest.mark.parametrize(("own", "expected"), [("3", "3"), ("3-4", "4")])
def test_starting_unit_whose_cpuset_is_still_empty_stays_within_its_allowed_cpus(host, own, expected):
    host.unit("aff.service", "CPUAffinity=2")
    host.unit("allowed.service", f"AllowedCPUs={own}")
    host.cgroup(allowed := "system.slice/allowed.service")
    isolate(host, "2-3")
    assert cpus(host, allowed) == [expected]
    host.isolator().apply(DesiredIsolation())
    assert cpus(host, allowed) == [own]


def test_cpuset_that_systemd_writes_during_a_pass_is_not_overwritten(host):
    host.unit("aff.service", "CPUAffinity=2")
    host.cgroup(late := "system.slice/late.service")
    write = host.write

    def write_after_systemd(path, text):
        host.write = write
        host.cgroup(late, "5")
        write(path, text)

    host.write = write_after_systemd  # the first write is that of a top-level cgroup
    isolate(host, "2-3")
    assert cpus(host, late, CRON) == ["5", "0-1,4-7"]


def test_unit_that_keeps_another_cpu_is_no_conflict(host):
    host.unit("aff.service", "CPUAffinity=0-6")
    host.cgroup(allowed := "system.slice/allowed.service", "3-4")
    result = isolate(host, "2-3")
    assert (failures(result), len(result.written), cpus(host, allowed)) == ({}, 2, ["4"])


def test_nested_slices_and_virtual_cpus_stay_within_their_cpusets(host):
    guest = "machine.slice/machine-qemu.scope/libvirt"
    cpusets = {"machine.slice": "2-7", "machine.slice/machine-rt.slice": "2-3"}
    cpusets |= {f"{guest}/vcpu0": "4", f"{guest}/vcpu1": "5", f"{guest}/emulator": ""}
    for name, own in cpusets.items():
        host.cgroup(name, own)
    result = isolate(host, "2-4")
    assert cpus(host, *cpusets) == ["2-7", "2-3", "4", "5", "5-7"]
    assert sorted(failures(result)) == [f"cgroup {guest}/vcpu0", "cgroup machine.slice/machine-rt.slice"]


def test_unit_on_isolcpus_keeps_them(host):
    host.unit("aff.service", "CPUAffinity=6-7")
    host.cgroup(AFF)
    assert failures(isolate(host, "2", boot_isolated=CPUSet.parse("5-7"))) == {}
    assert cpus(host, AFF, CRON) == ["0-1,3-4,6-7", "0-1,3-4"]


def test_neighbor_without_the_cpuset_controller_is_named(host):
    host.unit("a.service", "CPUAffinity=2", "Slice=user.slice")
    for name in ("a.service", "b.service"):
        (host.cgroups / "user.slice" / name).mkdir()
    assert "cannot be kept off exclusive CPU 2" in failures(isolate(host, "2"))["cgroup user.slice/b.service"]


@pytest.mark.sampled(every=8)
@pytest.mark.parametrize("seed", range(8))
def test_no_cgroup_leaves_its_cpuset_or_gets_an_exclusive_cpu_that_it_does_not_need(host, seed):
    chance, isolator, names = random.Random(seed), host.isolator(), ["a", "a/a", "a/b", "a/a/a", "a/a/b", "a/b/a"]
    for name in names:
        host.cgroup(name, str(CPUSet.of(chance.sample(range(8), chance.choice((0, 0, 1, 2, 6))))))
    before = host.values()
    last = {name: CPUSet.parse(before[name]) for name in names}
    for _ in range(6):
        exclusive = CPUSet(chance.getrandbits(7) << 1)
        isolator.apply(goal(str(exclusive), SERVICES))
        for name, text in zip(names, cpus(host, *names), strict=True):
            own, now = CPUSet.parse(before[name]), CPUSet.parse(text)
            assert now <= own
            last[name] = own - exclusive or last[name]
            assert name.count("/") < 2 or now == last[name]
    isolator.apply(DesiredIsolation())
    assert host.values() == before


def test_unreadable_unit_file_is_not_taken_for_harmless(host):
    host.put("etc/systemd/system/large.service", "#" * (2 << 20))
    assert list(failures(isolate(host, "2"))) == [f"{host.root}/etc/systemd/system/large.service"]


@pytest.fixture
def systemd(host):
    """A manager with a stopped aff.service and a template, whose files the agent cannot see."""

    def act(member, body):
        if member.startswith("ListUnit"):
            files = [(f"/usr/lib/systemd/system/{name}", "static") for name in ("aff.service", "a@.service")]
            return "a(ss)", (files if "Files" in member else [("cron.service", ""), ("bad.service", "")],)
        unit = re.sub("_(..)", lambda found: chr(int(found[1], 16)), manager.path.rpartition("/")[2])
        if unit == "bad.service":
            raise RefusalError("org.freedesktop.DBus.Error.UnknownObject", "no")
        if body[1] == "Slice":
            return "v", (("s", "system.slice" if unit == "aff.service" else "vm-pinfold.slice"),)
        masks = {("aff.service", "CPUAffinity"): b"\x04", ("a@pinfold.service", "CPUAffinity"): b"\x08"}
        return "v", (("ay", masks.get((unit, body[1]), b"")),)

    manager = ScriptedManager(host.root, act=act)
    with manager.listening():
        yield manager


def ask_and_isolate(isolator):
    first = isolator.apply(goal("2-3", SERVICES))
    isolator.units.wait_for_systemd(60)
    return first, isolator.apply(goal("2-3", SERVICES))


def test_agent_in_a_pod_restricts_nothing_until_systemd_has_listed_its_units(host, systemd):
    first, second = ask_and_isolate(isolator := host.isolator(sees_files=False))
    assert (first.written, first.parts[SERVICES].pending) == ([], ["the host's units"])
    assert list(failures(second)) == [f"cgroup {AFF}", "cgroup vm.slice/vm-*.slice/a@.service"]
    assert cpus(host, "system.slice", CRON) == ["0-2,4-7", "0-1,4-7"]
    calls = len(systemd.calls)
    ask_and_isolate(isolator)
    assert len(systemd.calls) == calls


def test_systemd_is_asked_about_a_unit_file_that_the_sandbox_hides(host, systemd):
    host.unit("other.service")
    (host.root / "etc/systemd/system/aff.service").symlink_to("/home/admin/aff.service")
    assert list(failures(ask_and_isolate(host.isolator())[1])) == [f"cgroup {AFF}"]


def test_hung_systemd_delays_only_the_services(host, systemd):
    systemd.mute, isolator = True, host.isolator(sees_files=False, call_seconds=0.2)
    isolator.apply(goal("2"))
    assert cpus(host, "24") == ["0-1,3-7"]
    assert "timed out" in failures(ask_and_isolate(isolator)[1])["services"]
    assert cpus(host, CRON) == ["0-7"]


def test_pod_without_systemds_socket_does_not_restrict_its_units(host):
    assert failures(host.isolator(sees_files=False).apply(goal("2"))) == {}  # a host without systemd
    host.cgroup("init.scope")
    _, result = ask_and_isolate(host.isolator(sees_files=False))
    assert "cannot check CPUAffinity=" in failures(result)["services"]
    assert cpus(host, "init.scope") == ["0-7"]


@pytest.mark.parametrize("scope", ["system.slice/docker-1.scope", "team.slice"])
def test_a_unit_does_not_return_to_an_earlier_pin_when_it_loses_its_last_cpu(host, scope):
    host.cgroup(scope, "2-4")
    isolator = host.isolator()
    isolator.apply(goal("2-3", SERVICES))
    for current in (isolator, isolator, None):  # the last agent is a new one
        (current or host.isolator()).apply(goal("2-4", SERVICES))
        assert cpus(host, scope, CRON) == ["4", "0-1,5-7"]
        host.cgroup(scope, "2-4")  # as in a daemon-reload
    (found,), _ = host.isolator().read_confinements(goal("").workloads)
    assert str(found.shared_cpus) == "4"
    host.isolator().apply(DesiredIsolation())
    assert list(host.state.iterdir()) == []


@pytest.mark.parametrize("text", ["", "{", "[]", '{"schema": 1, "units": [{"cpus": 3}]}', '{"schema": 2}'])
def test_an_unusable_file_of_conflicts_does_not_prevent_isolation(host, text):
    (host.state / CPU_CONFLICTS).write_text(text)
    assert (failures(isolate(host, "2")), cpus(host, CRON)) == ({}, ["0-1,3-7"])


def test_an_unwritable_state_directory_does_not_prevent_isolation(host):
    host.unit("aff.service", "CPUAffinity=2")
    host.state.rmdir()
    (warning,) = isolate(host, "2").parts[SERVICES].warnings
    assert (CPU_CONFLICTS in str(warning), cpus(host, CRON)) == (True, ["0-1,3-7"])
    host.isolator().apply(DesiredIsolation())
    assert cpus(host, CRON) == ["0-7"]


def test_the_record_of_release_0_10_is_used_and_leaves_the_state_directory(host):
    isolate(host, "2")
    host.record.rename(host.state / "host_isolation")
    isolate(host, "3")
    assert (cpus(host, CRON), list(host.state.iterdir())) == (["0-2,4-7"], [])
    host.isolator().apply(DesiredIsolation())
    assert (cpus(host, CRON), host.record.exists()) == (["0-7"], False)


@pytest.mark.parametrize(
    ("directory", "state", "is_conflict"),
    [
        ("run/systemd/transient", "failed", False),
        pytest.param("run/systemd/transient", "inactive", True, id="it waits for a timer"),
        pytest.param("etc/systemd/system", "failed", True, id="it must be able to start again"),
    ],
)
def test_a_failed_transient_unit_is_no_conflict(host, directory, state, is_conflict):
    host.unit("aff.service", "CPUAffinity=2", directory=directory)
    with ScriptedManager(host.root, act=lambda member, body: ("v", (("s", state),))).listening():
        result = isolate(host, "2")
    assert (bool(failures(result)), cpus(host, "system.slice") == ["0-7"]) == (is_conflict, is_conflict)


def test_a_transient_unit_that_is_reset_after_the_scan_is_no_conflict(host):
    host.unit("aff.service", "CPUAffinity=2", directory="run/systemd/transient")
    isolator = host.isolator()
    with ScriptedManager(host.root, act=lambda member, body: ("v", (("s", "inactive"),))).listening():
        isolator.apply(goal("2", SERVICES))
        (host.root / "run/systemd/transient/aff.service").unlink()
        assert failures(isolator.apply(goal("2", SERVICES), units_changed=False)) == {}
