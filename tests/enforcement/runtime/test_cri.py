"""Tests of how backend `cri` handles the runtime's errors and stored cpusets."""

import errno
import socket
from contextlib import closing
from typing import Any

import pytest

from pinfold.enforcement.cgroups.errors import CgroupGoneError, RuntimeCallError
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.enforcement.rules.intents import CgroupOptions, Intents
from pinfold.enforcement.rules.spec_quotas import plan_quotas_beside_runtime
from pinfold.enforcement.rules.write_plan import pins_of
from pinfold.enforcement.runtime.cri import CRIClient, RuntimeCpusetSyncer, RuntimeWriter
from pinfold.model.cgroup_names import ContainerCgroup, Driver
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from pinfold.model.state import PodRecord, Resize
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.enforcement.runtime.storing_runtime import StoringRuntime
from tests.harness.cgroup_paths import pod_cgroup
from tests.policies import nodes


def test_unresponsive_runtime_blocks_the_caller_only_once(tmp_path):
    path = tmp_path / "cri.sock"
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(path))
        silent.listen()
        calls = BoundedCalls(0.1)
        with closing(CRIClient(str(path), timeout_seconds=60, calls=calls)) as client:
            for _ in range(50):
                with pytest.raises(RuntimeCallError, match="timed out waiting for the runtime"):
                    client.version()
            assert calls.timed_out_count == 1


@pytest.mark.parametrize(("is_stale", "reason"), [(False, "No such file or directory"), (True, "Connection refused")])
def test_failed_connection_names_the_socket_once_with_the_reason(tmp_path, is_stale, reason):
    path = tmp_path / "cri.sock"
    if is_stale:
        socket.create_server(str(path), family=socket.AF_UNIX).close()
    with closing(CRIClient(str(path))) as client, pytest.raises(RuntimeCallError) as raised:
        client.version()
    assert str(raised.value) == f"{path}: UNAVAILABLE: cannot connect: {reason}"


class RejectingRuntime:
    """A runtime that rejects every container update."""

    def update(self, container_id, resources):
        raise RuntimeCallError("crio.sock", "UNKNOWN: container is not running")


@pytest.mark.parametrize(("alive", "error"), [(False, CgroupGoneError), (True, RuntimeCallError)])
def test_rejected_update_of_an_exited_container_is_not_a_failure(tmp_path, alive, error):
    kernel = ScriptedV2(tmp_path / "cgroup")
    hierarchy = detect_hierarchy(kernel.root, kernel)
    group = pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "uid") / ("a" * 64)
    hierarchy.create(group)
    if alive:
        kernel.alive.add(7)
        kernel.write(kernel.root / group / "cgroup.procs", "7")
    runtime: Any = RejectingRuntime()
    with pytest.raises(error) as raised:
        RuntimeWriter(hierarchy, runtime).write(group, Settings(cpus=CPUSet.parse("1")))
    assert type(raised.value) is error


class StartingRuntime:
    """A runtime that is starting the container: the first update changes its configuration but not its cgroup."""

    def __init__(self, hierarchy, group):
        self.hierarchy, self.group, self.updates = hierarchy, group, []

    def update(self, container_id, resources):
        self.updates.append(resources.cpuset_cpus)
        if len(self.updates) > 1:
            self.hierarchy.write(self.group, Settings(cpus=CPUSet.parse(resources.cpuset_cpus)))


def test_update_lost_during_container_start_is_retried_immediately(tmp_path):
    kernel = ScriptedV2(tmp_path / "cgroup")
    hierarchy = detect_hierarchy(kernel.root, kernel)
    group = pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "uid") / ("a" * 64)
    hierarchy.create(group)
    runtime: Any = StartingRuntime(hierarchy, group)
    RuntimeWriter(hierarchy, runtime).write(group, Settings(cpus=CPUSet.parse("1")))
    assert runtime.updates == ["1", "1"]
    assert hierarchy.observe(group).effective == CPUSet.parse("1")


class ReapplyingRuntime:
    """A runtime that applies the whole spec at every update, as containerd does."""

    def __init__(self, hierarchy, group):
        self.hierarchy, self.group, self.quota = hierarchy, group, 200_000

    def update(self, container_id, resources):
        self.quota = resources.cpu_quota or self.quota
        self.hierarchy.write(self.group, Settings(CPUSet.parse(resources.cpuset_cpus) or None, quota_us=self.quota))


class ReadOnlyFiles:
    def __init__(self, kernel):
        self.kernel = kernel

    def __getattr__(self, name):
        return getattr(self.kernel, name)

    def write(self, path, text):
        raise OSError(errno.EROFS, "Read-only file system")


@pytest.mark.parametrize(
    ("is_read_only", "reported_cpus", "in_cgroup", "in_spec"),
    [(False, "2", -1, 200_000), (True, "2", -1, -1), (True, "3", 200_000, 200_000)],
)
def test_spec_keeps_the_kubelets_quota_while_the_status_needs_it(
    tmp_path, is_read_only, reported_cpus, in_cgroup, in_spec
):
    kernel = ScriptedV2(tmp_path / "cgroup")
    hierarchy = detect_hierarchy(kernel.root, kernel)
    group = pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "db") / ("a" * 64)
    hierarchy.create(group)
    hierarchy.write(group, Settings(CPUSet.parse("1-3")))
    runtime = ReapplyingRuntime(hierarchy, group)
    writer = RuntimeWriter(detect_hierarchy(kernel.root, ReadOnlyFiles(kernel)) if is_read_only else hierarchy, runtime)
    record = PodRecord(nodes.pod("db"), resize=Resize(actual=nodes.pod("db", cpu=reported_cpus)))
    intents = Intents(nodes.grants(nodes.cpus("0", db={"app": "1-2"})), {"db": record.pod}, CgroupOptions())
    plan = pins_of(intents, {ContainerCgroup("db", "app"): hierarchy.observe(group)})
    for pin in plan_quotas_beside_runtime(plan, intents, {"db": record}).pins:
        writer.write(group, pin.settings)
    seen = hierarchy.observe(group)
    assert (str(seen.effective), seen.quota_us, runtime.quota) == ("1-2", in_cgroup, in_spec)


def test_stale_cpuset_stored_in_the_runtime_is_updated():
    runtime: Any = StoringRuntime(a="0-3", b="0", c="")
    pod = pod_cgroup(Driver.CGROUPFS, QOSClass.BURSTABLE, "uid")

    def hold(cpus):
        sets.update_stale_cpusets(
            {pod: Settings(cpus=CPUSet.parse(cpus))}
            | {pod / (name * 64): Settings(cpus=CPUSet.parse(cpus)) for name in "abc"}
        )

    sets = RuntimeCpusetSyncer(runtime)
    runtime.silent = True
    hold("0-1")
    runtime.silent = False
    hold("0-1")
    assert runtime.updates == [("a", "0-1")], "b would be narrow for a moment, c remembers nothing"
    hold("0-1")
    hold("0-3")
    assert runtime.asked == ["a", "b", "c"]
    hold("0")
    assert runtime.updates == [("a", "0-1"), ("a", "0")]


def test_cpuset_that_a_release_has_stored_is_updated_when_pinning_resumes():
    runtime: Any = StoringRuntime(a="1")
    syncer, group = RuntimeCpusetSyncer(runtime), pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "uid") / ("a" * 64)
    syncer.update_stale_cpusets({group: Settings(CPUSet.parse("0-3"))})
    runtime.cpus["a" * 64] = CPUSet.parse("0-3")
    syncer.update_stale_cpusets({group: Settings(CPUSet.parse("1"))})
    assert runtime.updates == [("a", "1")]
