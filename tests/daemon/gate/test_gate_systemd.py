"""The start gate and the reconcile loop write the cgroups of the same systemd units, from two threads."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.enforcement.cgroups.files import TimeLimitedCgroupFiles
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.enforcement.cgroups.systemd.drop_ins import DropIns
from pinfold.enforcement.start_writer import StartPlan, StartWriter
from pinfold.model.cgroup_names import Driver
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.enforcement.cgroups.scripted_units import Subtree
from tests.harness.cgroup_paths import pod_cgroup

POD = pod_cgroup(Driver.SYSTEMD, QOSClass.GUARANTEED, "db")
SCOPE = POD / f"crio-{'c' * 64}.scope"


@pytest.fixture
def systemd(tmp_path):
    systemd = Subtree(tmp_path)
    systemd.hierarchy.create(SCOPE)
    systemd.transient.mkdir(parents=True)
    for group in (POD, SCOPE):
        (systemd.transient / group.name).touch()
    with systemd.manager.listening():
        yield systemd


def write_from_gate(systemd, cpusets):
    writer = StartWriter(systemd.hierarchy, KubeletCgroups(systemd.hierarchy), systemd.writer, systemd.bus.root)
    writer.write(StartPlan([(group, Settings(CPUSet.parse(cpus))) for group, cpus in cpusets.items()]))


def test_removal_of_a_pods_quota_keeps_the_cpus_that_the_gate_has_added(systemd):
    systemd.writer.write(POD, Settings(CPUSet.parse("0-3")))
    write_from_gate(systemd, {POD: "0-5", SCOPE: "4-5"})
    systemd.writer.write(POD, Settings(quota_us=NO_LIMIT))
    assert systemd.says(SCOPE, "cpuset.cpus.effective") == "4-5"


def test_scope_that_the_gate_has_written_counts_as_stored(systemd):
    """Otherwise crun's child cgroup cannot inherit from it, which costs a second pass over all cgroups."""
    write_from_gate(systemd, {SCOPE: "0-3"})
    systemd.writer.observe(SCOPE)
    assert systemd.writer.has_stored_cpus(SCOPE)


def test_two_threads_can_store_the_same_drop_in(systemd, monkeypatch):
    drop_ins = DropIns(systemd.bus.root)
    rename = FileOps.rename

    def rename_after_other_thread(*args):
        monkeypatch.setattr(FileOps, "rename", rename)
        wait([gate.submit(drop_ins.store, SCOPE.name, {"AllowedCPUs": "AllowedCPUs=2"})], 0.1)
        rename(*args)

    monkeypatch.setattr(FileOps, "rename", rename_after_other_thread)
    with ThreadPoolExecutor() as gate:
        drop_ins.store(SCOPE.name, {"AllowedCPUs": "AllowedCPUs=1"})
    assert (systemd.transient / f"{SCOPE.name}.d/50-AllowedCPUs.conf").read_text().endswith("AllowedCPUs=2\n")


def test_gate_can_write_a_file_that_the_loop_is_writing(systemd, monkeypatch):
    files = TimeLimitedCgroupFiles(BoundedCalls(60), systemd.kernel)
    path = str(systemd.kernel.root / POD / "cpuset.cpus")
    write = systemd.kernel.write

    def write_after_gate(*args):
        monkeypatch.setattr(systemd.kernel, "write", write)
        files.write(path, "0-3")
        write(*args)

    monkeypatch.setattr(systemd.kernel, "write", write_after_gate)
    files.write(path, "0-5")
    assert [text for _, text in systemd.kernel.writes[-2:]] == ["0-3", "0-5"]


def test_loop_does_not_take_the_gates_write_of_memory_nodes_for_a_migration(systemd, monkeypatch):
    """It would bypass systemd for the QoS slices, and then give every container below them its own cpuset."""
    files = TimeLimitedCgroupFiles(BoundedCalls(60), systemd.kernel)
    barrier = threading.Barrier(2, timeout=60)
    monkeypatch.setattr(systemd.kernel, "write", lambda *_: (barrier.wait(), barrier.wait()))
    with ThreadPoolExecutor() as gate:
        gate.submit(files.write, str(systemd.kernel.root / SCOPE / "cpuset.mems"), "0")
        barrier.wait()
        is_migrating = files.is_migrating_memory()
        barrier.wait()
    assert not is_migrating
