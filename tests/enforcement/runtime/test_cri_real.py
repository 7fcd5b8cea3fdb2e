"""Tests against a real containerd: listing containers, pinning them, and updating their specs."""

import contextlib
import os
import time
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath

import pytest

from pinfold.config.schema import Config
from pinfold.daemon.release_cleanup import CgroupAccess, widen_stored_cpusets
from pinfold.enforcement.cgroups.errors import CgroupGoneError, RuntimeCallError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.enforcement.processes import read_cpu_affinity
from pinfold.enforcement.rules.intents import CgroupOptions
from pinfold.enforcement.rules.write_plan import pins
from pinfold.enforcement.runtime.cri import CRIClient
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import CPUState, Epoch, Grants, State
from pinfold.startup.backends import build_backend
from tests.enforcement.cgroups.cgroup_parent import need_cpus, real_parent
from tests.enforcement.runtime.containerd import Containerd, Message, private_containerd

pytestmark = pytest.mark.real
ALL = frozenset({"cpuset", "cpu", "memory"})


@pytest.fixture(scope="module")
def runtime() -> Iterator[Containerd]:
    with private_containerd() as found:
        yield found


class Node:
    """A kubelet-style cgroup subtree with pods, and pinfold's enforcer for it."""

    def __init__(self, runtime: Containerd, hierarchy: Hierarchy, parent: PurePosixPath) -> None:
        self.runtime = runtime
        self.hierarchy = hierarchy
        self.parent = parent
        self.client = CRIClient(runtime.socket)
        self.cgroups = KubeletCgroups(hierarchy, f"/{parent}", self.client.list_containers)
        self.held = contextlib.ExitStack()
        section = {"runtimeEndpoint": runtime.socket, "kubeletCgroupRoot": f"/{parent}", "parent": f"{parent}/pinfold"}
        config = Config.model_validate({"sources": {"kubelet": {}}, "enforcement": section})
        self.enforcer = build_backend(config, self.held).enforcement.enforcer

    def pod(self, uid: str, qos: str = "") -> tuple[str, Message]:
        return self.runtime.pod(uid, f"/{self.parent}/kubepods{qos}/pod{uid}")

    def containers(self) -> Mapping[CgroupKey, PurePosixPath]:
        return {key: group for key, group in self.cgroups.find().items() if isinstance(key, ContainerCgroup)}

    def group(self, instance: str) -> PurePosixPath:
        (found,) = (group for group in self.containers().values() if group.name == instance)
        return found

    def pin(self, shared: str, **own: str) -> None:
        """Run one enforcement pass with these allocations: pod -> CPUs of its container `main`."""
        entries = {uid: {"main": CPUSet.parse(cpus)} for uid, cpus in own.items()}
        grants = Grants(CPUState(CPUSet.parse(shared), entries))
        applied = self.enforcer.apply(pins(grants, {}, self.enforcer.observe().groups, CgroupOptions()))
        assert not applied.failed, applied.failed

    def affinities(self, instance: str) -> set[str]:
        return {str(read_cpu_affinity(pid)) for pid in self.hierarchy.list_pids(self.group(instance))}


@pytest.fixture
def node(runtime: Containerd) -> Iterator[Node]:
    with real_parent(ALL) as (hierarchy, parent):
        need_cpus(2, hierarchy)
        here = Node(runtime, hierarchy, parent)
        yield here
        here.client.close()
        here.held.close()
        for sandbox in runtime.sandboxes:
            runtime.call("StopPodSandbox", {1: sandbox})
            runtime.call("RemovePodSandbox", {1: sandbox})
        runtime.sandboxes.clear()
    # runc creates the parents in every v1 hierarchy; `real_parent` removes only its own three
    for left in Path("/sys/fs/cgroup").glob(f"*/{parent}"):
        for group, _, _ in os.walk(left, topdown=False):
            with contextlib.suppress(OSError):
                Path(group).rmdir()


def test_version_call_returns_the_runtime_name(node: Node) -> None:
    assert node.client.version().startswith("containerd ")


def test_containers_are_discovered_by_kubelet_labels(node: Node) -> None:
    one, two = node.pod("u-1"), node.pod("u-2")
    first, second = node.runtime.container(one, "main"), node.runtime.container(two, "main")
    side = node.runtime.container(one, "side")
    assert set(node.containers()) == {
        ContainerCgroup("u-1", "main", first),
        ContainerCgroup("u-1", "side", side),
        ContainerCgroup("u-2", "main", second),
    }


def test_exclusive_and_shared_containers_run_on_their_allocated_cpus(node: Node) -> None:
    db, web = node.pod("db"), node.pod("web")
    pinned, shared = node.runtime.container(db, "main"), node.runtime.container(web, "main")
    node.pin("0", db="1")
    assert node.affinities(pinned) == {"1"}
    assert node.affinities(shared) == {"0"}
    node.pin("0-1")
    assert node.affinities(pinned) == node.affinities(shared) == {"0-1"}


def test_new_container_never_starts_on_cpus_exclusive_to_another_container(node: Node) -> None:
    db = node.pod("db")
    pinned = node.runtime.container(db, "main")
    burstable, guaranteed = node.pod("web", "/burstable"), node.pod("later")
    node.pin("0", db="1")
    new = node.pod("new", "/burstable")
    late = [node.runtime.container(pod, "main") for pod in (burstable, new, guaranteed)]
    assert [node.affinities(each) for each in late] == [{"0"}] * 3
    assert node.affinities(pinned) == {"1"}
    node.pin("0-1")
    assert [node.affinities(each) for each in late] == [{"0-1"}] * 3


def test_quota_update_leaves_the_cpuset_unchanged(node: Node) -> None:
    made = node.runtime.container(node.pod("db"), "main")
    node.pin("0", db="1")
    node.client.update_spec(made, Settings(quota_us=50_000))
    seen = node.hierarchy.observe(node.group(made))
    assert (str(seen.cpus), seen.quota_us) == ("1", 50_000)
    node.client.update_spec(made, Settings(quota_us=-1))
    assert node.hierarchy.observe(node.group(made)).quota_us == -1


def test_rejected_update_leaves_the_cpuset_unchanged(node: Node) -> None:
    made = node.runtime.container(node.pod("db"), "main")
    node.pin("0", db="1")
    with pytest.raises(RuntimeCallError, match="UNKNOWN"):
        node.client.update_spec(made, Settings(cpus=CPUSet.parse("500")))
    assert node.affinities(made) == {"1"}


def test_updating_a_removed_container_raises_cgroup_gone_error(node: Node) -> None:
    made = node.runtime.container(node.pod("db"), "main")
    node.runtime.call("StopContainer", {1: made})
    assert not node.containers()
    node.runtime.call("RemoveContainer", {1: made})
    with pytest.raises(CgroupGoneError, match="no such container"):
        node.client.update_spec(made, Settings(cpus=CPUSet.parse("1")))


def test_a_restarted_container_is_pinned_again(node: Node) -> None:
    sandbox = node.pod("db")
    first = node.runtime.container(sandbox, "main")
    node.pin("0", db="1")
    node.runtime.call("StopContainer", {1: first})
    second = node.runtime.container(sandbox, "main", attempt=1)
    node.pin("0", db="1")
    assert set(node.containers()) == {ContainerCgroup("db", "main", second)}
    assert node.affinities(second) == {"1"}


def test_external_change_is_detected_as_drift_and_reverted(node: Node) -> None:
    made = node.runtime.container(node.pod("db"), "main")
    node.pin("0", db="1")
    node.hierarchy.write(node.group(made), Settings(cpus=CPUSet.parse("0-1")))
    (drift,) = node.enforcer.observe().drift
    assert (drift.setting, drift.written, drift.found) == ("cpus", "1", "0-1")
    node.pin("0", db="1")
    assert node.affinities(made) == {"1"}


def test_runtime_crash_preserves_cpusets_and_the_client_reconnects(node: Node) -> None:
    made = node.runtime.container(node.pod("db"), "main")
    node.pin("0", db="1")
    assert node.containers()
    node.runtime.kill()
    assert set(node.containers()) == {ContainerCgroup("db", "main", made)}  # from its last response
    with pytest.raises(RuntimeCallError, match="UNAVAILABLE"):
        node.client.update_spec(made, Settings(cpus=CPUSet.parse("0")))
    assert node.affinities(made) == {"1"}
    node.runtime.start()
    end = time.monotonic() + 30
    while time.monotonic() < end:
        try:
            node.client.version()
            break
        except RuntimeCallError:
            time.sleep(0.1)
    node.pin("0-1")
    assert node.affinities(made) == {"0-1"}


def test_cpu_quota_removal_persists_after_switching_back_to_kubelet(node: Node) -> None:
    made = {uid: node.runtime.create(node.pod(uid), "main", "sleep 600", cpus=1) for uid in ("db", "web")}
    for instance in made.values():
        node.runtime.call("StartContainer", {1: instance})
    db, web, own = node.group(made["db"]), node.group(made["web"]), CPUSet.parse("1")
    node.hierarchy.write(db, Settings(cpus=own, quota_us=NO_LIMIT))
    state = State(Epoch(0, "0" * 16), grants=Grants(CPUState(CPUSet.parse("0"), {"db": {"main": own}})))
    config = Config.model_validate({"enforcement": {"kubeletCgroupRoot": f"/{node.parent}"}})
    assert widen_stored_cpusets(config, state, node.client, CgroupAccess(), for_static_kubelet=True) == []
    node.client.update_spec(made["db"], Settings(cpus=own))
    assert [node.hierarchy.observe(group).quota_us for group in (db, web)] == [NO_LIMIT, 100_000]
