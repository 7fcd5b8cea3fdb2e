"""Tests of how the CRI client handles the runtime's errors and stored cpusets."""

import socket
from contextlib import closing
from typing import Any

import pytest

from pinfold.enforcement.cgroups.errors import RuntimeCallError
from pinfold.enforcement.runtime.cri import CRIClient, RuntimeCpusetSyncer
from pinfold.model.cgroup_names import Driver
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.enforcement.runtime.storing_runtime import StoringRuntime
from tests.harness.cgroup_paths import pod_cgroup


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


@pytest.mark.parametrize("settings", [Settings(cpus=CPUSet()), Settings(mems=0)])
def test_empty_cpuset_is_never_sent_to_the_runtime(tmp_path, settings):
    with closing(CRIClient(str(tmp_path / "cri.sock"))) as client, pytest.raises(ValueError, match="empty cpuset"):
        client.update_spec("a" * 64, settings)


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
