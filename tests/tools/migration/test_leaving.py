"""After pinfold has left a node, nothing of it confines or throttles a container. Until then, no resize does."""

from contextlib import closing

import pytest

from pinfold.enforcement.runtime.cri import CRIClient, RuntimeCpusetSyncer
from pinfold.model.cgroup_names import Driver
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import EMPTY_STATE
from tests.policies.nodes import pod
from tests.tools.migration.left_node import EVERYTHING, left_node


@pytest.fixture
def node(tmp_path):
    with left_node(tmp_path) as made:
        yield made


def named_pods(result):
    return [warning.rpartition(": ")[2] for warning in result.get("warnings", ())]


@pytest.mark.parametrize("event", ["daemon-reload", "resize"])
def test_resize_after_a_release_restores_neither_cpus_nor_numa_nodes(node, event):
    node.add(pod("db", cpu="1", side="600m"), app=("1", "0"))
    node.pin("db/side", mems="0")
    if event == "resize":
        node.resize("db/app", cpuset_cpus="1", cpuset_mems="0")
        node.resize("db/side", cpuset_mems="0")
    else:
        node.daemon_reload()
    assert named_pods(node.release()) == []
    node.resize("db/app", 3000, pod_millis=3600)
    node.resize("db/side")
    assert node.cpuset("db/app") == node.cpuset("db/side") == EVERYTHING


def test_container_without_a_stored_cpuset_is_not_updated(node):
    node.add(pod("db"), app=("1-2", "0"))
    node.add(pod("web", cpu="500m"))
    result = node.release()
    assert (result["failed"], named_pods(result), node.revoked) == ({}, [], set())
    assert (node.cpuset("db/app"), node.quota("db/app"), node.quota("db")) == (EVERYTHING, "200000", "200000")


@pytest.mark.long
def test_update_changes_no_other_setting_and_stores_no_new_set(node):
    node.add(pod("db", cpu="600m"))
    node.pin("db/app", mems="0")
    node.daemon_reload()
    node.kernel.write(node.kernel.root / node.groups["db/app"] / "memory.oom.group", "1")
    node.release()
    assert node.says(node.groups["db/app"], "memory.oom.group") == "1"
    assert (node.spec("db/app").cpuset_cpus, node.spec("db/app").cpuset_mems) == ("", EVERYTHING[1])


@pytest.mark.parametrize("through_nri", [False, True])
def test_pod_with_a_cpuset_since_its_creation_keeps_its_devices_and_is_named(node, through_nri):
    node.add(pod("gpu"), in_spec=True, app=("1-2", "0"))
    node.runtime.hides_adjustments = through_nri
    result = node.release()
    assert (result["failed"], named_pods(result), node.revoked) == ({}, ["test/pod-gpu"], set())
    assert node.cpuset("gpu/app") == EVERYTHING


@pytest.mark.parametrize("event", ["daemon-reload", "resize", "cgroupfs"])
@pytest.mark.long
def test_adopted_container_that_has_no_device_to_lose_is_updated(tmp_path, event):
    with left_node(tmp_path, Driver.CGROUPFS if event == "cgroupfs" else Driver.SYSTEMD) as node:
        node.add(pod("old"), in_spec=True, app=("1-2", "0"))
        if event == "daemon-reload":
            node.daemon_reload()
        elif event == "resize":
            node.resize("old/app")
        assert named_pods(node.release()) == []
        node.resize("old/app")
        assert (node.cpuset("old/app"), node.quota("old/app")) == (EVERYTHING, "200000")


@pytest.mark.parametrize(
    ("millis", "has_runtime"), [(3000, True), (3000, False), pytest.param(500, True, marks=pytest.mark.long)]
)
def test_release_keeps_the_quotas_of_a_resize_without_the_agent(node, millis, has_runtime):
    node.add(pod("db", cpu="1", side="300m"), app=("1", "0"))
    node.resize("db/app", millis, pod_millis=millis + 300)
    node.release(**({} if has_runtime else {"runtimeEndpoint": ""}))
    assert [int(node.quota(each)) // 100 for each in ("db/app", "db/side", "db")] == [millis, 300, millis + 300]


def test_release_uses_the_quota_in_the_spec_if_the_saved_state_is_older(node):
    node.add(pod("db", cpu="1", side="300m"), app=("1", "0"))
    node.resize("db/app", 3000)
    node.pin("db/app", quota_us=-1)
    node.release()
    assert (node.quota("db/app"), node.quota("db")) == ("300000", "330000")


@pytest.mark.long
def test_cpu_that_moved_between_containers_does_not_raise_the_pods_quota(node):
    node.add(pod("db", cpu="1", side="2"), app=("1", "0"), side=("2-3", "0"))
    node.resize("db/side", 1000)
    node.resize("db/app", 2000)
    node.release()
    assert [node.quota(each) for each in ("db/app", "db/side", "db")] == ["200000", "100000", "300000"]


@pytest.mark.parametrize("way", ["release", "no runtime", "lost state", "rollback"])
@pytest.mark.long
@pytest.mark.parametrize("has_pod_quota", [False, True])
def test_lowered_quota_of_a_shared_container_is_raised(node, way, has_pod_quota):
    node.add(pod("db", cpu="1", side="3", pod_level={"cpu": "5", "memory": "2Gi"}), app=("1", "0"))
    node.pin("db/side", quota_us=100_000)
    if has_pod_quota:
        node.pin("db", quota_us=500_000)
    if way == "rollback":
        node.roll_back()
    else:
        node.release(
            EMPTY_STATE if way == "lost state" else None, **({"runtimeEndpoint": ""} if way == "no runtime" else {})
        )
    assert node.quota("db/side") == "300000"


@pytest.mark.long
def test_sidecar_with_a_higher_limit_than_its_pod_does_not_raise_the_pods_quota(node):
    node.add(pod("db", cpu="1", side="500m", pod_level={"cpu": "2", "memory": "2Gi"}), app=("1", "0"))
    node.resize("db/side", 4000)
    node.release()
    assert (node.quota("db/side"), node.quota("db")) == ("200000", "200000")


@pytest.mark.long
def test_release_without_a_state_frees_the_numa_nodes_and_names_pods(node):
    node.add(pod("db"), app=("1-2", "0"))
    node.add(pod("gpu"), in_spec=True, app=("3-4", "1"))
    assert named_pods(node.release(EMPTY_STATE)) == ["test/pod-gpu"]
    assert node.cpuset("db/app") == EVERYTHING


@pytest.mark.parametrize("in_spec", [True, False])
def test_rollback_keeps_the_cpus_and_numa_nodes_that_a_container_has_grown_to(node, in_spec):
    node.add(pod("db"), in_spec=in_spec, app=("1-2", "0"))
    node.add(pod("idle"), app=("3-4", "1"))
    if not in_spec:
        node.resize("db/app", cpuset_cpus="1", cpuset_mems="0")
    node.pin("db/app", "1-2", "0-1", quota_us=-1)
    assert node.roll_back() == []
    for subject, cpuset in (("db/app", ("1-2", "0-1")), ("idle/app", ("3-4", "1"))):
        assert (node.cpuset(subject), node.quota(subject)) == (cpuset, "max")
        node.resize(subject, cpuset_cpus=cpuset[0])  # the static kubelet's first update
        assert (node.cpuset(subject), node.quota(subject)) == (cpuset, "max")


@pytest.mark.parametrize("event", ["none", "release"])
def test_rollback_keeps_the_numa_node_of_a_container_without_exclusive_cpus(node, event):
    node.add(pod("db", cpu="600m"))
    if event == "release":
        node.resize("db/app", cpuset_mems=EVERYTHING[1])
    node.pin("db/app", mems="1")
    if event == "release":
        node.daemon_reload()
    assert node.roll_back() == []
    node.resize("db/app", cpuset_cpus="0-7")  # the static kubelet's first update
    assert node.cpuset("db/app") == ("0-7", "1")


@pytest.mark.parametrize("cpu_policy", ["static", "none"])
@pytest.mark.long
def test_rollback_updates_no_container_whose_numa_nodes_the_kubelet_would_keep(node, cpu_policy):
    node.add(pod("db", cpu="600m"))
    node.pin("db/app", mems="1")
    if cpu_policy == "static":
        node.daemon_reload()
    assert node.roll_back(cpu_policy) == []
    assert (node.spec("db/app").cpuset_mems, node.cpuset("db/app")[1]) == ("", "1")


@pytest.mark.parametrize("call", ["list", "status", "update"])
@pytest.mark.long
def test_runtime_that_hangs_does_not_fail_the_release(node, monkeypatch, call):
    monkeypatch.setattr("pinfold.daemon.release_cleanup._CALL_SECONDS", 0.5)
    for number in range(1, 5):
        node.add(pod(f"db{number}", cpu="1"), app=(str(number), "0"))
    node.daemon_reload()
    node.runtime.hanging.add(call)
    result = node.release()
    assert (result["failed"], node.cpuset("db4/app"), node.quota("db4/app")) == ({}, EVERYTHING, "100000")
    assert named_pods(result)[0] == ", ".join(f"test/pod-db{number}" for number in range(1, 5))
    assert node.runtime.calls.count("hang") <= 3


@pytest.mark.long
def test_rejected_update_names_only_its_pod(node):
    node.add(pod("bad", cpu="1"), app=("1", "0"))
    node.add(pod("good", cpu="1"), app=("2", "0"))
    node.daemon_reload()
    node.runtime.failing.add(next(iter(node.runtime.specs)))
    result = node.release()
    assert (result["failed"], named_pods(result)) == ({}, ["test/pod-bad"])


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.long
def test_agent_without_nri_replaces_the_stored_numa_node_that_a_container_has_outgrown(tmp_path, version):
    with left_node(tmp_path, Driver.CGROUPFS) as node:
        node.add(pod("old"), in_spec=True, app=("1-2", "0"))
        group, grown = node.groups["old/app"], Settings(CPUSet.parse("1-2"), 0b11)
        with closing(CRIClient(node.runtime.socket)) as client:
            node.hierarchy.write(group, grown)
            RuntimeCpusetSyncer(client, version).update_stale_cpusets({group: grown})
        node.resize("old/app")
        assert node.cpuset("old/app") == ("1-2", "0-1")
