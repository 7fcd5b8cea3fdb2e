"""Containers that must not start yet: no free CPUs, a runtime that requires pinfold, an agent that is not connected."""

import socket
from dataclasses import replace

import click
import pytest

from pinfold.commands.status import filter_status, format_pod_table
from pinfold.enforcement.formats.nri import Runtime
from pinfold.proto import nri_v1alpha1_pb2 as nri
from pinfold.reconcile.start_waits import ANNOTATION
from pinfold.status.display.interference import attach_measurements_to_pods
from pinfold.status.display.page.pods import render_pods
from pinfold.support.display.html_text import render
from pinfold.support.process.service_manager import ServiceManager
from tests.harness.start_gate import gated, request
from tests.harness.waiting import wait_until
from tests.policies.nodes import pod

LARGE = pod("large", cpu="7")  # db holds one of the seven
VALIDATION = 1 << 13


def create_container(node, uid="large", **fields):
    return node.runtime.call("CreateContainer", request(uid, 7, **fields)).status


def test_container_creation_is_rejected_until_cpus_are_free(tmp_path):
    with gated(tmp_path, unplaced="wait") as node:
        node.list_pod(LARGE)
        for _ in range(2):
            status = create_container(node)
            assert status.code == 2
        assert "requested=7, available=6" in status.message
        assert "run `pinfold explain test/pod-" in status.message
        assert ([each.reason for each in node.events], node.started()) == (["Unplaced"], {"held": 2})
        del node.kubelet.pods[0]
        node.inbox.notify()
        assert create_container(node).code == 0
        group = node.create_cgroup("large")
        node.runtime.call("StartContainer", request("large", 7))
        assert node.kernel.read(group / "cpuset.cpus.effective") == "1-7"
        assert [each.reason for each in node.events] == ["Unplaced", "Placed"]


@pytest.mark.parametrize(("default", "is_told"), [("wait", True), ("share", False)])
@pytest.mark.parametrize("was_known", [True, False])
def test_owner_is_told_once_if_a_pod_starts_without_waiting(tmp_path, default, is_told, was_known):
    with gated(tmp_path, unplaced=default) as node:
        if was_known:
            node.list_pod(LARGE)
        node.list_pod(LARGE, running="app")
        node.list_pod(pod("other", cpu="1"))
        told = [each for each in node.events if each.reason == "StartedUnpinned"]
        assert [(each.pod.uid, each.warning) for each in told] == [("large", True)] * is_told


def test_unplaced_container_starts_in_shared_pool_with_share(tmp_path):
    with gated(tmp_path) as node:
        node.list_pod(LARGE)
        assert create_container(node).code == 0
        group = node.create_cgroup("large")
        node.runtime.call("StartContainer", request("large", 7))
        assert node.kernel.read(group / "cpuset.cpus.effective") == "0,2-7"
        assert ([(each.reason, each.warning) for each in node.events], node.started()) == (
            [("Unplaced", True)],
            {"unplaced": 1},
        )


@pytest.mark.parametrize(
    ("default", "annotation", "code"),
    [("share", "wait", 2), ("wait", "share", 0), ("wait", "Share", 2), ("share", "", 0)],
)
def test_pod_annotation_overrides_unplaced_policy_setting(tmp_path, default, annotation, code):
    with gated(tmp_path, unplaced=default) as node:
        node.list_pod(LARGE)
        node.list_pod(replace(LARGE, annotations={ANNOTATION: annotation}))
        assert create_container(node).code == code


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("changes", "listed", "container"),
    [
        pytest.param({"annotations": {"kubernetes.io/config.source": "file"}}, {}, {}, id="static"),
        pytest.param({"annotations": {"kubernetes.io/config.mirror": "0" * 32}}, {}, {}, id="mirror"),
        pytest.param({"priority": 2_000_000_000}, {}, {}, id="critical priority"),
        pytest.param({"priority_class_name": "system-node-critical"}, {}, {}, id="critical class"),
        pytest.param({}, {"running": "app"}, {}, id="has run"),
        pytest.param({}, {}, {"annotations": {"io.kubernetes.container.restartCount": "1"}}, id="restart"),
    ],
)
def test_creation_of_exempt_containers_is_never_blocked(tmp_path, changes, listed, container):
    with gated(tmp_path, unplaced="wait") as node:
        node.list_pod(replace(LARGE, **changes), **listed)
        node.list_pod(replace(LARGE, **changes))
        assert create_container(node, **container).code == 0


@pytest.mark.parametrize(
    "forged", [{"annotations": {"kubernetes.io/config.hash": "x"}}, {"labels": {"app.kubernetes.io/name": "pinfold"}}]
)
def test_pod_that_passes_for_a_static_pod_or_the_agent_waits(tmp_path, forged):
    with gated(tmp_path, unplaced="wait") as node:
        node.list_pod(replace(LARGE, **forged))
        assert create_container(node).code != 0


def test_release_command_unblocks_waiting_containers(tmp_path):
    with gated(tmp_path, unplaced="wait") as node:
        node.list_pod(LARGE)
        node.daemon.call("release", {"apply": True})
        assert create_container(node).code == 0


def test_pending_admission_blocks_only_pods_known_to_need_exclusive_cpus(tmp_path):
    with gated(tmp_path, unplaced="wait", wait=0.05) as node:
        node.block_loop()
        node.kubelet.pods += [pod("new", cpu="1"), pod("fraction", cpu="300m")]
        assert [create_container(node, uid).code for uid in ("new", "fraction", "unlisted", "db")] == [2, 0, 0, 0]


# --- required plugins ---


@pytest.mark.parametrize(
    ("name", "version", "nri_version", "expected"),
    [
        ("containerd", "1.7.24~ds1", "", False),
        ("containerd", "v2.1.4-k3s1", "", False),
        ("containerd", "v2.2.0", "", True),
        ("containerd", "2.10.1", "", True),
        ("cri-o", "1.33.4", "", False),
        ("cri-o", "1.34.0", "", True),
        ("other", "3.0", "", False),
        ("other", "", "v0.12.0", True),
    ],
)
def test_detects_runtimes_that_support_validation(name, version, nri_version, expected):
    assert Runtime(name, version, nri_version, 2.0).supports_validating_plugins is expected


def test_required_nri_plugin_subscribes_to_validation_events(tmp_path):
    with gated(tmp_path, required=True, connect=False) as node:
        node.runtime.version = "v2.2.7"
        node.runtime.shake_hands(timeout_millis=60_000)
        assert (node.runtime.events & VALIDATION, node.gate.problem) == (VALIDATION, None)
        created = nri.CreateContainerResponse.FromString(node.runtime.call("CreateContainer", request("db")).payload)
        assert created.adjust.linux.resources.cpu.cpus == "1"
        approved = node.runtime.call("ValidateContainerAdjustment", request("db"))
        assert (approved.status.code, approved.payload) == (0, b"")


@pytest.mark.parametrize(("plugin", "state"), [("default-validator", "enabled"), ("other", "disabled")])
def test_first_validation_shows_whether_the_runtime_enforces_required_plugins(tmp_path, plugin, state):
    with gated(tmp_path, required=True, connect=False) as node:
        assert node.daemon.call("status", {})["nri"] == {"runtime": "", "validator": "disconnected"}
        node.runtime.version = "v2.2.7"
        node.runtime.shake_hands(timeout_millis=60_000)
        assert node.daemon.call("status", {})["nri"]["validator"] == "unknown"
        consulted = nri.ValidateContainerAdjustmentRequest(plugins=[{"name": plugin}, {"name": "pinfold"}])
        node.runtime.call("ValidateContainerAdjustment", consulted)
        status = node.daemon.call("status", {})
        assert status["nri"] == {"runtime": "containerd v2.2.7", "validator": state}
        assert ["enable = true" in problem for problem in status["problems"]] == [True] * (state == "disabled")


def test_status_reports_runtime_too_old_for_required_nri_plugins(tmp_path):
    with gated(tmp_path, required=True) as node:
        assert not node.runtime.events & VALIDATION
        assert "containerd 2.1.9 does not support required plugins" in node.daemon.call("status", {})["problems"][0]


def test_gate_reconnects_without_validation_if_runtime_does_not_support_it(tmp_path):
    with gated(tmp_path, connect=False) as node:
        node.runtime.version = "2.2.0"
        node.runtime.accept()
        node.runtime.call("Configure", nri.ConfigureRequest(runtime_name="containerd", runtime_version="2.2.0"))
        node.runtime.hang_up()
        node.runtime.shake_hands()
        assert not node.runtime.events & VALIDATION
        node.runtime.hang_up()
        node.runtime.shake_hands()
        assert node.runtime.events & VALIDATION, "it may have been upgraded"


# --- readiness for systemd ---


@pytest.mark.parametrize(("startup_seconds", "connects"), [(3600, True), (0.1, False)])
def test_systemd_is_notified_once_nri_is_connected_or_wait_times_out(tmp_path, startup_seconds, connects):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.setblocking(False)

        def is_ready():
            try:
                while not systemd.recv(4096).startswith(b"READY=1"):
                    pass
            except BlockingIOError:
                return False
            return True

        outputs = {"service": ServiceManager(str(tmp_path / "notify"))}
        with gated(tmp_path, connect=False, startup_seconds=startup_seconds, outputs=outputs) as node:
            if connects:
                assert not is_ready()
                node.runtime.shake_hands()
            wait_until(is_ready)


# --- what `status` and `explain` show ---


def show_large_pod(node):
    """Return the pod's explanation, the cells of its row in `status`, and its entry in the JSON status."""
    (explained,) = node.daemon.call("explain", {"pod": LARGE.namespaced_name})["pods"]
    status = filter_status(node.daemon.call("status", {}), [LARGE.namespaced_name])
    heads, row, *_ = format_pod_table(status)
    return (
        explained,
        dict(zip(click.unstyle(heads).split(), click.unstyle(row).split(), strict=True)),
        status["pods"][0],
    )


def test_held_pod_is_shown_as_waiting_and_on_no_cpus(tmp_path):
    with gated(tmp_path, unplaced="wait") as node:
        node.list_pod(LARGE)
        assert create_container(node).code == 2
        wait_until(lambda: show_large_pod(node)[1]["STATUS"] == "waiting")
        explained, row, entry = show_large_pod(node)
        heading, reason, *details = explained["text"].splitlines()
        assert heading.endswith("Guaranteed, waiting")
        assert "needs 7 exclusive CPUs; 6 are free" in reason
        assert "  app  waits to start" in details
        assert "(shared)" not in explained["text"]
        assert (explained["json"]["admitted"], explained["json"]["state"]) == (True, "waiting")
        assert (row["CPUS"], row["KIND"], row["NUMA"]) == ("-", "-", "-")
        assert entry["containers"][0]["cpus"] == "0,2-7"
        page = render(render_pods(attach_measurements_to_pods(node.daemon.call("status", {})), {}))
        assert "Waiting pods (1)" in page
        assert LARGE.name not in page.partition("Shared pods")[2]


@pytest.mark.parametrize("cause", ["never held", "annotated", "started while disconnected"])
def test_unplaced_pod_that_may_start_is_shown_in_the_shared_pool(tmp_path, cause):
    with gated(tmp_path, unplaced="wait") as node:
        node.list_pod(LARGE)
        if cause != "never held":
            assert create_container(node).code == 2
            wait_until(lambda: show_large_pod(node)[1]["STATUS"] == "waiting")
        if cause == "annotated":
            node.list_pod(replace(LARGE, annotations={ANNOTATION: "share"}))
            assert create_container(node).code == 0
        elif cause == "started while disconnected":
            node.list_pod(LARGE, running="app")
        wait_until(lambda: show_large_pod(node)[1]["STATUS"] == "unplaced")
        explained, row, entry = show_large_pod(node)
        assert explained["text"].splitlines()[0].endswith("Guaranteed, unplaced")
        assert "app  CPUs 0,2-7 (shared)" in explained["text"]
        assert (row["CPUS"], "waiting" in entry) == ("0,2-7", False)
