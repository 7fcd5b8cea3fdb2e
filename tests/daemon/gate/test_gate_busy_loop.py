"""A container whose allocation is saved starts on its CPUs, wherever the reconcile loop is at that moment."""

import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.daemon.gate import nri_connection
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.enforcement.cgroups.systemd.client import SystemdBus
from pinfold.enforcement.cgroups.systemd.drop_ins import TRANSIENT_UNITS
from pinfold.enforcement.cgroups.units import UnitWriter
from pinfold.enforcement.passes.progress import Applied
from pinfold.enforcement.start_writer import StartWriter
from pinfold.model.cgroup_names import ContainerCgroup, Driver
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from pinfold.proto import nri_v1alpha1_pb2 as nri
from tests.enforcement.cgroups.cgroup_parent import need_cpus, real_parent
from tests.harness.cgroup_paths import pod_cgroup
from tests.harness.pinned_memory import MACHINE, write_meminfo, write_usage
from tests.harness.start_gate import ID, gated, request
from tests.harness.state_managers import T8, rules
from tests.harness.waiting import wait_until
from tests.policies.nodes import managers, pod

OTHER_ID = "d" * 64
KEY = ContainerCgroup("db", "app", ID)
LATE_NEIGHBORS = "a container starts before its neighbors have moved"


@pytest.fixture(autouse=True)
def _no_deadline_for_writes(monkeypatch):
    monkeypatch.setattr(nri_connection, "_WRITE_SECONDS", 20.0)


def cpus_of(node, group):
    return node.kernel.read(group / "cpuset.cpus.effective")


@contextmanager
def stalled_pass(node, pods, writes=0, after_write=lambda: None):
    """List these pods, and stop the loop after this many cgroup writes, if it makes more. Finish its pass afterward."""
    write = node.kernel.write
    stalled = threading.Event()
    resumed = threading.Event()

    def write_slowly(path, text):
        nonlocal writes
        if threading.current_thread().name not in ("calls", "MainThread"):
            writes -= 1
            if writes < 0:
                stalled.set()
                assert resumed.wait(60)
        write(path, text)
        after_write()

    node.daemon.call("look", {})
    node.kernel.write = write_slowly
    node.kubelet.pods = pods
    with ThreadPoolExecutor() as thread:
        thread.submit(node.daemon.call, "look", {}).add_done_callback(lambda _: stalled.set())
        try:
            assert stalled.wait(60)
            yield
        finally:
            resumed.set()
    node.daemon.call("look", {})
    node.kernel.write = write


def start_neighbor(node):
    group = node.create_cgroup("small", instance=OTHER_ID)
    node.runtime.call("StartContainer", request("small", 0.5, instance=OTHER_ID))
    return group


@pytest.mark.parametrize("is_paused", [False, True])
def test_containers_start_on_their_cpus_without_a_response_from_the_loop(tmp_path, caplog, is_paused):
    with gated(tmp_path, wait=3600, unplaced="wait") as node:
        node.daemon.call("pause", {"on": is_paused})
        node.block_loop()
        created = node.runtime.call("CreateContainer", request("db"))
        assert (created.status.code, created.payload) == (0, b""), "the runtime stores no cpuset"
        group = node.create_cgroup("db")
        node.kernel.write(group / "cpu.max", "100000 100000")
        node.runtime.call("StartContainer", request("db"))
        assert (cpus_of(node, group), node.kernel.read(group / "cpu.max")) == ("1", "max 100000")
        assert cpus_of(node, start_neighbor(node)) == "0,2-7"
        assert (node.started(), len(node.host_waits)) == ({"pinned": 1, "shared": 1}, 1)
        assert LATE_NEIGHBORS not in caplog.text


def test_late_neighbors_are_reported_and_the_pod_is_not_marked(tmp_path, caplog):
    with gated(tmp_path, wait=0.05) as node:
        neighbor = start_neighbor(node)
        with stalled_pass(node, [*node.kubelet.pods, pod("new", cpu="2")]):
            group = node.create_cgroup("new")
            node.runtime.call("StartContainer", request("new", 2))
            assert (cpus_of(node, group), cpus_of(node, neighbor)) == ("2-3", "0,2-7")
        assert (cpus_of(node, neighbor), node.events, caplog.text.count(LATE_NEIGHBORS)) == ("0,4-7", [], 1)
        totals = {metric.name: values for metric, values in node.counters.totals()}
        assert totals["pinfold_starts_before_neighbors_total"] == {(): 1}


def test_creation_waits_only_for_the_save_and_the_start_for_the_neighbors(tmp_path, caplog):
    with gated(tmp_path, wait=3600, unplaced="wait") as node, ThreadPoolExecutor() as runtime:
        neighbor = start_neighbor(node)
        created = runtime.submit(node.runtime.call, "CreateContainer", request("new", 2))
        wait_until(node.kubelet.refreshed.is_set)
        with stalled_pass(node, [*node.kubelet.pods, pod("new", cpu="2")]):
            assert created.result().status.code == 0
            node.create_cgroup("new")
            seen = node.begin_start(runtime, request("new", 2), lambda: cpus_of(node, neighbor))
        assert (seen.result(), LATE_NEIGHBORS in caplog.text) == ("0,4-7", False)


def test_grown_container_restarts_only_after_its_neighbors_have_left_the_new_cpus(tmp_path):
    with gated(tmp_path, wait=3600) as node, ThreadPoolExecutor() as runtime:
        neighbor = start_neighbor(node)
        with stalled_pass(node, [pod("db", cpu="3"), pod("small", cpu="500m")]):
            group = node.create_cgroup("db")
            assert cpus_of(node, neighbor) == "0,2-7"
            seen = node.begin_start(runtime, request("db", 3), lambda: (cpus_of(node, group), cpus_of(node, neighbor)))
        assert seen.result() == ("1-3", "0,4-7")


def test_exclusive_cpus_are_added_to_a_pods_cgroup_that_the_loop_has_not_written(tmp_path):
    with gated(tmp_path, wait=0.01) as node:
        node.block_loop()
        group = node.create_cgroup("db")
        node.kernel.write(group.parent / "cpuset.cpus", "0,2-7")
        node.runtime.call("StartContainer", request("db"))
        assert (cpus_of(node, group), cpus_of(node, group.parent), node.started()) == ("1", "0-7", {"pinned": 1})


@pytest.mark.parametrize("linux", [(5, 10), (6, 1)])
@pytest.mark.parametrize(("remote_mib", "mems"), [(0, "0"), (60, "0-1")])
def test_memory_is_pinned_unless_the_pods_pages_do_not_fit(tmp_path, linux, remote_mib, mems):
    write_meminfo(tmp_path, 0, free_mib=10)
    with gated(tmp_path, rules(managers(MACHINE, memory_policy="Static")), wait=0.01) as node:
        node.kernel.linux = linux
        node.block_loop()
        group = node.create_cgroup("db")
        write_usage(group.parent, 0, remote_mib)
        node.runtime.call("StartContainer", request("db"))
        assert (cpus_of(node, group), node.kernel.read(group / "cpuset.mems.effective")) == ("1", mems)
        node.kubelet.free.set()
        node.daemon.call("look", {})
        assert node.kernel.read(group.parent / "cpuset.cpus"), "the container does not block its pod's cpuset"


def test_restarted_container_is_pinned_in_a_pod_whose_cpuset_is_locked(tmp_path):
    """On Linux 5.10, a pod that was adopted from a static kubelet cannot get a cpuset."""
    with gated(tmp_path, rules(managers(MACHINE, memory_policy="Static")), wait=0.01) as node:
        node.kernel.linux = (5, 10)
        node.block_loop()
        sibling = node.create_cgroup("db", instance=OTHER_ID)
        for name in ("cpuset.cpus", "cpuset.mems"):
            node.kernel.write(sibling / name, "0")
        group = node.create_cgroup("db")
        node.runtime.call("StartContainer", request("db"))
        assert (cpus_of(node, group), node.started()) == ("1", {"pinned": 1})


def test_container_gets_its_cpus_but_does_not_lock_its_pod_if_the_write_to_the_pod_fails(tmp_path):
    with gated(tmp_path, rules(managers(MACHINE, memory_policy="Static")), wait=0.01) as node:
        node.kernel.linux = (5, 10)
        node.block_loop()
        group = node.create_cgroup("db")
        node.kernel.read_only = group.parent
        node.runtime.call("StartContainer", request("db"))
        assert (cpus_of(node, group), node.kernel.read(group / "cpuset.mems"), node.started()) == (
            "1",
            "",
            {"failed": 1},
        )
        node.kernel.read_only = None
        node.kubelet.free.set()
        node.daemon.call("look", {})
        assert (node.kernel.read(group / "cpuset.mems"), node.kernel.read(group.parent / "cpuset.cpus")) == ("0", "0-3")


def test_container_of_an_unlisted_pod_is_reported_although_it_has_no_reserved_cpu(tmp_path):
    """Its cpuset does not show that it started unpinned, because it differs from that of its pod."""
    under = rules(managers(T8, options={"strict-cpu-reservation": "true"}))
    with gated(tmp_path, under, wait=0.01) as node:
        node.block_loop()
        node.create_cgroup("new")
        node.runtime.call("StartContainer", request("new"))
        node.kubelet.pods = [*node.kubelet.pods, pod("new", cpu="1")]
        node.kubelet.free.set()
        node.daemon.call("look", {})
        assert (node.started(), [event.reason for event in node.events]) == ({"unknown": 1}, ["StartedUnpinned"])


@pytest.mark.parametrize(("cpus", "final", "reasons"), [(0.5, "0,2-7", []), (2, "2-3", ["StartedUnpinned"])])
def test_container_without_a_decision_avoids_exclusive_cpus(tmp_path, cpus, final, reasons):
    with gated(tmp_path, wait=0.01) as node:
        node.block_loop()
        group = node.create_cgroup("new")
        node.kubelet.pods = [*node.kubelet.pods, pod("new", cpu=str(cpus))]
        node.runtime.call("StartContainer", request("new", cpus))
        assert (cpus_of(node, group), node.started()) == ("0,2-7", {"late": 1})
        node.kubelet.free.set()
        node.daemon.call("look", {})
        assert (cpus_of(node, group), [event.reason for event in node.events]) == (final, reasons)


def test_cpuset_enters_the_spec_only_when_the_pods_cgroup_has_its_cpus(tmp_path):
    """On cgroup v1, the runtime could not create the container before that."""
    with gated(tmp_path, wait=3600, required=True) as node, ThreadPoolExecutor() as runtime:
        group = node.create_cgroup("new", instance=OTHER_ID).parent
        with stalled_pass(node, [pod("new", cpu="7")]):
            assert cpus_of(node, group) == "0,2-7"
            seen = runtime.submit(
                lambda: (node.runtime.call("CreateContainer", request("new", 7)), cpus_of(node, group))
            )
            with pytest.raises(TimeoutError):
                seen.result(0.2)
        assert seen.result()[1] == "0-7"


def test_container_that_was_removed_without_a_connection_is_forgotten(tmp_path):
    with gated(tmp_path, wait=0.01) as node:
        node.create_cgroup("db")
        node.runtime.call("StartContainer", request("db", 2))
        assert ID in node.gate.reported.started_before_resize
        node.gate.on_containers_listed([])
        assert ID not in repr(node.gate.reported)


def test_scope_and_cruns_child_are_written_and_stored_without_a_call_to_systemd(tmp_path):
    with gated(tmp_path) as node:
        node.block_loop()
        hierarchy = node.cgroups.hierarchy
        scope = pod_cgroup(Driver.SYSTEMD, QOSClass.GUARANTEED, "db") / f"crio-{ID}.scope"
        hierarchy.create(scope / "container")
        node.kernel.run(scope / "container", 100)
        unit = tmp_path / TRANSIENT_UNITS / scope.name
        unit.parent.mkdir(parents=True)
        unit.touch()
        writer = replace(node.cgroups.build_start_writer(), units=UnitWriter(hierarchy, SystemdBus(tmp_path)))
        writer.write(writer.plan(node.state_manager.snapshot.enforcement_target, Applied(), {}, KEY))
        assert [str(hierarchy.observe(group).cpus) for group in (scope, scope / "container")] == ["1", "1"]
        assert "AllowedCPUs=1\n" in Path(f"{unit}.d/50-AllowedCPUs.conf").read_text()


@pytest.mark.real
def test_kernel_runs_a_process_on_cpus_that_its_pods_cgroup_lacked(tmp_path):
    with gated(tmp_path) as node, real_parent(frozenset({"cpuset"})) as (hierarchy, parent):
        need_cpus(2, hierarchy)
        group = pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "db", f"/{parent}") / ID
        hierarchy.create(group)
        hierarchy.write(group.parent, Settings(CPUSet.parse("0")))
        writer = StartWriter(hierarchy, KubeletCgroups(hierarchy, f"/{parent}"), None, tmp_path)
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
            Path(hierarchy.directory("cpuset", group), "cgroup.procs").write_text(str(process.pid))
            writer.write(writer.plan(node.state_manager.snapshot.enforcement_target, Applied(), {}, KEY))
            assert os.sched_getaffinity(process.pid) == {1}


def test_runtime_is_asked_only_about_containers_that_nri_has_not_reported(tmp_path):
    def count_listings():
        before = node.runtime_listings
        node.list_pod(pod(f"next-{len(node.kubelet.pods)}", cpu="1"))
        return node.runtime_listings - before

    old = request("db", pod_sandbox_id="a" * 64)
    old.pod.id = "a" * 64
    new = request("small", 0.5, instance=OTHER_ID)
    new.pod.id = "b" * 64
    with gated(tmp_path, has_cri=True, connect=False) as node:
        node.runtime.shake_hands(nri.SynchronizeRequest(pods=[old.pod], containers=[old.container]))
        node.daemon.call("look", {})
        node.create_cgroup("db", instance=old.pod.id)
        count_listings()  # the first scan of kubepods always asks
        node.runtime.call("RunPodSandbox", new)
        node.runtime.call("CreateContainer", new)
        for instance in (new.pod.id, OTHER_ID):
            node.create_cgroup("small", instance=instance)
        assert count_listings() == 0
        node.create_cgroup("small", instance="e" * 64)
        assert count_listings() > 0
