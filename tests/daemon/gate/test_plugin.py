"""The start gate between a fake runtime and the real loop: which containers wait, for how long, and the metrics."""

import errno
import shutil
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.checkpoints import file_names
from pinfold.enforcement.formats.nri import Event, NRIError
from pinfold.model.cgroup_names import ContainerCgroup, Driver
from pinfold.model.pod import QOSClass
from pinfold.policies.managers import start
from pinfold.proto import nri_v1alpha1_pb2 as nri
from tests.daemon.simulation import Disk
from tests.harness.cgroup_paths import pod_cgroup
from tests.harness.pinned_memory import MACHINE, write_meminfo, write_usage
from tests.harness.start_gate import ID, Node, gated, list_causes, request
from tests.harness.state_managers import rules
from tests.harness.waiting import wait_until
from tests.policies.nodes import machine, managers, pod
from tests.policies.nodes import managers as managers_of


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with gated(tmp_path) as node:
        yield node


def test_an_exclusive_container_starts_once_it_is_pinned(node: Node) -> None:
    group = node.create_cgroup("db")
    node.runtime.call("StartContainer", request("db"))
    assert node.kernel.read(group / "cpuset.cpus.effective") == "1"
    wait_until(lambda: node.cgroups.pinned == ["db/app"])
    assert node.started() == {"pinned": 1}
    assert node.gate.reported.instances == {ID: ContainerCgroup("db", "app", ID)}


def test_container_is_pinned_again_after_the_runtime_has_updated_it(tmp_path):
    with gated(tmp_path, after_update=True) as node:
        assert node.runtime.events & 1 << (Event.POST_UPDATE_CONTAINER - 1)
        group = node.create_cgroup("db")
        node.runtime.call("StartContainer", request("db"))
        node.block_loop()
        node.kernel.write(group / "cpuset.cpus", "0-7")
        for uid in ("unlisted", "db"):
            node.runtime.call("PostUpdateContainer", request(uid))  # answered although the loop is blocked
        node.kubelet.free.set()
        wait_until(lambda: node.cgroups.pinned == ["db/app"] * 2)
        assert (node.kernel.read(group / "cpuset.cpus"), node.started()) == ("1", {"pinned": 1})


@pytest.mark.parametrize(
    ("uid", "name", "expected"), [("db", "app", ["1"]), ("db", "side", ["0,2-7"]), ("small", "app", [])]
)
def test_update_through_systemd_carries_the_cpuset_that_systemd_would_clear(tmp_path, uid, name, expected):
    with gated(tmp_path, after_update=True) as node:
        assert node.runtime.events & 1 << (Event.UPDATE_CONTAINER - 1)
        update = request(uid)
        update.container.name = name
        response = nri.UpdateContainerResponse.FromString(node.runtime.call("UpdateContainer", update).payload)
        assert [entry.linux.resources.cpu.cpus for entry in response.update] == expected


def test_shared_containers_start_without_waiting_if_no_cpu_is_exclusive(node: Node) -> None:
    del node.kubelet.pods[0]
    node.daemon.call("look", {})
    node.block_loop()
    node.runtime.call("StartContainer", request("web", 0, "/kubepods/besteffort/pod{uid}"))
    node.runtime.call("StartContainer", request("api", 2, "/kubepods/burstable/pod{uid}"))
    assert node.started() == {"shared": 2}
    assert node.requests == []


@pytest.mark.parametrize(
    ("uid", "qos"),
    [("small", QOSClass.GUARANTEED), ("unlisted", QOSClass.BURSTABLE), ("unlisted", QOSClass.BEST_EFFORT)],
)
def test_shared_container_never_starts_on_exclusive_cpus(node, uid, qos):
    group = node.create_cgroup(uid, qos)
    node.runtime.call("StartContainer", request(uid, 0.5, f"/{pod_cgroup(Driver.CGROUPFS, qos, uid)}"))
    assert node.kernel.read(group / "cpuset.cpus.effective") == "0,2-7"
    assert node.started() == {"shared": 1}


@pytest.mark.parametrize(("pod_cpus", "written"), [("0,2-7", []), ("0-7", ["web/app"]), ("0,2", ["web/app"])])
def test_shared_container_is_written_before_its_start_unless_it_inherits_the_pool(node, pod_cpus, written):
    node.create_cgroup("db")
    node.runtime.call("StartContainer", request("db"))
    node.daemon.call("look", {})
    group = node.create_cgroup("web", QOSClass.BURSTABLE, instance="e" * 64)
    node.kernel.write(group.parent / "cpuset.cpus", pod_cpus)
    node.runtime.call("StartContainer", request("web", 0.5, "/kubepods/burstable/pod{uid}", instance="e" * 64))
    assert node.kernel.read(group / "cpuset.cpus.effective") == "0,2-7"
    node.daemon.call("look", {})
    assert (node.cgroups.pinned[1:], node.started()) == (written, {"pinned": 1, "shared": 1})
    assert node.kernel.read(group / "cpuset.cpus") == "0,2-7"


def test_exclusive_container_is_pinned_although_its_pod_has_the_shared_pool(node):
    node.create_cgroup("small", instance="e" * 64)
    node.runtime.call("StartContainer", request("small", 0.5, instance="e" * 64))
    group = node.create_cgroup("db")
    node.kernel.write(group.parent / "cpuset.cpus", "0,2-7")
    node.runtime.call("StartContainer", request("db"))
    assert node.kernel.read(group / "cpuset.cpus.effective") == "1"


@pytest.mark.parametrize("name", ["proxy", "debugger"])
def test_non_exclusive_container_avoids_exclusive_cpus_of_same_pod(node, name):
    node.list_pod(pod("mixed", cpu="2", proxy="200m"))
    group = node.create_cgroup("mixed")
    node.runtime.call("StartContainer", request("mixed", 0.2, name=name))
    assert node.kernel.read(group / "cpuset.cpus.effective") == "0,4-7"
    wait_until(lambda: node.kernel.read(group.parent / "cpuset.cpus.effective") == "0,2-7")


def test_containers_start_without_waiting_after_release_command(node: Node) -> None:
    node.daemon.call("release", {"apply": True})
    node.runtime.call("StartContainer", request("db"))
    assert (node.cgroups.pinned, node.started()) == ([], {"shared": 1})


def test_container_start_waits_until_pod_is_listed(node: Node) -> None:
    group = node.create_cgroup("new")
    runtime = threading.Thread(target=node.runtime.call, args=("StartContainer", request("new")))
    runtime.start()
    wait_until(node.kubelet.refreshed.is_set)
    assert runtime.is_alive()
    node.kubelet.pods.append(pod("new", cpu="1"))
    node.inbox.notify()
    runtime.join()
    assert node.kernel.read(group / "cpuset.cpus.effective") == "2"
    assert node.started() == {"pinned": 1}


def test_container_starts_even_if_its_cgroup_cannot_be_written(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    assert node.runtime.call("StartContainer", request("db")).status.code == 0
    assert node.started() == {"failed": 1}
    assert "a container starts unpinned" in caplog.text


def test_at_most_two_starts_wait_while_reconcile_loop_is_stuck(tmp_path, caplog):
    with gated(tmp_path, wait=0.05) as node:
        node.block_loop()
        node.kubelet.pods.append(pod("new", cpu="1"))
        node.create_cgroup("new")
        for _ in range(4):
            node.runtime.call("StartContainer", request("new"))
        assert node.started() == {"late": 4}
        assert set(list_causes(caplog)) == {"the reconcile loop is busy or has failed; see `pinfold status`"}
        assert (
            len([each for each in node.requests if not each.check_cgroups]) <= 2
        )  # nothing waits for the check of a write
        node.kubelet.free.set()
        wait_until(lambda: "new/app" in node.cgroups.pinned)
        node.runtime.call("StartContainer", request("new"))
        assert "pinned" in node.started()


def test_container_of_unlisted_pod_starts_in_the_shared_pool_at_the_deadline(tmp_path, caplog):
    with gated(tmp_path, wait=0.05) as node:
        group = node.create_cgroup("stranger")
        node.runtime.call("StartContainer", request("stranger"))
        assert (node.started(), node.kernel.read(group / "cpuset.cpus.effective")) == ({"unknown": 1}, "0,2-7")
        assert list_causes(caplog) == ["no pod source has reported the pod yet"]


def test_pinned_pod_termination_wakes_reconcile_loop(node: Node) -> None:
    node.create_cgroup("db")
    before = node.woken
    node.runtime.call("StopPodSandbox", request("web"))
    node.runtime.call("StopContainer", request("small"))
    assert node.woken == before
    node.runtime.call("StartContainer", request("db"))
    node.runtime.call("StopContainer", request("db"))
    assert node.woken == before + 1
    assert node.gate.reported.instances == {}
    node.runtime.call("StopPodSandbox", request("db"))
    assert node.woken == before + 2


def test_new_guaranteed_pod_triggers_source_poll_before_containers_start(node: Node) -> None:
    before = node.woken
    node.runtime.call("RunPodSandbox", request("db"))
    node.runtime.call("RunPodSandbox", request("web", 0, "/kubepods/besteffort/pod{uid}"))
    assert not node.kubelet.refreshed.is_set()
    node.runtime.call("RunPodSandbox", request("new"))
    assert node.kubelet.refreshed.is_set()
    assert node.woken == before, "an iteration before the poll's result would only delay the start"


def test_cri_o_receives_cpuset_on_container_create_and_update(tmp_path: Path) -> None:
    with gated(tmp_path, name="cri-o") as node:
        node.create_cgroup("db")
        assert node.runtime.events == sum(1 << number - 1 for number in (1, 2, 3, 4, 6, 8, 9, 10, 11, 14))
        created = nri.CreateContainerResponse.FromString(node.runtime.call("CreateContainer", request("db")).payload)
        cpu = created.adjust.linux.resources.cpu
        assert (cpu.cpus, cpu.quota.value) == ("1", -1)
        assert node.cgroups.pinned == []
        updated = nri.UpdateContainerResponse.FromString(node.runtime.call("UpdateContainer", request("db")).payload)
        assert [(each.container_id, each.linux.resources.cpu.cpus) for each in updated.update] == [(ID, "1")]
        node.runtime.call("StartContainer", request("db"))
        wait_until(lambda: node.cgroups.pinned == ["db/app"])
        assert node.runtime.call("CreateContainer", request("small", 0.5)).payload == b""
        node.daemon.call("release", {"apply": True})
        assert node.runtime.call("CreateContainer", request("db")).payload == b"", "released: no container is pinned"


@pytest.mark.parametrize("options", [{"name": "cri-o"}, {"required": True}])
def test_quota_of_a_resize_stays_in_the_spec_and_is_removed_from_the_cgroup(tmp_path, options):
    with gated(tmp_path, **options) as node:
        group = node.create_cgroup("db")
        node.runtime.call("StartContainer", request("db"))
        node.daemon.call("look", {})
        updated = nri.UpdateContainerResponse.FromString(node.runtime.call("UpdateContainer", request("db")).payload)
        assert [each.linux.resources.cpu for each in updated.update] == [nri.LinuxCPU(cpus="1")]
        node.kernel.write(group / "cpu.max", "200000 100000")
        node.runtime.call("PostUpdateContainer", request("db"))
        wait_until(lambda: node.kernel.read(group / "cpu.max") == "max 100000")


@pytest.mark.parametrize("options", [{"name": "cri-o"}, {"required": True}, {"after_update": True}, {}])
def test_update_replaces_the_cpus_that_a_shared_container_has_in_its_spec(tmp_path, options):
    with gated(tmp_path, **options) as node:
        update = request("small", 0.5)
        update.container.linux.resources.cpu.cpus = "1"  # from before a resize to a fraction; db has this CPU now
        updated = nri.UpdateContainerResponse.FromString(node.runtime.call("UpdateContainer", update).payload)
        assert [entry.linux.resources.cpu for entry in updated.update] == [nri.LinuxCPU(cpus="0,2-7")]
        node.daemon.call("release", {"apply": True})
        updated = nri.UpdateContainerResponse.FromString(node.runtime.call("UpdateContainer", update).payload)
        assert [entry.linux.resources.cpu for entry in updated.update] == [nri.LinuxCPU(cpus="0-7")]


def test_update_by_the_runtime_does_not_confine_a_container_to_a_full_numa_node(tmp_path: Path) -> None:
    write_meminfo(tmp_path, 0, free_mib=10)
    with gated(tmp_path, rules(managers(MACHINE, memory_policy="Static")), name="cri-o") as node:
        write_usage(node.create_cgroup("db").parent, 0, 60)
        node.runtime.call("StartContainer", request("db"))
        node.daemon.call("look", {})
        updated = nri.UpdateContainerResponse.FromString(node.runtime.call("UpdateContainer", request("db")).payload)
        assert [each.linux.resources.cpu.mems for each in updated.update] == ["0-1"]


@pytest.mark.parametrize("memory_policy", ["None", "Static"])
def test_update_of_a_guaranteed_container_makes_the_agent_poll_even_if_it_has_no_allocation(tmp_path, memory_policy):
    with gated(tmp_path, rules(managers(MACHINE, memory_policy=memory_policy))) as node:
        assert node.runtime.events & 1 << (Event.POST_UPDATE_CONTAINER - 1)
        for uid, cpus in (("unlisted", 1), ("small", 0.5), ("small", 1)):
            node.runtime.call("PostUpdateContainer", request(uid, cpus))
        assert (node.followed, node.requests) == ([("small", False), ("small", True)], [])


def test_missing_nri_connection_is_reported_and_logged_once(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    assert node.gate.problem is None
    node.runtime.close()
    wait_until(lambda: "connection refused" in str(node.gate.problem))
    wait_until(lambda: caplog.text.count("NRI is not connected") == 2)
    node.gate.on_disconnected(NRIError(f"{node.runtime.path}: connection refused"))
    assert caplog.text.count("NRI is not connected") == 2, "the end of the connection, and why there is no new one"


@pytest.mark.parametrize(
    ("memory_policy", "cpus", "uid", "outcome"),
    [("Static", 0.5, "small", "pinned"), ("None", 0.5, "small", "shared"), ("None", 1, "db", "pinned")],
)
def test_container_start_waits_if_cpu_or_memory_pinning_is_possible(
    tmp_path: Path, memory_policy, cpus, uid, outcome
) -> None:
    two_nodes = machine({0: "0-3", 1: "4-7"})
    config = replace(managers_of(two_nodes, memory_policy=memory_policy).config, feature_gates={})
    with gated(tmp_path, rules(start(two_nodes, config))) as node:
        group = node.create_cgroup(uid)
        node.runtime.call("StartContainer", request(uid, cpus))
        assert node.started() == {outcome: 1}
        assert node.kernel.read(group / "cpuset.mems.effective") == ("0" if memory_policy == "Static" else "0-1")


def test_release_dry_run_does_not_affect_container_creation(tmp_path: Path, monkeypatch) -> None:
    with gated(tmp_path, required=True, wait=0.01) as node:  # the loop is in the dry run while the gate waits
        node.create_cgroup("db")
        read, payloads, creating = node.kernel.read, [], threading.Lock()

        def create_container_then_read(path):
            if not creating.locked():  # the gate reads the pod's cgroup too
                with creating:
                    payloads.append(node.runtime.call("CreateContainer", request("db")).payload)
            return read(path)

        monkeypatch.setattr(node.kernel, "read", create_container_then_read)
        node.daemon.call("release", {"apply": False})
        created = map(nri.CreateContainerResponse.FromString, payloads)
        assert {each.adjust.linux.resources.cpu.cpus for each in created} == {"1"}


def test_start_deadline_is_at_most_half_of_runtime_request_timeout(tmp_path: Path) -> None:
    with gated(tmp_path, wait=3600) as node:
        node.create_cgroup("db")
        node.runtime.call("StartContainer", request("db"))
        assert node.host_waits[0] <= 30 / 2  # the host gets half of what remains


def test_container_is_not_counted_as_pinned_if_cgroup_write_has_no_effect(node: Node, monkeypatch) -> None:
    node.create_cgroup("db")
    monkeypatch.setattr(node.kernel, "write", lambda path, text: None)
    node.runtime.call("StartContainer", request("db"))
    assert node.started() == {"failed": 1}


def test_loop_writes_a_container_before_its_start_if_the_gate_cannot(node):
    """Unlike the gate, the loop can go through systemd."""
    group = node.create_cgroup("db")
    node.kernel.fail["cpuset.cpus"] = errno.EPERM
    node.runtime.call("StartContainer", request("db"))
    assert (node.started(), node.kernel.read(group / "cpuset.cpus.effective")) == ({"pinned": 1}, "1")


def test_container_memory_is_pinned_before_start_with_cpu_policy_none(tmp_path):
    two_nodes = machine({0: "0-3", 1: "4-7"})
    with gated(tmp_path, rules(managers_of(two_nodes, cpu_policy="none", memory_policy="Static"))) as node:
        group = node.create_cgroup("small")
        node.runtime.call("StartContainer", request("small", 0.5))
        assert node.kernel.read(group / "cpuset.mems.effective") == "0"


@pytest.mark.parametrize(
    ("fault", "cause"), [("full", "No space left on device"), ("slow", "has not finished a write")]
)
def test_containers_start_in_the_shared_pool_while_the_state_cannot_be_saved(tmp_path, caplog, fault, cause):
    disk = Disk()
    with gated(tmp_path, wait=0.05, disk=disk) as node, ExitStack() as stack:
        stack.callback(lambda: [write.set() for write in disk.blocked])
        stack.callback(setattr, disk, "fault", "")
        disk.fault = fault
        node.kubelet.pods = [*node.kubelet.pods, pod("proxy", cpu="500m", side="100m")]
        node.inbox.notify()
        wait_until(lambda: disk.blocked or node.state_manager.write_error)
        for name, cpus, instance in (("app", 0.5, ID), ("side", 0.1, "d" * 64)):
            group = node.create_cgroup("proxy", instance=instance)
            node.runtime.call("StartContainer", request("proxy", cpus, name=name, instance=instance))
            assert node.kernel.read(group / "cpuset.cpus.effective") == "0,2-7"
        assert (node.started(), [cause in each for each in list_causes(caplog)]) == ({"late": 2}, [True, True])


@pytest.mark.parametrize(
    ("qos", "is_adopted"), [(QOSClass.GUARANTEED, True), (QOSClass.BURSTABLE, False), (QOSClass.BEST_EFFORT, False)]
)
def test_only_a_container_below_a_guaranteed_pods_cgroup_is_adopted(tmp_path, caplog, qos, is_adopted):
    def prepare(node):
        node.kubelet.instances = {ID: ContainerCgroup("unlisted", "app")}
        node.kernel.write(node.create_cgroup("unlisted", qos) / "cpuset.cpus", "6-7")

    with caplog.at_level("INFO"), gated(tmp_path, prepare=prepare):
        assert ("adopted" in caplog.messages) == is_adopted


def test_running_pod_is_adopted_although_the_gate_has_written_an_outdated_pool(tmp_path):
    """The agent falls back to a state that lacks `cache`, and cannot save. That state's pool has the CPUs of `cache`."""
    with gated(tmp_path) as node:
        node.list_pod(pod("cache", cpu="2"))
    (tmp_path / "state" / file_names.STATE).write_text("damaged")
    shutil.rmtree(node.kernel.root)
    disk = Disk()
    groups = {}

    def prepare(node):
        disk.fault = "full"
        node.kubelet.pods += [pod("cache", cpu="2"), pod("proxy", cpu="500m")]
        node.kubelet.instances = {"d" * 64: ContainerCgroup("cache", "app")}
        groups["cache"] = node.create_cgroup("cache", instance="d" * 64)
        node.kernel.write(groups["cache"] / "cpuset.cpus", "6-7")

    with gated(tmp_path, wait=0.05, disk=disk, prepare=prepare) as node:
        groups["proxy"] = node.create_cgroup("proxy")
        node.runtime.call("StartContainer", request("proxy", 0.5))
        debug = node.create_cgroup("cache", instance="e" * 64)
        for method in (
            "StartContainer",
            "StopContainer",
        ):  # the loop's check must leave the pod's other container alone
            node.runtime.call(method, request("cache", 0, name="debug", instance="e" * 64))
            node.daemon.call("look", {})
        shutil.rmtree(debug)
        assert node.kernel.read(groups["proxy"] / "cpuset.cpus") == "0,2-7"
        disk.fault = ""
        node.daemon.call("look", {})
        cpus = {uid: node.kernel.read(group / "cpuset.cpus.effective") for uid, group in groups.items()}
        assert cpus == {"cache": "6-7", "proxy": "0,2-5"}


def test_update_does_not_restore_the_numa_node_that_a_container_has_outgrown(tmp_path):
    two_nodes = machine({0: "0-3", 1: "4-7"}, {0: {"memory": 4 << 30}, 1: {"memory": 4 << 30}})
    with gated(tmp_path, rules(managers(two_nodes, memory_policy="Static"))) as node:
        node.list_pod(pod("db", cpu="1", memory="5Gi"))
        assert node.runtime.events & 1 << (Event.UPDATE_CONTAINER - 1)
        update = request("db")
        update.container.linux.resources.cpu.mems = "0"  # from a static kubelet
        updated = nri.UpdateContainerResponse.FromString(node.runtime.call("UpdateContainer", update).payload)
        assert [entry.linux.resources.cpu for entry in updated.update] == [nri.LinuxCPU(mems="0-1")]
