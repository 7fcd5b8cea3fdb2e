"""Verification that containers run on their allocated CPUs, for each runtime's cgroup layout, on a fake cgroup v2 kernel."""

import errno
from dataclasses import replace
from pathlib import PurePosixPath

import click
import pytest

from pinfold.commands.status import format_node_status
from pinfold.enforcement.rules.verification import ContainerVerdict, EnforcementStatus
from pinfold.model.cgroup_names import Driver, KubepodsCgroup
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.managers import ManagerConfig, start
from pinfold.startup.backends import build_no_op_enforcement
from pinfold.status.display.page.status_page import PageContent, render_body
from pinfold.status.formats.node_messages import node_message, pod_message
from pinfold.tools.doctor.node_requirements import Severity, check_container_enforcement
from pinfold.tools.support_bundle.redaction import Redaction
from tests.daemon.scripted_node import Node
from tests.harness.state_managers import rules

SHARED = "0,3-7"  # beside a container with the exclusive CPUs 1-2


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


@pytest.mark.sampled(every=2, first=1)
@pytest.mark.parametrize(
    "top",
    [
        KubepodsCgroup.from_cgroup_root(Driver.SYSTEMD).path,
        KubepodsCgroup.from_cgroup_root(Driver.SYSTEMD, "/kubelet").path,
        KubepodsCgroup.from_cgroup_root(Driver.CGROUPFS, "/a/b").path,
        "system.slice/docker-1.scope/kubelet.slice/kubelet-kubepods.slice",
    ],
    ids=str,
)
def test_containers_are_pinned_and_verified_below_any_cgroup_root(node, top):
    node.top = KubepodsCgroup(PurePosixPath(top))
    (db,), (web,) = node.run_pod("db", main="2"), node.run_pod("web", main="0.5")
    with node.agent():
        assert node.verdict() == node.verdict("web") == ("applied", "")
        assert (node.allowed(db), node.allowed(web)) == (("1-2", None), (SHARED, 50_000))
        assert node.status()["enforcement"] == {"applied": 2, "unknown": 0, "not applied": 0}


def test_agent_writes_only_to_configured_cgroup_root(node):
    (db,) = node.run_pod("db", main="2")
    with node.agent(root="/wrong"):
        assert node.verdict()[0] == "not applied"
        assert node.allowed(db) == ("0-7", 200_000)


def test_container_without_cgroup_is_shown_as_not_applied_in_every_view(node, caplog):
    node.list_pod("db", main="2")
    with node.agent():
        status, state = node.status(), node.manager.state
    assert status["ready"]
    assert "its pod's cgroup was not found" in status["pods"][0]["notApplied"]
    assert "exclusive  0     not applied" in click.unstyle("\n".join(format_node_status(status)))
    assert "Allocations not applied" in render_body(PageContent(status, None, {}, {}))
    assert [each.level for each in check_container_enforcement(status)] == [Severity.FAILURE]
    assert caplog.text.count("allocation checked") == 1
    message = pod_message(
        state.pods["db"],
        state.grants,
        FeatureGates(),
        {},
        {"main": ContainerVerdict(EnforcementStatus.NOT_APPLIED, "why")},
    )
    assert (message.containers[0].enforcement, message.containers[0].enforcement_reason) == ("not applied", "why")


def test_support_archive_contains_verification_result_with_names_redacted(node):
    node.list_pod("db", secret="2")
    with node.agent():
        redacted = Redaction(b"key").status(node.status())
    assert (redacted["pods"][0]["containers"][0]["enforcement"], "secret" in str(redacted)) == ("not applied", False)


def test_verification_is_unknown_if_container_may_have_just_exited(node):
    node.list_pod("db", main="2")
    with node.agent(resync_seconds=3600):
        assert node.verdict() == ("unknown", "the container's tasks were not found; it may have just exited")


def test_verification_result_is_unknown_while_kubelet_is_unreachable(node):
    node.list_pod("db", main="2")
    with node.agent():
        node.fault = "connection refused"
        assert node.verdict()[0] == "unknown"


def test_stopped_container_is_not_verified(node):
    node.list_pod("db", main="2")
    node.pods["db"]["status"]["containerStatuses"][0]["state"] = {"waiting": {}}
    with node.agent():
        assert node.verdict() == (None, "")


@pytest.mark.long(light=True)
def test_tasks_that_leave_their_cgroup_are_noticed(node):
    (db,) = node.run_pod("db", main="2")
    with node.agent():
        assert node.verdict()[0] == node.verdict()[0] == "applied"
        node.kernel.run(node.cgroup("user.slice"), node.hierarchy.list_pids(db)[0])
        assert node.verdict()[0] == "not applied"


@pytest.mark.parametrize(
    ("cpus", "millis", "expected"), [("", 0, "not applied"), ("1-2", 2000, "not applied"), ("1-2", 0, "applied")]
)
def test_container_outside_its_pod_cgroup_is_found_and_verified(node, cpus, millis, expected):
    (instance,), around = node.list_pod("db", main="2"), node.pod_cgroup("db")
    node.cgroup(f"system.slice/crio-conmon-{instance}.scope", cpus="1-2", tasks=True)
    stray = node.cgroup(
        f"system.slice/containerd.service/{around.name}:cri-containerd:{instance}", millis, cpus, tasks=True
    )
    with node.agent():
        outcome, reason = node.verdict()
    assert (outcome, str(stray) in reason) == (expected, expected != "applied")


def test_failed_cgroup_write_is_reported_as_verification_failure_reason(node, monkeypatch):
    def write(path, text):
        raise OSError(errno.EROFS, "Read-only file system")

    node.run_pod("db", main="2")
    monkeypatch.setattr(node.kernel, "write", write)
    with node.agent():
        outcome, reason = node.verdict()
    assert outcome == "not applied"
    assert reason.startswith(
        "the CPUs are 0-7, not 1-2; the CFS quota is 2000m, not unlimited; the pod's CFS quota is 2000m"
    )
    assert "read-only" in reason


def test_results_are_unknown_while_cgroup_hierarchy_is_unreadable(node, monkeypatch):
    def children(path):
        raise OSError(errno.EIO, "I/O error")

    node.run_pod("db", main="2")
    with node.agent():
        assert node.verdict()[0] == "applied"
        monkeypatch.setattr(node.kernel, "children", children)
        assert node.verdict()[0] == "unknown"


@pytest.mark.parametrize("name", ["cgroup.procs", "cpuset.cpus.effective"])
def test_unreadable_task_list_does_not_affect_other_containers(node, monkeypatch, name):
    def read(path):
        if str(path).endswith(f"{inner}/{name}"):
            raise OSError(errno.EIO, "I/O error")
        return readable(path)

    inner, readable = run_with_crun(node, "web", "0.5", subgroup="custom"), node.kernel.read
    (db,) = node.run_pod("db", main="2")
    monkeypatch.setattr(node.kernel, "read", read)
    with node.agent():
        outcome, reason = node.verdict("web")
        assert (outcome, str(inner) in reason) == ("unknown", True)
        assert (node.verdict()[0], node.allowed(db)) == ("applied", ("1-2", None))


def test_verification_of_container_without_allocation_requires_a_cgroup(node):
    node.run_pod("db", main="2")
    node.list_pod("web", main="1")
    with node.agent(managers=start(rules().managers.machine, ManagerConfig())):
        assert (node.verdict()[0], node.verdict("web")[0]) == ("applied", "unknown")


# --- crun ---


def run_with_crun(node, name, cpu, cpus="", subgroup="container"):
    (instance,), millis = node.list_pod(name, main=cpu), int(float(cpu) * 1000)
    scope = node.cgroup(node.pod_cgroup(name, millis) / f"crio-{instance}.scope", millis, cpus)
    return node.cgroup(scope / subgroup, millis, cpus, tasks=True)


def test_nested_crun_cgroup_is_updated_when_pinning_and_unpinning(node):
    db, web = run_with_crun(node, "db", "2"), run_with_crun(node, "web", "1.5", cpus="0,7")
    with node.agent():
        assert node.verdict() == node.verdict("web") == ("applied", "")
        assert (node.allowed(db), node.allowed(web)) == (("1-2", None), (SHARED, 150_000))
        assert node.daemon.call("release", {"apply": True})["failed"] == {}
        assert (node.allowed(db), node.allowed(web)) == (("0-7", 200_000), ("0-7", 150_000))


def test_unrecognized_child_cgroup_is_left_unchanged_and_reported_as_unknown(node):
    db = run_with_crun(node, "db", "2", subgroup="custom")
    with node.agent():
        outcome, reason = node.verdict()
        assert (outcome, node.allowed(db)) == ("unknown", ("1-2", 200_000))
        assert "the CFS quota is 2000m, not unlimited" in reason


def test_cgroups_created_by_the_workload_are_left_unchanged(node):
    (instance,) = node.list_pod("db", main="2")
    scope = node.cgroup(node.pod_cgroup("db") / f"crio-{instance}.scope")
    own = [node.cgroup(scope / name, 300, "2", tasks=True) for name in ("container", "init.scope")]
    with node.agent():
        assert node.verdict() == ("applied", "")
        assert [node.allowed(each) for each in own] == [("2", 30_000)] * 2


# --- sandboxes ---


def run_in_sandbox(node, runtime, cpu="2", pod_millis=2000):
    (instance,), around = node.list_pod("db", main=cpu), node.pod_cgroup("db", pod_millis)
    if runtime == "gvisor":
        node.cgroup(around / f"cri-containerd-{instance}.scope")
    return node.cgroup(
        around / ("kata_" + "5" * 64 if runtime == "kata" else f"cri-containerd-{'5' * 64}.scope"), tasks=True
    )


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("pod_millis", [2000, 0], ids=["as the kubelet set it", "lifted earlier"])
@pytest.mark.parametrize("runtime", ["gvisor", "kata"])
def test_unpinned_sandbox_keeps_cfs_quota(node, runtime, pod_millis):
    sandbox = run_in_sandbox(node, runtime, pod_millis=pod_millis)
    with node.agent():
        outcome, reason = node.verdict()
        assert (outcome, node.allowed(sandbox)) == ("not applied", ("0-7", 200_000))
        assert reason.endswith("the CPUs are 0-7, not 1-2")
        assert not node.status()["pods"][0]["startedUnpinned"], "a restart would not help"


def test_pod_keeps_cfs_quota_until_a_container_is_running(node):
    sandbox = run_in_sandbox(node, "gvisor")
    del node.pods["db"]["status"]["containerStatuses"]
    with node.agent():
        assert (node.verdict()[0], node.allowed(sandbox)) == (None, ("0-7", 200_000))


def test_cfs_quota_is_removed_from_pinned_sandbox(node):
    sandbox = node.cgroup(run_in_sandbox(node, "kata"), cpus="1-2")
    with node.agent():
        assert (node.verdict()[0], node.allowed(sandbox)) == ("unknown", ("1-2", None))


def test_cfs_quota_is_removed_from_sandbox_with_pod_level_allocation(node):
    sandbox = run_in_sandbox(node, "gvisor")
    spec = node.pods["db"]["spec"]
    spec["resources"] = spec["containers"][0]["resources"]
    base = rules().managers
    scope = {
        "topology_policy": "best-effort",
        "topology_scope": "pod",
        "feature_gates": {"PodLevelResourceManagers": True},
    }
    with node.agent(managers=start(base.machine, replace(base.config, **scope))):
        assert (node.verdict()[0], node.allowed(sandbox)) == ("unknown", ("1-2", None))


def test_cfs_quota_stays_removed_if_agent_restarts_during_kubelet_outage(node):
    (db,) = node.run_pod("db", main="2")
    with node.agent():
        node.status()
    node.pods, node.fault = {}, "connection refused"
    with node.agent():
        node.status()
        assert node.allowed(db) == ("1-2", None)


# --- partitions ---


@pytest.mark.long(light=True)
def test_cpuset_partition_in_container_is_not_reported_as_drift(node, caplog):
    main, proxy = node.run_pod("db", main="2", proxy="0.5")
    with node.agent():
        node.status()
        node.kernel.partition(main, "1-2")
        node.kernel.writes.clear()
        status = node.status()
        assert (status["ready"], status["enforcement"]["applied"], node.kernel.writes) == (True, 2, [])
        assert "drift" not in caplog.text

        failed = node.daemon.call("release", {"apply": True})["failed"]
        assert [f"{main} is a cpuset partition with CPUs 1-2" in each for each in failed.values()] == [True]
        assert str(node.hierarchy.observe(proxy).cpus) == SHARED, (
            "its CPUs in a sibling's cpuset invalidate a partition"
        )
        assert node.status()["ready"]
        assert "cpuset partition" in node.verdict()[1]
        assert "drift" not in caplog.text


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("taken", "exclusive"), [("7", "applied"), ("2", "not applied"), ("1-2", "not applied")])
def test_external_cpuset_partition_fails_verification_only_for_overlapping_container(node, taken, exclusive):
    node.run_pod("db", main="2")
    node.run_pod("web", main="0.5")
    with node.agent():
        node.status()
        node.kernel.partition(node.cgroup("realtime"), taken)
        assert (node.verdict()[0], node.verdict("web")[0], node.status()["ready"]) == (exclusive, "applied", True)
        assert ("partition" in node.verdict()[1]) is (exclusive != "applied")


@pytest.mark.long(light=True)
def test_cpuset_partition_that_prevents_resize_is_reported(node):
    (db,), base = node.run_pod("db", main="2"), rules().managers
    gates = {"InPlacePodVerticalScalingExclusiveCPUs": True}
    with node.agent(managers=start(base.machine, replace(base.config, feature_gates=gates))):
        node.status()
        node.kernel.partition(db, "1-2")
        node.list_pod("db", main="3")
        outcome, reason = node.verdict()
        assert (outcome, f"{db} is a cpuset partition" in reason, node.status()["ready"]) == ("not applied", True, True)


# --- the kubelet's settings ---


def test_no_cfs_quota_is_written_if_kubelet_disables_quotas(node):
    ids, around = node.list_pod("db", main="2", proxy="0.2"), node.pod_cgroup("db", 0)
    groups = [node.cgroup(around / f"crio-{each}.scope", tasks=True) for each in ids]
    with node.agent(cfs_quota=False):
        assert node.status()["enforcement"]["applied"] == 2
        assert [node.allowed(each) for each in groups] == [("1-2", None), (SHARED, None)]
        node.daemon.call("release", {"apply": True})
        assert [node.allowed(each) for each in groups] == [("0-7", None)] * 2


def test_cfs_quotas_are_kept_if_quota_removal_feature_gate_is_off(node):
    (db,) = node.run_pod("db", main="2")
    with node.agent(gates={"DisableCPUQuotaWithExclusiveCPUs": False}):
        assert node.verdict() == ("applied", "")
        assert [node.hierarchy.observe(each).quota_us for each in (db, db.parent)] == [200_000] * 2


# --- nodes that do not enforce ---


@pytest.mark.parametrize(
    ("mode", "outcome", "text"),
    [("none", "unknown", "backend is none"), ("pause", "applied", "paused"), ("release", "not applied", "released")],
)
def test_every_view_reports_when_enforcement_is_off(node, mode, outcome, text):
    node.run_pod("db", main="2")
    with node.agent(enforcement=build_no_op_enforcement() if mode == "none" else None):
        if mode != "none":
            node.daemon.call(mode, {"on": True, "apply": True})
        status = {**node.status(), "drift": []}
        (explained,) = node.daemon.call("explain", {"pod": "db"})["pods"]
    assert status["notEnforced"] in explained["text"]
    assert (status["pods"][0]["containers"][0]["enforcement"], text in status["notEnforced"]) == (outcome, True)
    assert f"not enforced: {status['notEnforced']}" in click.unstyle("\n".join(format_node_status(status)))
    assert "Not enforced:" in render_body(PageContent(status, None, {}, {}))
    assert (
        next(check_container_enforcement(status)).text
        == node_message(status, "", "", "").not_enforced
        == status["notEnforced"]
    )
