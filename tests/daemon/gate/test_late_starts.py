"""Exclusive containers that started before their cpuset was applied are reported, and restarted at most once."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import click
import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.commands.status import format_node_status
from pinfold.daemon.gate import nri_connection
from pinfold.enforcement.records.late_start_record import LateStartsFile
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import Observed
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import ContainerKind
from pinfold.pods.formats.node_pods import decode_node_pod
from pinfold.proto import nri_v1alpha1_pb2 as nri
from pinfold.reconcile.late_starts import LatePinnedContainers, has_inherited_cpuset
from tests.harness.start_gate import ID, gated, request
from tests.harness.state_managers import rules
from tests.harness.waiting import wait_until
from tests.policies.nodes import pod
from tests.support.kube import servers

CREATED, RUNNING = 1, 3
OTHER_ID = "d" * 64
DB = pod("db", cpu="1")


def connect(node, uid="db", instance=ID, state=RUNNING):
    """Connect to a runtime that has created this container without the gate."""
    node.create_cgroup(uid, instance=instance)
    started = request(uid, instance=instance, pod_sandbox_id="p" * 64, state=state)
    node.runtime.shake_hands(
        nri.SynchronizeRequest(pods=[started.pod], containers=[started.container]), timeout_millis=60_000
    )


def restarting_all(stopped):
    return {"restart": stopped.append}


def pods_started_unpinned(node):
    node.daemon.call("look", {})
    return [each["uid"] for each in node.daemon.call("status", {})["pods"] if each["startedUnpinned"]]


def test_container_started_during_agent_downtime_is_reported_as_unpinned(tmp_path):
    with gated(tmp_path, connect=False) as node:
        connect(node)
        assert pods_started_unpinned(node) == pods_started_unpinned(node) == ["db"]
        assert [(each.reason, each.warning, each.pod.uid) for each in node.events] == [("StartedUnpinned", True, "db")]
        assert "started unpinned: container app started before" in click.unstyle(
            "\n".join(format_node_status(node.daemon.call("status", {})))
        )
        node.runtime.call("StopContainer", request("db"))
        assert pods_started_unpinned(node) == []


def test_agent_restart_does_not_repeat_late_start_event(tmp_path):
    reasons = []
    for _ in range(2):
        with gated(tmp_path, connect=False) as node:
            node.kubelet.instances = {ID: ContainerCgroup("db", "app")}
            connect(node)
            assert pods_started_unpinned(node) == ["db"]
            reasons += [each.reason for each in node.events]
    assert reasons == ["StartedUnpinned"]


def test_container_pinned_by_start_gate_is_never_reported_as_late(tmp_path):
    with gated(tmp_path, connect=False) as node:
        connect(node, state=CREATED)
        assert pods_started_unpinned(node) == []
        node.runtime.call("StartContainer", request("db"))
        node.list_pod(DB, running_containers=(ContainerCgroup("db", "app", ID),))
        assert (pods_started_unpinned(node), node.events) == ([], [])


def test_container_created_before_nri_connects_is_reported_as_late_start(tmp_path):
    with gated(tmp_path, connect=False) as node:
        connect(node, state=CREATED)
        assert pods_started_unpinned(node) == []
        node.list_pod(DB, running_containers=(ContainerCgroup("db", "app", ID),))
        assert pods_started_unpinned(node) == ["db"]


def test_container_is_reported_if_its_allocation_is_saved_too_late(tmp_path):
    with gated(tmp_path, wait=0.05) as node:
        node.block_loop()
        node.kubelet.pods.append(pod("new", cpu="1"))
        node.create_cgroup("new")
        node.runtime.call("StartContainer", request("new"))
        node.kubelet.free.set()
        assert pods_started_unpinned(node) == ["new"]


def test_cgroup_write_after_deadline_is_reported_as_late_start(tmp_path, monkeypatch):
    monkeypatch.setattr(nri_connection, "_WRITE_SECONDS", 0.0)
    with gated(tmp_path, wait=0.05) as node:
        node.create_cgroup("db")
        started, write = threading.Event(), node.kernel.write
        monkeypatch.setattr(node.kernel, "write", lambda path, text: started.wait(60) and write(path, text))
        node.runtime.call("StartContainer", request("db"))
        started.set()
        assert pods_started_unpinned(node) == ["db"]


def test_late_start_appears_in_metrics_and_status_page(node):
    assert node.views.read()[1].late_starts == {"db": ("app",)}
    assert node.views.read()[1].status()["pods"][0]["startedUnpinned"].startswith("container app started before")


def test_unplaced_container_is_reported_as_late_after_cpus_are_allocated(tmp_path):
    with gated(tmp_path) as node:
        node.list_pod(pod("large", cpu="7"))
        node.create_cgroup("large")
        node.runtime.call("StartContainer", request("large", 7))
        assert pods_started_unpinned(node) == []
        del node.kubelet.pods[0]
        assert pods_started_unpinned(node) == ["large"]


@pytest.mark.parametrize("is_agent_down", [False, True])
def test_container_that_a_resize_pins_is_neither_reported_nor_restarted(tmp_path, is_agent_down):
    stopped = []
    fields = {"running_containers": (ContainerCgroup("small", "app", ID),), "restartable": ("app",)}
    with ExitStack() as stack:
        node = stack.enter_context(gated(tmp_path, outputs=restarting_all(stopped)))
        group = node.create_cgroup("small")
        node.runtime.call("StartContainer", request("small", 0.5))
        node.list_pod(pod("small", cpu="500m"), **fields)
        if is_agent_down:
            stack.close()
            node = stack.enter_context(gated(tmp_path, connect=False, outputs=restarting_all(stopped)))
            connect(node, "small")
        node.list_pod(pod("small", cpu="1"), **fields)
        assert (pods_started_unpinned(node), node.events, stopped) == ([], [], [])
        assert node.kernel.read(group / "cpuset.cpus") == "2"


def test_container_of_a_resized_pod_is_reported_if_it_restarts_without_the_gate(tmp_path):
    with gated(tmp_path) as node:
        node.list_pod(pod("small", cpu="500m"), running_containers=(ContainerCgroup("small", "app", ID),))
        node.create_cgroup("small", instance=OTHER_ID)
        node.kubelet.instances = {OTHER_ID: ContainerCgroup("small", "app")}
        node.list_pod(pod("small", cpu="1"), running_containers=(ContainerCgroup("small", "app", OTHER_ID),))
        assert pods_started_unpinned(node) == ["small"]


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("method", ["CreateContainer", "StartContainer"])
@pytest.mark.parametrize(("old", "new"), [("2", 4), ("4", 2), ("1500m", 4)])
def test_container_that_restarts_for_a_resize_waits_for_its_new_cpus(tmp_path, method, old, new):
    with gated(tmp_path, name="cri-o") as node, ThreadPoolExecutor() as thread:
        node.list_pod(pod("jvm", cpu=old))
        group, polls = node.create_cgroup("jvm"), node.woken
        answer = thread.submit(node.runtime.call, method, request("jvm", new))
        wait_until(lambda: node.woken > polls + 1 or answer.done())  # the first poll has the old status
        node.kubelet.pods[-1] = pod("jvm", cpu=str(new))
        in_spec = nri.CreateContainerResponse.FromString(answer.result().payload).adjust.linux.resources.cpu.cpus
        assert len(CPUSet.parse(in_spec or node.kernel.read(group / "cpuset.cpus"))) == new
        assert pods_started_unpinned(node) == []


@pytest.mark.parametrize(("new", "marked"), [(2, ["jvm"]), (5, ["jvm"]), (0.5, [])])
def test_container_is_reported_if_the_status_of_its_resize_comes_too_late(tmp_path, new, marked):
    with gated(tmp_path, wait=0.05) as node:
        node.list_pod(pod("jvm", cpu="4"))
        node.kernel.write(node.create_cgroup("jvm") / "cpuset.cpus", "2-5")
        node.runtime.call("StartContainer", request("jvm", new))
        node.list_pod(pod("jvm", cpu=str(new)))
        assert (pods_started_unpinned(node), node.started()) == (marked, {"unknown": 1})


def test_release_and_resume_commands_cause_no_late_start_reports(tmp_path):
    with gated(tmp_path) as node:
        node.daemon.call("release", {"apply": True})
        node.create_cgroup("db")
        node.runtime.call("StartContainer", request("db"))
        node.daemon.call("look", {})
        node.daemon.call("pause", {"on": False})
        assert pods_started_unpinned(node) == []


@pytest.mark.parametrize(
    ("container", "of_pod", "expected"),
    [
        pytest.param("0-7", "0-7", True, id="inherited"),
        pytest.param("1-7", "1-7", True, id="inherited, with strict reservation"),
        pytest.param("0,4-5", "0,2-7", True, id="inherited before the shared pool grew"),
        pytest.param("2-3", "0,2-7", False, id="pinned"),
        pytest.param("2-3", "2-3", False, id="inherited a pod-level allocation that is all its own"),
        pytest.param("2", "0,2-7", False, id="grown"),
        pytest.param("2-4", "0,2-7", False, id="shrunk"),
    ],
)
def test_detects_unpinned_start_from_kernel_cpuset(container, of_pod, expected):
    key = ContainerCgroup("db", "app", ID)
    observed = {
        each: Observed(effective=CPUSet.parse(text)) for each, text in ((key, container), (PodCgroup("db"), of_pod))
    }
    assert has_inherited_cpuset(key, CPUSet.parse("2-3"), observed, CPUSet.parse("0")) is expected


# --- restarts ---


def test_container_is_restarted_only_once_even_if_it_starts_unpinned_again(tmp_path):
    stopped = []
    for instance in (ID, OTHER_ID):
        with gated(tmp_path, connect=False, outputs=restarting_all(stopped)) as node:
            node.list_pod(DB, restartable=("app",))
            connect(node, instance=instance)
            assert pods_started_unpinned(node) == pods_started_unpinned(node) == ["db"]
    assert stopped == [ContainerCgroup("db", "app", ID)]


def test_restart_of_unpinned_container_waits_for_nri_connection(tmp_path):
    stopped = []
    with gated(tmp_path, connect=False, outputs=restarting_all(stopped)) as node:
        node.kubelet.instances = {ID: ContainerCgroup("db", "app")}
        node.create_cgroup("db")
        node.list_pod(DB, restartable=("app",))
        assert (pods_started_unpinned(node), stopped) == (["db"], [])
        connect(node)
        assert (pods_started_unpinned(node), len(stopped)) == (["db"], 1)


@pytest.mark.parametrize("obstacle", ["restart policy", "terminating", "unsaved"])
def test_unpinned_container_is_restarted_only_when_safe(tmp_path, obstacle):
    stopped = []
    with gated(tmp_path, connect=False, outputs=restarting_all(stopped)) as node:
        listed = replace(DB, deletion_timestamp="2026-01-01T00:00:00Z") if obstacle == "terminating" else DB
        node.list_pod(listed, restartable=() if obstacle == "restart policy" else ("app",))
        if obstacle == "unsaved":
            (tmp_path / "state/late_starts").mkdir()
        connect(node)
        assert (pods_started_unpinned(node), stopped) == (["db"], [])


@pytest.mark.parametrize(
    ("of_pod", "of_container", "expected"),
    [
        ("Always", None, ("side", "main")),
        ("OnFailure", None, ("side",)),
        ("Never", None, ("side",)),
        ("Always", "Never", ("side",)),
        ("Never", "Always", ("side", "main")),
    ],
)
def test_identifies_containers_that_kubelet_always_restarts(of_pod, of_container, expected):
    listed = servers.pod("db")
    listed["spec"] |= {
        "restartPolicy": of_pod,
        "initContainers": [{"name": "init"}, {"name": "side", "restartPolicy": "Always"}],
    }
    listed["spec"]["containers"][0]["restartPolicy"] = of_container
    assert decode_node_pod(listed).restartable == expected


def test_late_starts_file_is_ignored_after_reboot(tmp_path):
    late = LatePinnedContainers(
        frozenset({ContainerCgroup("db", "app", ID)}), frozenset({ContainerCgroup("db", "app")})
    )
    file = LateStartsFile(tmp_path, FileOps(), "first")
    file.save(late)
    assert (file.load(), LateStartsFile(tmp_path, FileOps(), "second").load()) == (late, LatePinnedContainers())


@pytest.mark.parametrize("content", ['{"schema": 1, "boo', "[]"])
def test_damaged_late_starts_file_does_not_cause_second_container_restart(tmp_path, caplog, content):
    stopped = []
    for instance in (ID, OTHER_ID):
        with gated(tmp_path, connect=False, outputs=restarting_all(stopped)) as node:
            node.list_pod(DB, restartable=("app",))
            connect(node, instance=instance)
            assert pods_started_unpinned(node) == ["db"]
        (tmp_path / "state/late_starts").write_text(content)
    assert stopped == [ContainerCgroup("db", "app", ID)]
    assert "earlier unpinned starts are unknown" in caplog.text


def with_init(cpu="1"):
    setup = replace(pod("job", cpu=cpu).containers[0], name="setup", kind=ContainerKind.INIT)
    plain = pod("job", cpu="1")
    return replace(plain, containers=(setup, *plain.containers))


def run_app_after_init(node, listed, init_id=OTHER_ID):
    """Start the app container through the gate, and list the pod with its finished init container."""
    node.create_cgroup("job")
    node.runtime.call("StartContainer", request("job"))
    running, finished = ContainerCgroup("job", "app", ID), ContainerCgroup("job", "setup", init_id)
    node.list_pod(listed, running="app", running_containers=(running,), finished_init_containers=(finished,))


@pytest.mark.parametrize(("cpu", "is_gated", "marked"), [("1", False, ["job"]), ("1", True, []), ("500m", False, [])])
def test_pod_is_marked_if_its_exclusive_init_container_ran_unseen(tmp_path, cpu, is_gated, marked):
    with gated(tmp_path) as node:
        node.list_pod(with_init(cpu))
        if is_gated:
            node.create_cgroup("job", instance=OTHER_ID)
            node.runtime.call("StartContainer", request("job", name="setup", instance=OTHER_ID))
        run_app_after_init(node, with_init(cpu))
        assert pods_started_unpinned(node) == marked
        assert ["recreate the pod" in event.message for event in node.events] == [True] * len(marked)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("boot", "last_run", "is_damaged", "marked"),
    [
        ("this-boot", OTHER_ID, False, []),
        ("this-boot", OTHER_ID, True, []),
        ("this-boot", "e" * 64, False, ["job"]),
        ("next-boot", OTHER_ID, False, ["job"]),
    ],
)
def test_pinned_start_of_an_init_container_outlasts_the_agent(tmp_path, boot, last_run, is_damaged, marked):
    file = tmp_path / "state/late_starts"
    with gated(tmp_path) as node:
        node.list_pod(with_init())
        node.block_loop()
        node.create_cgroup("job", instance=OTHER_ID)
        node.runtime.call("StartContainer", request("job", name="setup", instance=OTHER_ID))
        wait_until(file.exists)
    if is_damaged:
        file.write_text("{")
    with gated(tmp_path, rules(boot_id=boot), prepare=lambda node: node.kubelet.pods.append(with_init())) as node:
        run_app_after_init(node, with_init(), last_run)
        assert (pods_started_unpinned(node), len(node.events)) == (marked, len(marked))


@pytest.mark.long(light=True)
def test_mark_of_an_init_container_outlasts_restarts_until_it_has_run_pinned(tmp_path):
    with gated(tmp_path) as node:
        node.list_pod(with_init())
        run_app_after_init(node, with_init())
    with gated(tmp_path, prepare=lambda node: node.kubelet.pods.append(with_init())) as node:
        run_app_after_init(node, with_init())
        assert (pods_started_unpinned(node), node.events) == (["job"], [])
        run_app_after_init(node, with_init(), "")  # a status without the ID
        assert pods_started_unpinned(node) == ["job"]
        run_app_after_init(node, with_init(), "e" * 64)
        assert pods_started_unpinned(node) == []


@pytest.mark.parametrize(("boot", "marked"), [("this-boot", []), ("next-boot", ["job"])])
def test_init_container_of_a_running_pod_is_judged_again_only_after_a_reboot(tmp_path, boot, marked):
    with gated(tmp_path) as node:
        node.list_pod(with_init(), running="app")
    with gated(tmp_path, rules(boot_id=boot), prepare=lambda node: node.kubelet.pods.append(with_init())) as node:
        stale = {"running_containers": (ContainerCgroup("job", "app", "a" * 64),)}
        node.list_pod(with_init(), **stale, finished_init_containers=(ContainerCgroup("job", "setup", "b" * 64),))
        assert pods_started_unpinned(node) == []
        run_app_after_init(node, with_init())
        assert pods_started_unpinned(node) == marked


def test_status_lists_finished_init_containers_without_sidecars():
    ended = {"state": {"terminated": {"exitCode": 0}}, "containerID": f"containerd://{ID}"}
    spec = {
        "initContainers": [{"name": "setup"}, {"name": "log", "restartPolicy": "Always"}],
        "containers": [{"name": "app"}],
    }
    status = {"initContainerStatuses": [{"name": "setup", **ended}, {"name": "log", **ended}]}
    listed = decode_node_pod({"metadata": {"name": "job", "uid": "job"}, "spec": spec, "status": status})
    assert listed.finished_init_containers == (("setup", ID),)
