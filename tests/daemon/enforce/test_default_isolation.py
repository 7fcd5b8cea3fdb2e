"""Without `enforcement.hostIsolation`, other services leave the CPUs of pins. The real loop runs on a simulated host."""

import random
import shutil
from dataclasses import replace
from functools import partial
from pathlib import PurePosixPath

import click
import pytest

from pinfold.commands.pin.result import describe_other_services
from pinfold.commands.status import format_node_status
from pinfold.config.load import load
from pinfold.daemon.enforce import host_isolation
from pinfold.daemon.enforce.host_isolation import HostIsolation, runs_in_installed_unit
from pinfold.isolation.rules.cpus import workload_cgroups
from pinfold.isolation.rules.isolated_pins import IsolatedPods, select_isolated_cpus
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.state import PodPhase
from pinfold.policies.pods.host_workloads import UNIT_ANNOTATION, pod_name, workload_slice_path
from pinfold.tools.installation.boot import isolate_saved_pins
from tests.daemon.simulation import Simulation
from tests.harness.files import dump_yaml
from tests.harness.waiting import wait_until
from tests.isolation.scripted_host import ScriptedHost

ALL = CPUSet.parse("0-7")
SLICE_OF = partial(workload_slice_path, PurePosixPath("pinfold.slice"))
CRON = "system.slice/cron.service"


class Node(Simulation):
    """A host with cron.service, and CPU 0 reserved."""

    def __init__(self, folder):
        super().__init__(folder)
        self.host, self.is_installed = ScriptedHost(folder / "root"), True
        self.host.cgroup("user.slice")
        (self.cron,) = self.host.run(CRON, "0-7")

    def start(self):
        workloads = workload_cgroups(PurePosixPath("pinfold"))
        self.outputs["host"] = HostIsolation(
            self.host.isolator(), lambda: workloads, get_slice=SLICE_OF, is_installed=self.is_installed
        )
        super().start()

    def kill(self, **how):
        self.outputs["host"].stop()
        super().kill(**how)

    def pin(self, name, cpus):
        """Write the manifest of `pinfold pin`; a name without ".service" is a container's. Return its CPUs."""
        pod = pod_name(name)
        metadata = {"name": pod, "uid": f"pin.{pod}", "annotations": {UNIT_ANNOTATION: name} if "." in name else {}}
        container = {"name": "main", "image": "none", "resources": {"limits": {"cpu": str(cpus), "memory": "64Mi"}}}
        manifest = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container]}}
        (self.folder / "new").write_text(dump_yaml(manifest))
        (self.folder / "new").rename(self.folder / f"manifests/pin-{pod}.yaml")
        self.run()
        return self.cpus(name)

    def unpin(self, name):
        (self.folder / f"manifests/pin-{pod_name(name)}.yaml").unlink()
        self.run()

    def cpus(self, name):
        return self.state.grants.cpu.held_by(f"pin.{pod_name(name)}")

    def settled(self):
        def read():
            status = self.call("status")
            parts = status.get("hostIsolation", {}).get("parts", {})
            return all(part["state"] != "pending" for part in parts.values()) and status

        return wait_until(read, "a completed pass")

    def left_to_cron(self):
        return CPUSet.of(self.host.get_affinity(self.cron))

    def until_cron_has(self, cpus):
        wait_until(lambda: self.left_to_cron() == cpus, lambda: f"CPUs {cpus}, not {self.left_to_cron()}")

    def describe(self, name):
        status = self.settled()
        pod = next(each for each in status["pods"] if each["name"] == pod_name(name))
        return list(describe_other_services(name if "." in name else "", pod, status))


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A started node on which only a notification can cause a pass."""
    for name in ("_POLL_SECONDS", "_RESYNC_SECONDS", "_WATCHED_RESYNC_SECONDS"):
        monkeypatch.setattr(host_isolation, name, 3600.0)
    node = Node(tmp_path)
    node.start()
    yield node
    node.kill()


def test_services_leave_the_cpus_of_a_pin_until_it_is_unpinned(node):
    before = node.host.values()
    cpus = node.pin("db.service", 2)
    assert node.describe("db.service") == ["Other services: keep CPUs 0,3-7"]
    changed = {name for name, value in node.host.values().items() if value != before[name]}
    assert (node.left_to_cron(), changed) == (ALL - cpus, {"system.slice", CRON, "user.slice"})
    node.unpin("db.service")
    wait_until(lambda: not node.host.record.exists(), "the restore")
    assert (node.host.values(), "hostIsolation" in node.call("status")) == (before, False)


@pytest.mark.parametrize(
    ("key", "service", "cgroup"),
    [
        (None, "db.service", "system.slice/db.service"),
        (True, "db.service", "system.slice/db.service"),
        (None, "cpu.service", "system.slice/_cpu.service"),
        (None, "db@a.service", "system.slice/system-db.slice/db@a.service"),
        (None, "db@.service", "team.slice/db@7-1.service"),
    ],
)
def test_a_service_keeps_its_own_cpus_until_it_restarts(node, key, service, cgroup):
    node.configure(enforcement={"hostIsolation": key})
    node.call("reload")
    (pid,), earlier = node.host.run(cgroup, "0-7"), node.pin("cache.service", 1)
    cpus = node.pin(service, 4)
    assert node.describe(service) == [f"Other services: keep CPUs {ALL - earlier - cpus} after the restart"]
    assert CPUSet.of(node.host.get_affinity(pid)) == ALL - earlier
    lines = map(click.unstyle, format_node_status(node.settled()))
    assert any(f"(CPU 1; waiting for default/{pod_name(service)} to start pinned)" in line for line in lines)
    node.host.remove(cgroup)
    node.until_cron_has(ALL - earlier - cpus)
    node.host.run(cgroup, "0-7")  # as if another drop-in overrode Slice=
    node.until_cron_has(ALL - earlier)


@pytest.mark.parametrize(
    "cgroup",
    ["user.slice/user-1.slice/user@1.service/app.slice/db.service", "system.slice/system-db.slice/db@a.service"],
)
def test_a_unit_with_a_similar_name_does_not_delay_isolation(node, cgroup):
    node.host.run(cgroup, "0-7")
    node.until_cron_has(ALL - node.pin("db.service", 2))


def test_services_leave_the_cpus_of_a_container_when_it_first_starts(node):
    cpus = node.pin("shop", 2)
    assert node.describe("shop") == ["Other services: keep CPUs 0,3-7 after the container's start"]
    assert node.host.writes == []
    node.host.run(str(SLICE_OF("pin.shop")), "0-7")
    node.until_cron_has(ALL - cpus)


@pytest.mark.parametrize("is_installed", [True, False])
def test_a_manifest_pod_counts_while_a_command_runs_under_the_installed_unit(node, monkeypatch, is_installed):
    monkeypatch.setattr(host_isolation, "_WAIT_SECONDS", 60.0)
    node.is_installed = is_installed
    node.restart()
    node.apply("job")
    assert ("hostIsolation" in node.settled(), node.host.writes) == (False, [])
    node.manager.record_container_start("job", "app")
    for _ in range(3):
        node.host.run(str(SLICE_OF("job")), "0-7")
        node.call("look")
        node.outputs["host"].wait_until_applied(CPUSet.of([1]))
        assert node.left_to_cron() == (ALL - CPUSet.of([1]) if is_installed else ALL)
        node.host.run(str(SLICE_OF("job")))
        node.until_cron_has(ALL)
        wait_until(lambda: "hostIsolation" not in node.call("status"), "the status")
    node.pin("db.service", 2)
    assert node.describe("db.service") == ["Other services: keep CPUs 0-1,4-7"]


def reboot(node, failed=()):
    """Make the pass of pinfold-boot.service on the rebooted host, and return the CPUs of system.slice."""
    node.kill()
    node.host.reboot()
    shutil.copytree(node.host.state, node.directory, dirs_exist_ok=True)  # they are one directory on a real host
    overrides = {"state.directory": str(node.directory), "enforcement.cgroupRoot": str(node.host.cgroups)}
    assert set(failed) <= isolate_saved_pins(load(node.folder / "config.yaml", overrides).config).keys()
    return (node.host.cgroups / "system.slice/cpuset.cpus").read_text().strip()


def test_in_a_boot_services_leave_the_pins_that_will_start(node):
    node.host.run("system.slice/db.service", "0-7")  # it awaits its restart
    pinned = node.pin("db.service", 2)
    node.pin("shop", 1)  # it has never started
    node.pin("old.service", 1)
    node.apply("job")
    node.manager.record_container_start("job", "app")
    (node.folder / "manifests/pin-old.yaml").unlink()  # the agent does not see this any more
    assert reboot(node) == str(ALL - pinned)


def test_a_boot_names_the_cgroup_that_it_cannot_restrict(node):
    node.pin("db.service", 2)
    node.settled()
    node.kill()  # a running agent would write the new cgroup's cpuset
    node.host.cgroup("machine.slice")
    node.host.put("sys/fs/cgroup/machine.slice/cpuset.cpus", "damaged")
    assert reboot(node, failed=["cgroup machine.slice"])


def test_in_a_boot_a_program_finds_the_exclusive_cpu_to_which_it_binds_itself(node):
    node.host.run("system.slice/binder.service", "3")
    node.pin("db.service", 7)
    node.settled()
    assert reboot(node) == "0,3"


@pytest.mark.parametrize(
    "keys",
    [
        {"enforcement": {"hostIsolation": False}},
        {"enforcement": {"hostIsolation": True}, "sources": {"kubelet": {"url": "http://127.0.0.1:1"}}},
    ],
)
def test_a_boot_does_not_change_if_isolation_is_off_or_on_a_kubernetes_node(node, keys):
    node.pin("db.service", 2)
    node.configure(**keys)
    assert reboot(node) == ""


@pytest.mark.parametrize(("unit", "expected"), [("pinfold.service", True), ("not-pinfold.service", False)])
def test_the_installed_unit_is_recognized_by_its_cgroup(tmp_path, unit, expected):
    (tmp_path / "cgroup").write_text(f"0::/system.slice/{unit}\n")
    assert runs_in_installed_unit(tmp_path / "cgroup") == expected


@pytest.mark.parametrize(
    "keys", [{"enforcement": {"hostIsolation": False}}, {"sources": {"kubelet": {"url": "http://127.0.0.1:1"}}}]
)
def test_the_host_does_not_change_if_isolation_is_off_or_on_a_kubernetes_node(node, keys):
    node.configure(**keys)
    node.restart()
    node.pin("db.service", 2)
    (line,) = node.describe("db.service")
    assert (line.startswith("Other services: not isolated"), node.host.writes) == (True, [])


def test_the_default_is_no_problem_on_cgroup_v1(node):
    (node.host.cgroups / "cpuset.cpus.effective").unlink()
    node.apply("job")
    node.manager.record_container_start("job", "app")
    node.call("look")
    assert (node.settled()["problems"], node.host.writes) == ([], [])


def test_pin_names_what_cannot_be_isolated(node):
    node.host.fail["user.slice/cpuset.cpus"] = 30
    node.pin("db.service", 1)
    assert "; not isolated: cgroup user.slice: " in node.describe("db.service")[0]


def test_the_host_gets_a_pinned_cpu_that_is_reserved_later(node):
    cpus = node.pin("db.service", 2)
    node.configure(reservedSystemCPUs=f"0,{min(cpus)}")
    node.call("reload")
    node.settled()
    assert (node.cpus("db.service"), node.left_to_cron()) == (cpus, ALL - CPUSet.of([max(cpus)]))


def test_an_unpinned_workload_that_still_runs_is_not_isolated(node):
    node.pin("db.service", 2)
    record = replace(node.state.pods["pin.db"], phase=PodPhase.TERMINATING)
    state = replace(node.state, pods={"pin.db": record})
    for pods in IsolatedPods:
        assert select_isolated_cpus(state, pods, CPUSet(), SLICE_OF) == (CPUSet(), ())


def test_an_idle_host_is_not_polled(node, monkeypatch):
    monkeypatch.setattr(host_isolation, "_POLL_SECONDS", 1.0)
    monkeypatch.setattr(host_isolation, "_RESYNC_SECONDS", 20.0)
    timeouts, wait = [], host_isolation.ChangeWatch.wait
    monkeypatch.setattr(
        host_isolation.ChangeWatch,
        "wait",
        lambda self, seconds, *rest: timeouts.append(seconds) or wait(self, seconds, *rest),
    )
    node.host.run("system.slice/db.service", "0-7")
    node.pin("db.service", 2)
    wait_until(lambda: timeouts and timeouts[-1] > 1000, lambda: str(timeouts))


@pytest.mark.sampled(every=12)
@pytest.mark.parametrize("seed", range(12))
def test_no_sequence_of_pins_takes_a_service_off_its_own_or_the_reserved_cpus(node, seed):
    chance, host, running = random.Random(seed), node.host, {}
    if seed % 2 == 0:
        host.use_old_kernel()
    (bound,), pinned = host.run("system.slice/bound.service", "0-3"), set()

    def check_waiting_services(*_):
        for name, pid in running.items():
            assert node.cpus(name) | CPUSet.of([0]) <= CPUSet.of(host.get_affinity(pid)), name

    for _ in range(14):
        name = chance.choice(("a.service", "b.service", "c.service"))
        match chance.choice(("pin", "pin", "restart", "restart", "unpin", "agent")):
            case "pin":
                node.pin(name, chance.randint(1, 2))
                pinned.add(name)
            case "restart" if name in running:
                del running[name]
                host.remove(f"system.slice/{name}")
            case "restart" if name not in pinned:
                (running[name],) = host.run(f"system.slice/{name}", "0-7")
            case "unpin" if name in pinned:
                node.unpin(name)
                pinned.remove(name)
            case "agent" if not host.resets_affinity:
                node.restart()
        remaining = ALL - union(map(node.cpus, pinned - running.keys()))
        node.until_cron_has(remaining)
        wanted = set(CPUSet.parse("0-3") & remaining)
        wait_until(lambda wanted=wanted: host.get_affinity(bound) == wanted, "the bound service")
        node.settled()
        check_waiting_services()
