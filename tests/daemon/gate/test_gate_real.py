"""The CPUs that a program sees at startup, with a real containerd with NRI, a fake kubelet and the agent."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from pinfold.daemon.enforce.sandbox_updater import list_sandboxed_containers
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.enforcement.runtime.cri import CRIClient
from pinfold.model.cgroup_names import Driver
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.daemon.gated_node import Node, gated_node, until_connected
from tests.enforcement.runtime.containerd import Containerd, private_containerd
from tests.harness.cgroup_paths import pod_cgroup
from tests.harness.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def runtime() -> Iterator[Containerd]:
    with private_containerd(nri=True) as found:
        yield found


@pytest.fixture
def node(runtime: Containerd, tmp_path: Path) -> Iterator[Node]:
    with gated_node(runtime, tmp_path) as node:
        yield node


def test_program_starts_on_its_exclusive_cpu(node: Node) -> None:
    assert node.start("db", 1) == "1"
    assert node.start("web") == "0"


def test_exclusive_cpu_stays_allocated_until_pod_is_deleted(node: Node) -> None:
    assert node.start("db", 1) == "1"
    assert node.start("db", 1, attempt=1) == "1"
    assert node.start("next", 1) == "0", "there is no second exclusive CPU here: it runs unplaced"
    node.stop("db")
    node.agent.until(lambda status: node.agent.cpus() == {"next": "1"})


def test_concurrent_pods_start_on_correct_cpus_despite_agent_restart(node: Node) -> None:
    assert node.start("db", 1) == "1"
    with ThreadPoolExecutor(10) as starting:
        restarted = starting.submit(node.start, "db", 1, 1)
        printed = [starting.submit(node.start, f"web{number}") for number in range(19)]
        assert restarted.result() == "1"
        assert {each.result() for each in printed} == {"0"}
        node.agent.kill()
        printed = [starting.submit(node.start, f"more{number}") for number in range(5)]
        node.agent.start()
        until_connected(node.agent)
        assert {each.result() for each in printed} == {"0"}
    assert node.start("db", 1, attempt=2) == "1"
    assert node.agent.cpus() == {"db": "1"}


def test_gate_reconnects_after_agent_or_runtime_restart(node: Node) -> None:
    node.agent.kill()
    assert node.start("db", 1) in ("0-1", "0", "1")
    node.agent.start()
    until_connected(node.agent)
    node.agent.until(lambda status: node.agent.cpus() == {"db": "1"})
    node.runtime.kill()
    node.agent.until(lambda status: any("NRI" in problem for problem in status["problems"]))
    node.runtime.start()
    until_connected(node.agent)
    assert node.start("db", 1, attempt=1) == "1"


def test_resize_after_a_release_does_not_restore_the_cpuset_that_nri_has_set(
    runtime: Containerd, tmp_path: Path
) -> None:
    """containerd's status does not show that cpuset."""
    with gated_node(runtime, tmp_path, required=True) as node:
        assert node.start("db", 1) == "1"
        assert "warnings" not in node.agent.control.call("release", {"apply": True})
        node.agent.kill()
        db, hierarchy = node.containers["db"], detect_hierarchy(Path("/sys/fs/cgroup"))
        node.runtime.call("UpdateContainerResources", {1: db, 2: {4: 1 << 27}})
        seen = hierarchy.observe(pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "uid-db", node.root) / db)
        assert (len(seen.effective) > 1, seen.quota_us) == (True, 100_000)
        node.agent.start()


def test_only_a_sandboxed_handler_gets_cpus_in_its_spec(node: Node) -> None:
    node.start("vm", 1, handler="kata-runc")
    node.start("web")
    vm, web = node.containers["vm"], node.containers["web"]
    assert node.runtime.read_spec(vm)["cpu"].items() >= {"cpus": "1", "quota": -1}.items()
    for container in (vm, web):  # a resize of the memory, for which the kubelet repeats the quota
        node.runtime.call("UpdateContainerResources", {1: container, 2: {1: 100_000, 2: 100_000, 4: 1 << 27}})
        assert node.runtime.read_spec(container)["memory"]["limit"] == 1 << 27
    assert node.runtime.read_spec(vm)["cpu"].items() >= {"cpus": "1", "quota": -1}.items()
    assert "cpus" not in node.runtime.read_spec(web)["cpu"]
    with closing(CRIClient(node.runtime.socket, calls=BoundedCalls(30))) as client:
        assert list(list_sandboxed_containers(client, ["kata*"])) == [vm]
        assert list(list_sandboxed_containers(client, [""])) == [web]
        node.agent.kill()
        client.update_spec(vm, Settings(CPUSet.parse("0"), 1, quota_us=50_000))
    assert node.runtime.read_spec(vm)["cpu"].items() >= {"cpus": "0", "mems": "0", "quota": 50_000}.items()
    node.agent.start()
    until_connected(node.agent)
    node.runtime.call("UpdateContainerResources", {1: vm, 2: {1: 100_000, 2: 100_000, 4: 1 << 28}})
    assert node.runtime.read_spec(vm)["cpu"].items() >= {"cpus": "1", "quota": -1}.items()


def test_spec_of_a_container_without_tasks_in_its_cgroup_follows_a_release(node: Node) -> None:
    node.start("vm", 1, handler="kata-runc")
    vm, hierarchy = node.containers["vm"], detect_hierarchy(Path("/sys/fs/cgroup"))
    around = pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "uid-vm", node.root)
    for pid in hierarchy.list_pids(around / vm):  # as with Kata, the sandbox's cgroup has the tasks
        for directory in hierarchy.directories(around / node.sandboxes["vm"][0]):
            (directory / "cgroup.procs").write_text(str(pid))
    status = {"name": "main", "containerID": f"containerd://{vm}", "state": {"running": {}}}
    node.pods["vm"]["status"]["containerStatuses"] = [status]
    node.start("web", 1)  # makes the agent read the pods again
    node.agent.until(lambda status: status["pods"][0]["containers"][0]["enforcement"] in ("unknown", "not applied"))

    def read_cpu():
        cpu = node.runtime.read_spec(vm)["cpu"]
        return len(CPUSet.parse(cpu["cpus"])) > 1, cpu["quota"]

    node.agent.control.call("release", {"apply": True})
    wait_until(lambda: read_cpu() == (True, 100_000))
    node.agent.control.call("pause", {"on": False})
    wait_until(lambda: read_cpu() == (False, -1))
