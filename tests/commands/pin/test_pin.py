"""`pinfold pin` and `unpin` with a real agent loop and control socket, and simulated systemd and cgroup v2."""

import errno
import os
import shutil
from dataclasses import replace
from pathlib import PurePosixPath
from types import SimpleNamespace

import click
import pytest
import yaml
from click.testing import CliRunner

from pinfold.commands.pin.command import pin
from pinfold.commands.status import format_pod_table
from pinfold.daemon.enforce.host_isolation import HostIsolation
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.pins.confined_units import ConfinedUnits
from pinfold.daemon.pins.host_workloads import PinWatch
from pinfold.enforcement.cgroups.enforcer import NoOpEnforcer
from pinfold.enforcement.cgroups.pin_slices import WorkloadSlices
from pinfold.enforcement.cgroups.systemd.client import SystemdBus
from pinfold.enforcement.rules.own_affinity import RememberedAffinity
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.pins.services import read_usage_by_node
from pinfold.pods.sources.manifests import ManifestDirectory
from pinfold.policies.managers import ManagerConfig, start
from pinfold.startup.backends import build_no_op_enforcement
from pinfold.topology.machine import RawCPU, discover
from tests.harness.pinned_memory import write_meminfo, write_usage
from tests.harness.service_node import (
    PID,
    ROOT,
    SLICE,
    UNSET,
    Node,
)
from tests.harness.state_managers import T8, started
from tests.isolation.scripted_host import ScriptedHost
from tests.policies import nodes

STATIC_MEMORY = nodes.managers(T8, memory_policy="Static")


@pytest.fixture
def machine(tmp_path):
    made = Node(tmp_path)
    with made.manager.listening():
        yield made


@pytest.fixture
def node(machine):
    with machine.agent():
        yield machine


@pytest.fixture
def pinned(node):
    node.pin(cpu="2", memory="1Gi")
    node.restart()
    return node


def test_pin_avoids_the_cpus_of_other_units_or_names_them(machine):
    host = ScriptedHost(machine.folder / "host")
    host.cgroup("user.slice")
    host.unit("aff.service", "CPUAffinity=1")
    with machine.agent(units=ConfinedUnits(host.isolator(), frozenset, lambda: None)):
        assert machine.pin(cpu="2", memory="1Gi")[0] == "db.service: exclusive CPUs 2-3 (pod default/db)"
        assert not any("conflict" in line for line in machine.pin(cpu="6"))
        conflict = machine.pin(cpu="7")[-1]
        assert conflict.startswith("CPU conflict: aff.service (CPUAffinity=1) shares exclusive CPU 1")
        assert "run `pinfold unpin db.service && systemctl try-restart db.service`" in conflict


def set_threads(node, group, affinities):
    (node.kernel.root / group / "cgroup.threads").write_text("\n".join(map(str, affinities)))
    node.threads |= {thread: CPUSet.parse(cpus) for thread, cpus in affinities.items()}


def test_pin_names_the_units_and_threads_that_lose_cpus(machine):
    host = ScriptedHost(machine.folder / "host")
    host.cgroup("user.slice")
    for name, line in {"wide": "AllowedCPUs=0-6", "far": "CPUAffinity=0,7", "only": "CPUAffinity=1-6"}.items():
        host.unit(f"{name}.service", line)
    machine.hierarchy.create(other := PurePosixPath("system.slice/other.service"))
    set_threads(machine, other, {70: "0-7", 71: "0", 72: "2-3"})
    isolation = HostIsolation(host.isolator(), frozenset)
    with machine.agent(units=ConfinedUnits(host.isolator(), frozenset, lambda: None), host=isolation, isolates=True):
        warnings = [line for line in machine.pin(cpu="7") if line.startswith("Warning")]
        assert warnings == [
            "Warning: far.service (CPUAffinity=0,7) loses CPU 7, and keeps CPU 0",
            "Warning: wide.service (AllowedCPUs=0-6) loses CPUs 1-6, and keeps CPU 0",
            "Warning: other.service loses CPUs 2-3, to which it has bound thread 72",
        ]
        assert [line for line in machine.pin(cpu="7", memory="1Gi") if line.startswith("Warning")] == []
    isolation.stop()


def test_a_resize_names_the_bound_threads_that_it_moves(pinned):
    set_threads(pinned, ROOT / SLICE / "db.service", {PID: "1-2", PID + 1: "1", PID + 2: "2"})
    assert pinned.pin(cpu="1")[-1] == f"Warning: db.service loses CPU 2, to which it has bound thread {PID + 2}"


def test_unpin_without_the_agent_says_that_only_the_agent_releases_the_cpus(machine):
    with machine.agent():
        machine.pin(cpu="2")
    assert "To release the CPUs, run `systemctl start pinfold`, and " in machine.unpin()[1]


@pytest.mark.long(light=True)
def test_running_service_is_pinned_only_after_its_restart(node):
    node.restart()
    first, _, _, second = node.pin("alias", cpu="2", memory="1Gi")
    assert first == "db.service: exclusive CPUs 1-2 (pod default/db)"
    assert second.endswith("still runs in /system.slice/db.service; run `systemctl restart db.service`")
    assert (node.cpus(), node.pods()["db"]["enforcement"]) == ("0-7", "not applied")
    node.restart()
    assert (node.cpus(), node.pods()["db"]["enforcement"], node.pods()["db"]["phase"]) == ("1-2", "applied", "running")


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("commands", "queue", "preemptibility"),
    [
        ([{}], None, None),
        ([{"queue": "123"}], "123", "non-preemptible"),
        ([{"queue": "a", "preemptible": True}, {"cpu": "3"}], "a", "preemptible"),
        ([{"queue": "a", "preemptible": True}, {"queue": "no"}], "no", "preemptible"),
        ([{"queue": "a", "preemptible": True}, {"preemptible": False}], "a", "non-preemptible"),
        ([{"queue": "a"}, {"queue": ""}], None, "non-preemptible"),
    ],
)
def test_the_queue_and_preemptibility_become_labels_and_keep_their_values(pinned, commands, queue, preemptibility):
    for options in commands:
        pinned.pin(**options)
    labels = {"kai.scheduler/queue": queue, "kai.scheduler/preemptibility": preemptibility}
    written = yaml.safe_load((pinned.manifests / "pin-db.yaml").read_text())["metadata"].get("labels", {})
    assert written == {key: each for key, each in labels.items() if each}
    assert pinned.pods()["db"]["enforcement"] == "applied"


@pytest.mark.long(light=True)
def test_a_queue_that_nothing_enforces_gets_a_warning(machine):
    with machine.agent(has_accountant=False):
        assert machine.pin(cpu="1", queue="prod")[-1].startswith("Warning: queue prod only labels the reports")
        assert not any("Warning" in line for line in machine.pin(queue=""))


@pytest.mark.parametrize("queue", ["team a", "-a", "a/b", "a\n", "é", "a" * 64])
def test_an_invalid_queue_is_a_usage_error(node, queue):
    arguments = ["db", "--cpu=1", "--memory=1Gi", f"--queue={queue}", f"--socket={node.folder / 'control.sock'}"]
    result = CliRunner().invoke(pin, arguments)
    assert (result.exit_code, node.files()) == (2, {})
    assert "is not a valid label value" in result.output


def test_stopped_service_has_no_enforcement_status(pinned):
    pinned.stop()
    assert pinned.pods()["db"]["enforcement"] is None


def test_pinning_a_container_creates_only_a_systemd_slice(node):
    lines = node.pin("shop", container=True, cpu="1", memory="1Gi")
    assert lines[3] == "Start the container with --cgroup-parent=pinfold-pin.shop.slice"
    assert str(node.hierarchy.observe(ROOT / "pinfold-pin.shop.slice").effective) == "1"
    assert node.active == {"pinfold-pin.shop.slice"}
    assert node.unpin("shop", container=True) == ["container shop is unpinned, and its CPUs are released"]
    assert (node.files(), node.hierarchy.children(ROOT)) == ({}, [])


@pytest.mark.long(light=True)
def test_fractional_cpu_request_is_reported_as_shared(node):
    assert node.pin(cpu="500m", memory="1Gi")[0].startswith("db.service: shared CPUs 0-7")


@pytest.mark.long(light=True)
@pytest.mark.parametrize("count", [1, 4])
def test_repeated_pin_command_resizes_the_service_without_a_feature_gate(pinned, count):
    assert pinned.pin(cpu=str(count))[3] == "The workload is now running on these CPUs"
    assert len(CPUSet.parse(pinned.cpus())) == count
    assert (pinned.saved / f"{SLICE}.d/cpus").read_text() == pinned.cpus()
    assert "memory: 1Gi" in (pinned.manifests / "pin-db.yaml").read_text()


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("name", "container", "cpu", "status", "message"),
    [
        ("nosuch", False, "1", 2, "unit nosuch.service not found"),
        ("db.socket", False, "1", 2, "is not a service"),
        ("db@", False, "1", 2, "is a template"),
        ("../db", False, "1", 2, "not a valid unit name"),
        ("db", True, "1", 2, "belongs to db.service"),
        ("shop", True, "6", 1, "does not fit"),
        ("db", False, "8", 1, "cannot be resized"),
        ("db", False, "1500m", 1, "cannot be resized"),
    ],
)
def test_a_rejected_request_changes_nothing(pinned, name, container, cpu, status, message):
    before = pinned.pods(), pinned.files()
    with pytest.raises(AgentError, match=message) as caught:
        pinned.pin(name, container=container, cpu=cpu, memory="1Gi")
    assert (caught.value.exit_status, bool(caught.value.hint)) == (status, True)
    assert (pinned.pods()["db"]["cpus"], pinned.files(), pinned.cpus()) == (before[0]["db"]["cpus"], before[1], "1-2")
    assert [pod["resize"] for pod in pinned.host.agent.call("status", {})["pods"]] == ["none"]


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        *(({name: b"\x01"}, f"sets {name}=") for name in UNSET),
        ({"LoadState": "masked"}, "masked"),
        ({"CPUQuotaPerSecUSec": 200_000}, "sets CPUQuota=20%, so it could not use 1 CPU and 1Gi"),
        *(({name: 32 << 20}, f"sets {name}=32M") for name in ("MemoryMax", "MemoryHigh", "MemoryLimit")),
        ({"Transient": True}, "transient"),
        ({"Type": "oneshot"}, "only groups other services"),
        ({"ExecStart": [("/bin/podman", ["podman", "run", "db"])]}, "runs podman"),
    ],
)
def test_a_unit_with_conflicting_settings_is_rejected(node, settings, message):
    node.db.update(settings)
    with pytest.raises(AgentError, match=message):
        node.pin(cpu="1", memory="1Gi")
    assert (node.pods(), node.files()) == ({}, {})


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    "settings",
    [
        {"CPUQuotaPerSecUSec": 1_000_000, "MemoryMax": 1 << 30, "MemoryHigh": 2 << 30},
        {"MemoryMax": 1 << 30, "MemoryLimit": 32 << 20},  # systemd ignores the obsolete setting
    ],
)
def test_an_equal_limit_is_accepted_until_a_resize_grows_past_it(node, settings):
    node.db.update(settings)
    node.pin(cpu="1", memory="1Gi")
    before = node.files()
    with pytest.raises(AgentError, match="sets MemoryMax=1G"):
        node.pin(memory="2Gi")
    assert node.files() == before


@pytest.mark.long(light=True)
def test_a_systemd_without_the_obsolete_memory_limit_can_pin(node):
    del node.db["MemoryLimit"]
    assert node.pin(cpu="1", memory="1Gi")[0].startswith("db.service: exclusive CPU 1")


@pytest.mark.parametrize(
    ("files", "remedy"),
    [
        (["db.service"], "run `systemctl set-property db.service CPUQuota=`"),
        (["10-vendor.conf", "50-CPUQuota.conf"], "run `systemctl set-property db.service CPUQuota=`"),
        (["override.conf"], "remove CPUQuota= from DIR/override.conf, then run `systemctl daemon-reload`"),
        (
            ["db.service", "z.conf"],
            (
                "remove CPUQuota= from DIR/z.conf, then run `systemctl daemon-reload`, "
                "then run `systemctl set-property db.service CPUQuota=`"
            ),
        ),
    ],
)
def test_the_remedy_for_a_limit_depends_on_the_files_that_set_it(node, files, remedy):
    for name in files:
        (node.folder / name).write_text("[Service]\nCPUQuota=20%\n")
    (node.folder / "other.conf").write_text("[Service]\n#CPUQuota=10%\nCPUQuotaPeriodSec=5ms\n")
    drop_ins = [str(node.folder / name) for name in (*files, "other.conf") if name.endswith(".conf")]
    node.db.update(CPUQuotaPerSecUSec=200_000, FragmentPath=str(node.folder / "db.service"), DropInPaths=drop_ins)
    with pytest.raises(AgentError) as caught:
        node.pin(cpu="1", memory="1Gi")
    assert caught.value.hint == f"request less, or {remedy.replace('DIR', str(node.folder))}"


def test_a_limit_that_only_the_reload_reveals_rolls_the_pin_back(node):
    def load_limit(member, body):
        if member == "Reload":
            node.db["MemoryMax"] = 32 << 20
        return node.handle_dbus_call(member, body)

    node.manager.act = load_limit
    with pytest.raises(AgentError, match="sets MemoryMax=32M"):
        node.pin(cpu="1", memory="1Gi")
    assert (node.pods(), node.files()) == ({}, {})


@pytest.mark.long(light=True)
def test_all_pins_together_must_fit_the_limits_of_the_parent_slice(node):
    node.others["pinfold.slice"] = {"CPUQuotaPerSecUSec": 2_000_000}
    node.pin(cpu="2", memory="1Gi")
    with pytest.raises(AgentError, match=r"pinfold\.slice sets CPUQuota=200%, but the pins in it would need 3 CPU"):
        node.pin("shop", container=True, cpu="1", memory="1Gi")


@pytest.mark.long(light=True)
def test_a_realtime_service_is_rejected_only_if_it_would_fail_to_start(node):
    node.db["CPUSchedulingPolicy"] = os.SCHED_FIFO
    usual, node.host = node.host, replace(node.host, forbids_realtime=lambda: True)
    with pytest.raises(AgentError, match=r"CPUSchedulingPolicy=fifo.*CONFIG_RT_GROUP_SCHED") as caught:
        node.pin(cpu="1", memory="1Gi")
    assert ("sched_rt_runtime_us=-1" in caught.value.hint, node.files()) == (True, {})
    node.host = usual
    assert node.pin(cpu="1", memory="1Gi")[0].startswith("db.service: exclusive")


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("web@", "such as web@15.service"),
        ("echo@main", "pin echo@.service"),
        ("echo.socket", "that it starts: echo@.service"),
        ("backup.timer", "that it starts: dump.service"),
        (r"machine-qemu\x2d1\x2dvm.scope", "<partition>/pinfold/pin.NAME</partition>"),
        ("docker-0123.scope", "--cgroup-parent"),
    ],
)
def test_the_hint_names_what_can_be_pinned_instead(node, name, hint):
    node.others = {"echo.socket": {"Accept": True}, "backup.timer": {"Triggers": ["dump.service"]}}
    node.active.add("web@15.service")
    with pytest.raises(AgentError) as caught:
        node.pin(name, cpu="1", memory="1Gi")
    assert hint in caught.value.hint


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("group", "file", "text", "reason"),
    [
        (f"{SLICE}/db.service", "cpu.max", "1400 7000", "db.service has CPUQuota=20%"),
        (f"{SLICE}/db.service", "cpu.max", "15554 7777", ""),
        (f"{SLICE}/db.service", "memory.max", 32 << 20, "`systemctl set-property db.service MemoryMax=infinity`"),
        (f"{SLICE}/db.service", "memory.max", 1 << 30, ""),
        (f"{SLICE}/db.service", "memory.high", 32 << 20, "db.service has MemoryHigh=32M"),
        (SLICE, "memory.high", 32 << 20, f"{SLICE} has MemoryHigh=32M"),
        (".", "cpu.max", "100000 100000", "pinfold.slice has CPUQuota=100%"),
    ],
)
def test_a_lower_limit_that_is_added_later_is_not_applied(pinned, group, file, text, reason):
    pinned.pods()
    (pinned.kernel.root / ROOT / group / file).write_text(str(text))
    assert reason in pinned.host.agent.call("explain", {"pod": "db"})["pods"][0]["text"]
    pod = pinned.pods()["db"]
    assert (pod["enforcement"], reason in pod["enforcementReason"]) == ("not applied" if reason else "applied", True)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("quotas", "outcome"),
    [
        ({"libpod-a.scope": 50, "libpod-conmon-a.scope": None}, "not applied"),
        ({"libpod-a.scope/container": 50}, "not applied"),
        ({"q.service/libpod-payload-a": 50, "q.service/runtime": None}, "not applied"),
        ({"docker-a.scope": 100, "docker-b.scope": 50}, "not applied"),
        ({"docker-a.scope": 150, "docker-b.scope": 50}, "applied"),
        ({"docker-a.scope": None, "docker-b.scope": 50}, "applied"),
    ],
)
def test_containers_must_be_able_to_use_the_allocation_together(node, quotas, outcome):
    node.pin("shop", container=True, cpu="2", memory="1Gi")
    for number, (name, percent) in enumerate(quotas.items()):
        group = ROOT / "pinfold-pin.shop.slice" / name
        node.hierarchy.create(group)
        node.kernel.run(group, PID + number)
        node.kernel.write(node.kernel.root / group / "cpu.max", f"{percent * 1000 if percent else 'max'} 100000")
    pod = node.pods()["shop"]
    assert (pod["enforcement"], "--cpus" in pod["enforcementReason"]) == (outcome, outcome != "applied")


def problems(node):
    return "; ".join(node.host.agent.call("status", {})["problems"])


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("state", "words"), [("not-found", "does not exist"), ("masked", "is masked")])
@pytest.mark.parametrize("is_running", [True, False])
def test_status_names_a_pin_without_a_unit(pinned, state, words, is_running):
    if not is_running:
        pinned.stop()
    pinned.db["LoadState"] = state
    assert f"pins db.service, which {words}; restore the unit, or run `pinfold unpin db.service`" in problems(pinned)
    assert pinned.pods()["db"]["cpus"] == "1-2", "no other pod needs the CPUs"
    pinned.unpin()
    pinned.stop()
    assert (problems(pinned), pinned.pods(), pinned.files()) == ("", {}, {})


@pytest.mark.long(light=True)
@pytest.mark.parametrize("is_resize", [False, True])
def test_a_new_pin_on_a_full_host_gets_the_cpus_of_a_deleted_unit(pinned, is_resize):
    if is_resize:
        pinned.pin("shop", container=True, cpu="5", memory="1Gi")
    pinned.stop()
    pinned.db["LoadState"] = "not-found"
    with pytest.raises(AgentError, match="pod default/shop"):
        pinned.pin("shop", container=True, cpu="8", memory="1Gi")
    assert pinned.pods()["db"]["cpus"] == "1-2", "they would not have been enough"
    assert "default/db has no unit, and gave up" in pinned.pin("shop", container=True, cpu="7", memory="1Gi")[-1]
    assert {name: pod["cpus"] for name, pod in pinned.pods().items()} == {"shop": "1-7"}
    assert "`pinfold unpin db.service`" in problems(pinned)


@pytest.mark.long(light=True)
@pytest.mark.parametrize("case", ["stopped", "deleted but running", "running outside its slice"])
def test_a_pin_keeps_its_cpus_while_its_unit_exists_or_runs(pinned, case):
    if case == "stopped":
        pinned.stop()
    else:
        if case == "running outside its slice":
            pinned.db["Slice"] = "system.slice"
            pinned.restart()
        pinned.db["LoadState"] = "not-found"
    with pytest.raises(AgentError, match="does not fit"):
        pinned.pin("shop", container=True, cpu="7", memory="1Gi")
    assert pinned.pods()["db"]["cpus"] == "1-2"


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("seconds", "hangs", "abandoned"), [(59, False, ()), (61, False, ("pin.db",)), (61, True, ())])
def test_a_pin_is_abandoned_only_if_systemd_keeps_reporting_no_unit(pinned, seconds, hangs, abandoned):
    clock, bus = [0.0], SystemdBus(pinned.folder, timeout_seconds=0.2 if hangs else 60)
    slices = WorkloadSlices(pinned.hierarchy, ROOT, bus, pinned.saved, pinned.host.units)
    manifests = ManifestDirectory(pinned.manifests)
    with started(pinned.folder / "other-state") as manager:
        watch = PinWatch(manager, replace(pinned.enforcement(), slices=slices), clock=lambda: clock[0])
    pinned.stop()
    pinned.db["LoadState"] = "not-found"
    watch.update(manifests.list_pods())
    clock[0], pinned.manager.mute = seconds, hangs
    watch.refresh(None)
    watch.update(manifests.list_pods())
    assert watch.abandoned() == abandoned


@pytest.mark.long(light=True)
def test_unpin_removes_a_drop_in_without_a_pod_and_its_hidden_limits(pinned):
    pinned.stop()
    (pinned.manifests / "pin-db.yaml").unlink()
    pinned.host.agent.call("look", {})
    pinned.restart()
    limit = pinned.kernel.root / ROOT / SLICE / "memory.max"
    assert "db.service has the drop-in of `pinfold pin`, but no pod" in problems(pinned)
    assert int(limit.read_text()) == 1 << 30
    pinned.unpin()
    assert (limit.read_text().strip(), problems(pinned), pinned.db["MainPID"]) == ("max", "", PID)
    assert "StopUnit" not in [member for member, _ in pinned.manager.calls]


def shrink_machine(node, cpus):
    node.kernel.online = CPUSet.parse(cpus)
    return nodes.managers(nodes.machine({0: cpus}))


@pytest.mark.long(light=True)
@pytest.mark.parametrize("online", ["0-1,3-7", "0,3-7"])
def test_a_service_whose_cpus_are_offline_is_not_applied_until_the_next_boot(machine, online):
    with machine.agent():
        machine.pin(cpu="2", memory="1Gi")
        machine.restart()
    with machine.agent(managers=shrink_machine(machine, online)):
        pod = machine.pods()["db"]
        assert (pod["cpus"], pod["enforcement"]) == ("1-2", "not applied")
        assert "offline; run `pinfold checkpoint repair --apply`" in pod["enforcementReason"]
        row = click.unstyle([*format_pod_table(machine.host.agent.call("status", {}))][1]).split()
        assert row[3:5] == ["1-2", "exclusive" if "1" in online else "offline"]
    machine.reboot()
    machine.restart()
    with machine.agent(managers=shrink_machine(machine, online), boot="next-boot"):
        assert (machine.cpus(), machine.pods()["db"]["enforcement"]) == ("1,3" if "1" in online else "3-4", "applied")
        assert machine.host.agent.call("status", {})["ready"]


@pytest.mark.long(light=True)
@pytest.mark.parametrize("how", ["reboot", "repair"])
def test_a_deleted_unit_does_not_keep_a_cpu_from_a_service_that_has_lost_its_own(machine, how):
    with machine.agent():
        machine.pin("idle", container=True, cpu="5", memory="1Gi")
        machine.pin(cpu="1", memory="1Gi")
        machine.pin("shop", container=True, cpu="1", memory="1Gi")
    machine.db["LoadState"] = "not-found"
    with machine.agent(managers=shrink_machine(machine, "0-6"), boot="next-boot" if how == "reboot" else "this-boot"):
        if how == "repair":
            done = machine.host.agent.call("repair", {"directory": str(machine.folder / "state"), "apply": True})
            assert [step["rule"] for step in done["steps"]] == ["unit-gone", "cpus-lost"]
        assert {name: pod["cpus"] for name, pod in machine.pods().items()} == {"idle": "1-5", "shop": "6"}


@pytest.mark.long(light=True)
def test_pin_waits_while_the_kernel_reclaims_a_large_page_cache(pinned):
    group, write, attempts = pinned.kernel.root / ROOT / SLICE, pinned.kernel.write, []
    (group / "memory.current").write_text(str(900 << 20))
    (group / "memory.stat").write_text(f"inactive_file {899 << 20}\n")

    def reclaim_slowly(path, text):
        if not str(path).endswith("memory.reclaim"):
            return write(path, text)
        attempts.append(text)
        if len(attempts) < 4:
            raise TimeoutError(errno.ETIMEDOUT, "timed out")
        return (group / "memory.current").write_text(str(64 << 20))

    pinned.kernel.write = reclaim_slowly
    pinned.pin(memory="64Mi")
    assert (int((group / "memory.max").read_text()), len(attempts)) == (64 << 20, 4)


@pytest.mark.long(light=True)
def test_pin_is_rolled_back_if_another_drop_in_overrides_the_slice(node):
    node.overriding_slice = "system.slice"
    with pytest.raises(AgentError, match=r"another drop-in overrides zz-pinfold\.conf and sets Slice=system\.slice"):
        node.pin(cpu="1", memory="1Gi")
    assert (node.pods(), node.files()) == ({}, {})


@pytest.mark.long(light=True)
def test_rollback_makes_systemd_forget_the_removed_slice_setting(node):
    def remove_manifest_during_reload(member, body):
        if member == "Reload":
            (node.manifests / "pin-db.yaml").unlink(missing_ok=True)
            loaded.append(node.db["Slice"])
        return node.handle_dbus_call(member, body)

    loaded, node.manager.act = [], remove_manifest_during_reload
    with pytest.raises(AgentError, match="manifest"):
        node.pin(cpu="1", memory="1Gi")
    assert (node.db["Slice"], node.pods(), node.files()) == ("system.slice", {}, {})
    assert loaded == ["system.slice", SLICE], "the command must fail after systemd has loaded the drop-in"


def test_pin_command_does_not_overwrite_unrelated_manifests_or_pods(node):
    other = "{apiVersion: v1, kind: Pod, metadata: {name: db}, spec: {containers: [{name: a, image: b}]}}"
    (node.manifests / "mine.yaml").write_text(other)
    (node.manifests / "pin-shop.yaml").write_text("# mine")
    node.host.agent.call("look", {})
    before = node.files()
    for name, message in (("db", "another pod is named default/db"), ("shop", "not written by pinfold")):
        with pytest.raises(AgentError, match=message):
            node.pin(name, container=True, cpu="1", memory="1Gi")
    assert node.files() == before


@pytest.mark.long(light=True)
def test_a_memory_limit_below_the_usage_is_rejected(pinned):
    group = pinned.kernel.root / ROOT / SLICE
    (group / "memory.current").write_text(str(512 << 20))
    with pytest.raises(AgentError, match="below current usage"):
        pinned.pin(memory="64Mi")
    assert (int((group / "memory.max").read_text()), pinned.cpus()) == (1 << 30, "1-2")
    assert [pod["resize"] for pod in pinned.host.agent.call("status", {})["pods"]] == ["none"]


@pytest.mark.long(light=True)
def test_a_pin_without_memory_has_exclusive_cpus_and_leaves_the_memory_limits_alone(machine):
    machine.db["MemoryMax"] = 64 << 20
    limit = machine.kernel.root / ROOT / SLICE / "memory.max"
    with machine.agent():
        assert machine.pin(cpu="2")[0] == "db.service: exclusive CPUs 1-2 (pod default/db)"
        machine.restart()
        assert machine.pin(cpu="3")[-1] == "The workload is now running on these CPUs"
    with machine.agent():
        assert "warning" not in problems_and_explanation(machine)[1]
        assert (machine.cpus(), machine.pods()["db"]["enforcement"], limit.read_text()) == ("1-3", "applied", "max\n")
        machine.pin(memory="64Mi")
        assert (machine.cpus(), int(limit.read_text())) == ("1-3", 64 << 20)
        machine.unpin()
        machine.pin(cpu="3")
        assert (machine.cpus(), machine.pods()["db"]["enforcement"], limit.read_text()) == ("1-3", "applied", "max\n")


def test_the_static_memory_policy_requires_memory(machine):
    with machine.agent(managers=STATIC_MEMORY):
        with pytest.raises(AgentError, match="missing --memory"):
            machine.pin(cpu="2")
        with pytest.raises(AgentError, match="missing --cpu"):
            machine.pin(memory="1Gi")
        assert machine.files() == {}


@pytest.mark.long(light=True)
def test_a_pin_without_memory_keeps_its_cpus_when_the_memory_policy_becomes_static(machine):
    with machine.agent():
        machine.pin(cpu="2")
        machine.restart()
    with machine.agent(managers=STATIC_MEMORY):
        assert (machine.cpus(), machine.pods()["db"]["enforcement"]) == ("1-2", "applied")
        machine.pin(memory="64Mi")
        assert (machine.cpus(), machine.pods()["db"]["enforcement"]) == ("1-2", "applied")


@pytest.mark.long(light=True)
def test_a_first_limit_must_cover_the_usage_without_the_page_cache(node):
    node.restart()
    group = node.kernel.root / "system.slice/db.service"
    (group / "memory.current").write_text(str(500 << 20))
    stat = {"file": 450, "shmem": 12, "active_file": 38, "inactive_file": 400}
    (group / "memory.stat").write_text("".join(f"{name} {mib << 20}\n" for name, mib in stat.items()))
    with pytest.raises(AgentError, match=r"db\.service uses 62Mi of memory .* at a limit of 61Mi"):
        node.pin(cpu="2", memory="61Mi")
    assert (node.files(), node.pods()) == ({}, {})
    node.pin(cpu="2", memory="64Mi")
    with pytest.raises(AgentError, match="uses 62Mi"):  # the service has not restarted yet
        node.pin(memory="32Mi")


def test_without_memory_accounting_the_usage_of_the_processes_counts(node):
    node.restart(os.getpid())
    with pytest.raises(AgentError, match=r"uses \d+Mi of memory"):
        node.pin(cpu="2", memory="6Mi")


def problems_and_explanation(node):
    problems = node.host.agent.call("status", {})["problems"]
    return " ".join(problems), " ".join(node.host.agent.call("explain", {"pod": "db"})["pods"][0]["text"].split())


@pytest.mark.long(light=True)
def test_oom_kills_are_a_problem_until_the_limit_changes(pinned):
    assert problems_and_explanation(pinned)[0] == ""
    (pinned.kernel.root / ROOT / SLICE / "memory.events").write_text("oom 9\noom_kill 5\noom_group_kill 0\n")
    assert all("has had 5 OOM kills; its memory limit is 1Gi" in each for each in problems_and_explanation(pinned))
    pinned.pin(memory="2Gi")
    problems, explanation = problems_and_explanation(pinned)
    assert (problems, "5 OOM kills" in explanation) == ("", True)


@pytest.mark.long(light=True)
def test_an_oom_kill_below_the_limit_names_the_numa_node(machine):
    with machine.agent(managers=STATIC_MEMORY):
        machine.pin(cpu="2", memory="1Gi")
        for ooms, kills, is_below in ((0, 1, True), (0, 1, True), (1, 2, False), (1, 3, True)):
            (machine.kernel.root / ROOT / SLICE / "memory.events").write_text(f"oom {ooms}\noom_kill {kills}\n")
            for text in problems_and_explanation(machine):
                assert ("NUMA node 0 probably ran out" in text, "to raise it" in text) == (is_below, not is_below)


@pytest.mark.long(light=True)
@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_running_service_moves_only_to_a_numa_node_that_can_hold_it(machine, is_pinned):
    write_meminfo(machine.folder, 0, free_mib=100)
    with machine.agent(managers=nodes.managers(nodes.machine({0: "0-3", 1: "4-7"}), memory_policy="Static")):
        if is_pinned:
            machine.pin(cpu="1", memory="600Mi", prefer="numa-node=1")
        machine.restart()
        write_usage(machine.kernel.root / (ROOT / SLICE if is_pinned else "system.slice/db.service"), 0, 300)
        before = machine.files(), machine.cpus()
        with pytest.raises(AgentError, match=r"NUMA node 0 cannot hold db.service: it needs 600 MiB .* 100 MiB"):
            machine.pin(cpu="1", memory="600Mi", prefer="numa-node=0")
        assert (machine.files(), machine.cpus()) == before
        write_meminfo(machine.folder, 0, free_mib=100, cache_mib=500)
        assert "exclusive CPU 1 " in machine.pin(cpu="1", memory="600Mi", prefer="numa-node=0")[0]


def test_hugepages_that_processes_share_count_once(tmp_path):
    (tmp_path / "cgroup.procs").write_text("7\n8\n")
    for pid in "78":
        (tmp_path / pid).mkdir()
        (tmp_path / pid / "numa_maps").write_text(
            "7f00 default file=/anon_hugepage\\040(deleted) huge dirty=5 mapmax=2 N0=2 N1=3 kernelpagesize_kB=2048\n"
            "7f40 default file=/anon_hugepage\\040(deleted) huge anon=1 dirty=1 N1=1 kernelpagesize_kB=2048\n"
            "7f80 default file=/usr/bin/db mapped=9 N0=9 kernelpagesize_kB=4\n"
        )
    assert read_usage_by_node([tmp_path], tmp_path) == {"memory": {}, "hugepages-2Mi": {0: 4 << 20, 1: 10 << 20}}


@pytest.mark.long(light=True)
def test_a_failed_unit_is_a_problem_until_it_runs_again(pinned):
    pinned.stop()
    assert problems_and_explanation(pinned)[0] == ""
    pinned.db["Result"] = "oom-kill"
    assert all("db.service, which has failed (oom-kill)" in each for each in problems_and_explanation(pinned))
    pinned.db["Result"] = "success"
    pinned.restart()
    assert not any("has failed" in each for each in problems_and_explanation(pinned))


@pytest.mark.parametrize("setting", ["ExecStart", "ExecStartPost"])
def test_a_command_that_sets_its_own_cpus_is_rejected(node, setting):
    node.db[setting] = [("/usr/bin/taskset", ["/usr/bin/taskset", "-c", "2", "/usr/bin/db"])]
    with pytest.raises(AgentError, match="sets its own CPUs or NUMA nodes with `taskset -c 2`") as raised:
        node.pin(cpu="1")
    assert (f"remove it from {setting}=" in raised.value.hint, node.files()) == (True, {})


@pytest.mark.long(light=True)
def test_pin_says_if_the_search_for_taskset_gave_up(node):
    (script := node.folder / "start").write_text("#!/bin/sh\n" + "#" * 300_000 + "\ntaskset -c 2 db\n")
    node.db["ExecStart"] = [("/bin/sh", ["/bin/sh", str(script)])]
    assert f"stopped at its limit in {script}" in node.pin(cpu="1")[-1]


@pytest.mark.long(light=True)
def test_a_start_script_is_judged_by_its_processes_or_else_by_its_text(node):
    (script := node.folder / "start").write_text("#!/bin/sh\n[ -e /etc/fast ] && exec taskset -c 2 db\nexec db\n")
    node.db["ExecStart"] = [("/bin/sh", ["/bin/sh", str(script)])]
    with pytest.raises(AgentError, match=f"`taskset -c 2` in {script}"):
        node.pin(cpu="1")
    node.restart()
    node.threads[PID] = CPUSet.parse("2")
    with pytest.raises(AgentError, match=f"its process {PID} may use only CPU 2"):
        node.pin(cpu="1")
    node.threads[PID + 1] = CPUSet.parse("0-7")
    for thread in (PID, PID + 1):
        (node.folder / f"proc/{PID}/task/{thread}").mkdir(parents=True)
    with pytest.raises(AgentError, match=f"`taskset -c 2` in {script}"):
        node.pin(cpu="1")
    assert node.files() == {}
    node.threads[PID] = CPUSet.parse("0-7")
    assert "exclusive CPU 1" in node.pin(cpu="1")[0]


def run_script(node, text):
    (script := node.folder / "gateway.sh").write_text(text)
    node.db["ExecStart"] = [("/bin/sh", ["/bin/sh", str(script)])]
    node.restart()
    node.threads[PID] = CPUSet.parse("0-7")


def test_a_script_that_always_runs_taskset_is_rejected_whatever_its_process_shows(node):
    run_script(node, "exec taskset 0x20 sleep infinity\n")
    with pytest.raises(AgentError, match=r"`taskset 0x20` in .*gateway\.sh"):
        node.pin(cpu="1")
    assert node.files() == {}


def test_a_process_in_a_restricted_cpuset_does_not_show_that_its_script_skipped_taskset(node):
    run_script(node, "[ -e /etc/fast ] && exec taskset -c 5 db\nexec db\n")
    node.kernel.write(node.kernel.root / "system.slice/cpuset.cpus", "0-5")
    node.threads[PID] = CPUSet.parse("0-5")
    with pytest.raises(AgentError, match="`taskset -c 5`"):
        node.pin(cpu="1")


def test_the_cpuset_of_host_isolation_does_not_hide_that_a_script_skipped_taskset(machine):
    host = HostIsolation(ScriptedHost(machine.folder / "host").isolator(), frozenset)
    with machine.agent(host=host, isolates=True):
        machine.pin("shop", container=True, cpu="2")
        run_script(machine, "[ -e /etc/fast ] && exec taskset -c 5 db\nexec db\n")
        machine.kernel.write(machine.kernel.root / "system.slice/cpuset.cpus", "0,3-7")
        machine.threads[PID] = CPUSet.parse("0,3-7")
        assert "Other services: keep CPUs 0,4-7" in machine.pin(cpu="1")
    host.stop()


@pytest.mark.long(light=True)
def test_an_affinity_that_the_agent_remembers_counts_only_while_its_process_runs(machine):
    isolator = ScriptedHost(machine.folder / "host").isolator()
    isolator._remembered = [RememberedAffinity("system.slice/db.service", PID, CPUSet.parse("5"), 0.0)]
    with machine.agent(host=HostIsolation(isolator, frozenset, enforces=False)):
        run_script(machine, "exec db\n")
        with pytest.raises(AgentError, match=f"its process {PID} may use only CPU 5"):
            machine.pin(cpu="1")
        machine.restart(PID + 1)
        machine.threads[PID + 1] = CPUSet.parse("0-7")
        assert "exclusive CPU 1" in machine.pin(cpu="1")[0]


@pytest.mark.long(light=True)
def test_the_environment_and_directory_of_the_unit_are_used_to_read_its_script(node):
    (node.folder / "defaults").write_text('# comment\nCPUS="2-3"\n')
    (node.folder / "start").write_text('[ -n "$CPUS" ] && exec $TOOL -c "$CPUS" db\nexec db\n')
    node.db["ExecStart"] = [("/bin/sh", ["/bin/sh", "start"])]
    node.db |= {"Environment": ["TOOL=taskset"], "WorkingDirectory": f"!{node.folder}"}
    node.db["EnvironmentFiles"] = [("/missing", True), (str(node.folder / "defaults"), False)]
    with pytest.raises(AgentError, match="`taskset -c 2-3`"):
        node.pin(cpu="1")
    (node.folder / "defaults").write_text("CPUS=\n")
    assert "exclusive CPU 1" in node.pin(cpu="1")[0]


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("command", "may_fail", "is_rejected"),
    [
        ("taskset -c 2 warm-up", False, True),
        ("taskset -c 2 warm-up", True, False),
        ("taskset -pc 0 17", False, False),
        ("numactl --membind=0 warm-up", False, False),
    ],
)
def test_a_command_before_the_start_is_rejected_only_if_it_would_fail_the_start(node, command, may_fail, is_rejected):
    node.db["ExecStartPre"] = [(f"/usr/bin/{command.split()[0]}", command.split(), may_fail)]
    if is_rejected:
        with pytest.raises(AgentError, match="`taskset -c 2`"):
            node.pin(cpu="1")
    else:
        assert "exclusive CPU 1" in node.pin(cpu="1")[0]


@pytest.mark.long(light=True)
def test_a_running_script_may_bind_its_memory_unless_the_pin_does(machine):
    run_script(machine, "exec numactl --membind=1 db\n")
    with machine.agent(managers=STATIC_MEMORY), pytest.raises(AgentError, match="`numactl --membind=1`"):
        machine.pin(cpu="1", memory="64Mi")
    with machine.agent():
        assert "exclusive CPU 1" in machine.pin(cpu="1")[0]


@pytest.mark.long(light=True)
def test_a_service_that_inherits_the_affinity_of_systemd_can_be_pinned(node):
    node.restart()
    node.threads |= dict.fromkeys((1, PID), CPUSet.parse("0"))
    assert "exclusive CPU 1" in node.pin(cpu="1")[0]


@pytest.mark.long(light=True)
def test_a_service_that_already_runs_in_its_slice_can_be_resized_despite_its_own_cpus(pinned):
    pinned.db["ExecStart"] = [("/usr/bin/taskset", ["/usr/bin/taskset", "-c", "1", "/usr/bin/db"])]
    pinned.threads[PID] = CPUSet.parse("1")
    assert "exclusive CPUs 1-3" in pinned.pin(cpu="3")[0]


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("manager", "manager_cpuset", "threads", "reason"),
    [
        pytest.param("0,2", "", "2", "only CPU 2 of 1-2, because they inherit", id="inherited"),
        pytest.param("0", "0,3-7", "2", "only CPU 2 of 1-2, probably because", id="hidden by host isolation"),
        pytest.param("0,2", "", "1-2", "", id="reset by the runtime"),
        pytest.param("0,2", "", "2 1", "", id="threads divide the CPUs"),
        pytest.param("0,2", "", "1", "", id="another CPU than systemd's"),
        pytest.param("0", "", "2", "", id="systemd has none of the CPUs"),
        pytest.param("0,3-7", "0,3-7", "2", "", id="systemd has no affinity"),
    ],
)
def test_a_container_is_not_applied_if_systemd_keeps_it_on_a_part_of_its_cpus(
    node, manager, manager_cpuset, threads, reason
):
    node.pin("shop", container=True, cpu="2")
    for group in (PurePosixPath("init.scope"), payload := ROOT / "pinfold-pin.shop.slice/docker-1.scope"):
        node.hierarchy.create(group)
    node.kernel.write(node.kernel.root / "init.scope/cpuset.cpus", manager_cpuset)
    node.kernel.run(payload, PID)
    node.threads[1] = CPUSet.parse(manager)
    for thread, cpus in enumerate(threads.split(), PID):
        node.threads[thread] = CPUSet.parse(cpus)
        (node.folder / f"proc/{PID}/task/{thread}").mkdir(parents=True)
    pod = node.pods()["shop"]
    assert (pod["enforcement"], reason in pod["enforcementReason"]) == ("not applied" if reason else "applied", True)


@pytest.mark.long(light=True)
def test_a_paused_node_rejects_a_resize(pinned):
    pinned.host.agent.call("pause", {"on": True})
    with pytest.raises(AgentError, match=r"cannot be resized: .* while the agent is paused"):
        pinned.pin(cpu="3")
    assert "cpu: '2'" in (pinned.manifests / "pin-db.yaml").read_text()


@pytest.mark.long(light=True)
def test_status_reports_a_service_moved_to_another_slice(pinned):
    pinned.db["Slice"] = "other.slice"
    pinned.restart()
    assert "has Slice=other.slice" in pinned.pods()["db"]["enforcementReason"]


@pytest.mark.long(light=True)
def test_status_reports_main_process_outside_the_unit_cgroup(pinned):
    pinned.kernel.end(PID)
    assert "has left the unit's cgroup" in pinned.pods()["db"]["enforcementReason"]


@pytest.mark.long(light=True)
def test_status_reports_unit_cpuset_narrower_than_the_allocation(pinned):
    pinned.kernel.write(pinned.kernel.root / ROOT / SLICE / "db.service/cpuset.cpus", "2")
    assert "the CPUs are 2, not 1-2; remove AllowedCPUs=" in pinned.pods()["db"]["enforcementReason"]


@pytest.mark.long(light=True)
def test_status_reports_threads_with_mismatched_cpu_affinity(pinned):
    if os.sched_getaffinity(0) == {1, 2}:
        pytest.skip("the test process has exactly the allocated CPUs")
    pinned.restart(os.getpid())
    assert "remove CPUAffinity=" in pinned.pods()["db"]["enforcementReason"]


@pytest.mark.long(light=True)
def test_an_unpinned_service_keeps_its_cpus_until_it_restarts(pinned):
    lines = pinned.unpin()
    assert "CPUs stay allocated" in lines[0]
    assert "may not apply the service's own limits" in lines[-1]
    assert (pinned.cpus(), pinned.pods()["db"]["phase"]) == ("1-2", "terminating")
    with pytest.raises(AgentError, match="does not fit"):
        pinned.pin("shop", container=True, cpu="6", memory="1Gi")
    pinned.restart()
    pinned.host.agent.call("look", {})
    assert (pinned.cpus(), pinned.pods(), pinned.files(), pinned.hierarchy.children(ROOT)) == ("0-7", {}, {}, [])
    with pytest.raises(AgentError, match=r"db\.service is not pinned"):
        pinned.unpin()


@pytest.mark.long(light=True)
def test_pin_command_cancels_a_pending_unpin(pinned):
    pinned.unpin()
    assert pinned.pin(cpu="3", memory="1Gi")[3] == "The workload is now running on these CPUs"
    assert (pinned.cpus(), pinned.pods()["db"]["phase"]) == ("1-3", "running")


@pytest.mark.long(light=True)
def test_deleting_a_manifest_releases_cpus_without_stopping_the_slice(pinned):
    pinned.stop()
    (pinned.manifests / "pin-db.yaml").unlink()
    pinned.host.agent.call("look", {})
    assert "StopUnit" not in [member for member, _ in pinned.manager.calls]
    pinned.restart()
    assert (pinned.pods(), pinned.cpus()) == ({}, "0-7")


@pytest.mark.long(light=True)
def test_service_stays_pinned_after_a_reboot_that_loses_agent_state(machine):
    with machine.agent():
        machine.pin("shop", container=True, cpu="1", memory="1Gi")
        machine.pin(cpu="2", memory="1Gi")
    machine.reboot()
    machine.restart()
    assert machine.cpus() == "2-3"
    shutil.rmtree(machine.folder / "state")
    with machine.agent():
        assert (machine.cpus(), machine.pods()["db"]["enforcement"]) == ("2-3", "applied")


@pytest.mark.long(light=True)
def test_persisted_cpuset_is_removed_after_unpin_and_reboot(machine):
    with machine.agent():
        machine.pin(cpu="2", memory="1Gi")
        machine.restart()
        machine.unpin()
    machine.reboot()
    with machine.agent():
        assert (machine.pods(), machine.files()) == ({}, {})


@pytest.mark.long(light=True)
def test_persisted_cpuset_is_cleared_when_the_cpu_policy_becomes_none(machine):
    with machine.agent():
        machine.pin(cpu="2", memory="1Gi")
    machine.reboot()
    shutil.rmtree(machine.folder / "state")
    with machine.agent(managers=start(T8, ManagerConfig())):
        machine.restart()
        assert machine.cpus() == "0-7"


def test_an_unsupported_node_is_rejected(machine):
    without_systemd = replace(machine.enforcement(), slices=WorkloadSlices(machine.hierarchy, ROOT, None))
    v1 = Enforcement(enforcer=NoOpEnforcer(), hierarchy=SimpleNamespace(version=1))
    cases = (
        (without_systemd, "through systemd"),
        (build_no_op_enforcement(), "backend is none"),
        (v1, "cgroup v1"),
    )
    for enforcement, message in cases:
        with machine.agent(enforcement), pytest.raises(AgentError, match=message):
            machine.pin(cpu="1", memory="1Gi")
    assert machine.files() == {}


@pytest.mark.parametrize("option", ["--cpu=0", "--cpu=-1", "--cpu=two", "--memory=512", "--memory=4m", "--memory=4GB"])
def test_an_invalid_size_is_a_usage_error(tmp_path, option):
    result = CliRunner().invoke(pin, ["db", option, f"--socket={tmp_path}/none"])
    assert (result.exit_code, option.partition("=")[0] in result.output) == (2, True)


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["db", "--cpu=4Gi"], "4Gi is more CPUs than any machine has; for an amount of memory, use --memory"),
        (["db", "--cpu=0,1"], "not a list of CPU IDs; for 2 CPUs, write 2"),
        (["db", "--cpu=4-7"], "for 4 CPUs, write 4"),
        (["--container", "", "--cpu=1"], "the container name is empty"),
        (["--container", " ", "--cpu=1"], "the container name is empty"),
    ],
)
def test_cpu_list_and_empty_container_name_are_usage_errors(tmp_path, arguments, advice):
    result = CliRunner().invoke(pin, [*arguments, f"--socket={tmp_path}/control.sock"])
    assert (result.exit_code, advice in result.output) == (2, True)


@pytest.mark.long(light=True)
def test_change_of_preferences_moves_a_running_service_unless_it_does_not_fit(machine):
    node, topology = machine, discover(RawCPU(cpu, cpu % 4, cpu % 4 // 2, cpu % 4 // 2) for cpu in range(8))
    with node.agent(managers=nodes.managers(replace(nodes.machine({0: "0-3", 1: "4-7"}), topology=topology))):
        pinned = node.pin(cpu="2", prefer="one-thread-per-core")
        node.restart()
        assert (pinned[1], node.cpus()) == ("CPU preferences: one-thread-per-core (idle: CPU 5)", "1")
        node.pin(cpu="4")
        assert (node.cpus(), node.pods()["db"]["cpus"]) == ("1-2", "1-2,5-6")
        files = node.files()
        with pytest.raises(AgentError, match="cannot tell performance and efficiency cores apart"):
            node.pin(prefer="efficiency-cores")
        assert (node.files(), node.cpus(), node.host.agent.call("status", {})["refused"]) == (files, "1-2", [])
        node.pin(cpu="2", prefer="numa-node=1")
        assert node.cpus() == "2,6"
        node.pin(cpu="1", prefer="")
        assert (node.cpus(), "cpu-preferences" in str(node.files())) == ("1", False)  # where it started


def test_pin_warns_beforehand_that_a_running_service_keeps_no_first_cpu(machine):
    announced = []
    machine.announce = lambda line: announced.append((line, machine.cpus()))
    with machine.agent(managers=nodes.managers(nodes.machine({0: "0-3", 1: "4-7"}))):
        machine.pin(cpu="2")
        machine.restart()
        machine.pin(cpu="1")
        assert announced == []
        machine.pin(prefer="numa-node=1")
        ((warning, cpus_then),) = announced
        assert warning.startswith(
            "Warning: pod default/db keeps none of the CPUs on which it started (1-2); if it uses"
        )
        assert (cpus_then, machine.cpus()) == ("1", "4")
        machine.restart(PID + 1)
        machine.pin(prefer="")
        assert (len(announced), machine.cpus()) == (1, "4")
