"""`pinfold cleanup` against an API server on loopback. tests/e2e checks its effect on cgroups."""

import socket

import pytest

from pinfold.checkpoints.formats.state import encode
from pinfold.commands.cli import main
from pinfold.config.load import load
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.occupancy import STATUS_ANNOTATION
from pinfold.occupancy.delivery.cleanup import DEVICE_PLUGINS
from pinfold.startup.last_failure import LastFailure, save_failure
from pinfold.tools.doctor.agent_health import NOT_RUNNING, probe_agent
from tests.harness.agents import TWO_SOCKETS, running
from tests.harness.states import small_state
from tests.isolation.scripted_host import ScriptedHost, goal
from tests.support.kube.servers import served

DAEMONSETS, PODS = "/apis/apps/v1/daemonsets", "/api/v1/pods"
TOPOLOGY = "/apis/topology.node.k8s.io/v1alpha2/noderesourcetopologies/n1"
PLACEMENT = "kai.scheduler/numa-placement-observed"


def make_object(name, *, manager="", **metadata):
    fields = [{"manager": manager, "fieldsV1": {"f:metadata": {"f:annotations": {f"f:{PLACEMENT}": {}}}}}]
    return {"metadata": {"namespace": "ns", "name": name, "managedFields": fields, **metadata}}


@pytest.fixture
def state(tmp_path):
    directory = tmp_path / "state"
    directory.mkdir()
    (directory / "pinfold_state").write_bytes(encode(small_state()))
    (directory / "mode").write_text("released\n")
    (directory / "report_epoch").write_text("kept")
    return directory


@pytest.fixture
def cleanup(state, capsys):
    """Return a function that runs the command and returns its exit status, output and API server writes.

    Its argument `objects` maps each API path to an object, or to a list that is served one item per page.
    """

    def run(objects, *words):
        def answer(asked, to):
            found = objects.get(asked.path, {} if asked.method != "GET" else None)
            if asked.query.get("labelSelector") == DEVICE_PLUGINS:
                found = [make_object("pinfold-device-plugin")]
            if isinstance(found, list):
                at = int(asked.query.get("continue", 0))
                more = str(at + 1) if at + 1 < len(found) else ""
                found = {"items": found[at : at + 1], "metadata": {"continue": more}}
            to.json(found or {}, 404 if found is None else found.get("code", 200))

        with served(answer) as server, pytest.raises(SystemExit) as ended:
            main(["cleanup", *words, "--config", str(config(server.url))])
        writes = [(each.method, each.path, each.body) for each in server.asked if each.method != "GET"]
        return ended.value.code, "".join(capsys.readouterr()), writes

    def config(url):
        path = state.parent / "config.yaml"
        path.write_text(
            f"{{node: {{root: {TWO_SOCKETS}, name: n1}}, state: {{directory: {state}}}, enforcement: {{backend: none}},"
            f" control: {{socket: {state.parent}/control.sock}}, sources: {{apiserver: {{url: '{url}'}}}}}}"
        )
        return path

    return run


def test_cleanup_removes_only_pinfold_state_and_reports(cleanup, state):
    pods = [make_object("theirs", manager="exporter"), make_object("ours", manager="pinfold")]
    objects = {
        DAEMONSETS: [make_object("old", deletionTimestamp="now")],
        PODS: pods,
        TOPOLOGY: make_object("n1", manager="pinfold"),
    }
    (state / "queue_rejections").write_text('{"schema": 1, "pods": ["default/a"]}')
    (state / "pinfold_state.recovery").write_text("the checkpoint was missing")
    (state / ".pinfold_state.next").write_text("an interrupted save")
    (state / "decisions.jsonl").write_text("{}\n")
    status, output, writes = cleanup(objects, "node")
    assert status == 0
    removed_files = [line for line in output.splitlines() if line.startswith(f"removed: {state}")]
    state_files = (".pinfold_state.next", "pinfold_state", "pinfold_state.pid", "pinfold_state.recovery")
    assert sorted(removed_files) == sorted(
        f"removed: {state / name}" for name in (*state_files, "mode", "queue_rejections")
    )
    assert writes == [
        ("DELETE", TOPOLOGY, {}),
        ("PATCH", "/api/v1/namespaces/ns/pods/ours", {"metadata": {"annotations": {PLACEMENT: None}}}),
    ]
    assert {path.name for path in state.iterdir()} == {"decisions.jsonl", "report_epoch"}


@pytest.mark.parametrize(("mode", "code"), [("--apply", 200), ("--plan", 200), ("--apply", 503)])
def test_release_without_an_agent_removes_the_annotations_that_call_pods_pinned(state, capsys, mode, code):
    pods = [make_object("theirs", manager="exporter"), make_object("ours", annotations={STATUS_ANNOTATION: "{}"})]
    with served(lambda asked, to: to.json({"items": pods}, code)) as server:
        path = state.parent / "config.yaml"
        path.write_text(
            f"{{node: {{root: {TWO_SOCKETS}, name: n1}}, state: {{directory: {state}}}, enforcement: {{backend: none}},"
            f" control: {{socket: {state.parent}/control.sock}}, sources: {{apiserver: {{url: '{server.url}'}}}},"
            " reports: {kubernetes: {status: true}}}"
        )
        with pytest.raises(SystemExit) as ended:
            main(["release", mode, "--config", str(path)])
    removal = ("/api/v1/namespaces/ns/pods/ours", {"metadata": {"annotations": {STATUS_ANNOTATION: None}}})
    is_removed = (mode, code) == ("--apply", 200)
    assert [(each.path, each.body) for each in server.asked if each.method != "GET"] == [removal] * is_removed
    assert ended.value.code == 0
    assert ("spec.nodeName=n1 pinfold.dev/status-`" in capsys.readouterr().out) == (code == 503)


@pytest.mark.parametrize("is_released", [True, False])
def test_agent_that_stops_removes_the_annotations_only_after_a_release(tmp_path, is_released):
    pod = make_object("db", annotations={STATUS_ANNOTATION: "{}"})
    listed = {"kind": "PodList", "metadata": {"resourceVersion": "1"}, "items": [pod]}
    with served(lambda asked, to: to.json(listed)) as server:
        reports = {"kubernetes": {"nodeResourceTopology": False, "events": False}}
        with running(tmp_path, sources={"apiserver": {"url": server.url}}, reports=reports) as agent:
            agent.control.call("release", {"apply": is_released})
            assert agent.stop() == 0
    removal = {"metadata": {"annotations": {STATUS_ANNOTATION: None}}}
    assert [each.body for each in server.asked if each.method == "PATCH"] == [removal] * is_released


def test_doctor_reports_no_crash_of_an_agent_that_is_uninstalled(cleanup, state, tmp_path):
    save_failure(state, LastFailure("2026-01-01T00:00:00Z", "MemoryError", "", ""))
    socket.create_server(str(tmp_path / "control.sock"), family=socket.AF_UNIX).close()
    assert cleanup({DAEMONSETS: [], PODS: []}, "node")[0] == 0
    assert probe_agent(load(tmp_path / "config.yaml", {})).findings == (NOT_RUNNING,)


def test_cleanup_keeps_a_control_socket_that_is_in_use(cleanup, tmp_path):
    with socket.create_server(str(tmp_path / "control.sock"), family=socket.AF_UNIX):
        assert cleanup({DAEMONSETS: [], PODS: []}, "node")[0] == 0
    assert (tmp_path / "control.sock").exists()


def test_cleanup_removes_only_its_own_files_from_the_device_plugin_directory(cleanup, tmp_path):
    ScriptedHost(tmp_path)
    plugins = tmp_path / "var/lib/kubelet/device-plugins"
    (plugins / "pinfold").mkdir(parents=True)
    others = {"kubelet.sock", "kubelet_internal_checkpoint", "pinfold-of-mine.sock"}
    for name in (*others, "pinfold/tokens", "pinfold-0a1b2c.sock"):
        (plugins / name).touch()
    assert cleanup({DAEMONSETS: [], PODS: []}, "node", "--set", f"node.root={tmp_path}")[0] == 0
    assert {path.name for path in plugins.iterdir()} == others


def test_pod_that_a_webhook_protects_does_not_stop_the_cleanup(cleanup):
    denial = {"code": 403, "message": 'admission webhook "validation.gatekeeper.sh" denied the request'}
    pods = [make_object(name, manager="pinfold") for name in ("protected", "next")]
    status, output, writes = cleanup(
        {DAEMONSETS: [], PODS: pods, "/api/v1/namespaces/ns/pods/protected": denial}, "node"
    )
    assert (status, writes[-1][1]) == (0, "/api/v1/namespaces/ns/pods/next")
    assert "warning: a pod keeps pinfold's annotations" in output


def test_state_is_kept_until_host_isolation_is_undone(cleanup, state, tmp_path):
    host = ScriptedHost(tmp_path)
    before, mask = host.values(), tmp_path / "sys/devices/virtual/workqueue/cpumask"
    host.isolator().apply(goal("2", IsolationTarget.INTERRUPTS, IsolationTarget.WORKQUEUES))
    words = ({DAEMONSETS: [], PODS: []}, "node", "--set", f"node.root={tmp_path}")
    mask.rename(tmp_path / "hidden")
    status, output, _ = cleanup(*words)
    assert (status, (state / "pinfold_state").exists()) == (1, True)
    assert "FAILED unbound workqueues" in output
    assert "the cleanup is incomplete, and the state is kept" in output
    (tmp_path / "hidden").rename(mask)
    assert cleanup(*words)[0] == 0
    assert (host.values(), host.record.exists()) == (before, False)


@pytest.mark.parametrize("topology", [{}, {TOPOLOGY: make_object("n1", manager="exporter")}], ids=["no CRD", "foreign"])
def test_noderesourcetopology_of_another_exporter_is_not_deleted(cleanup, topology):
    status, _, writes = cleanup({DAEMONSETS: [], PODS: [], **topology}, "node")
    assert (status, writes) == (0, [])


@pytest.mark.parametrize(
    ("objects", "message"),
    [({DAEMONSETS: [make_object("pinfold")]}, "still installed: DaemonSet ns/pinfold"), ({}, "HTTP 404")],
)
def test_cleanup_runs_only_after_uninstall_is_confirmed(cleanup, state, objects, message):
    status, output, writes = cleanup(objects, "node")
    assert (status, writes) == (3, [])
    assert message in output
    assert (state / "pinfold_state").exists()


@pytest.mark.parametrize("words", ["node", "node --timeout 3600", "wait --namespace ns --timeout 3600"])
def test_list_that_never_ends_is_refused_without_a_retry(cleanup, words):
    status, output, writes = cleanup({DAEMONSETS: {"items": [], "metadata": {"continue": "same"}}}, *words.split())
    assert (status, writes) == (3, [])
    assert "the server repeats a continue token" in output


@pytest.mark.parametrize(
    ("namespace", "has_host_pid", "pods", "expected"),
    [("ns", False, 0, 3), ("other", True, 1, 3), ("other", False, 1, 0), ("other", True, 0, 0)],
)
def test_daemonset_that_only_has_the_agents_label_does_not_block_the_cleanup(
    cleanup, monkeypatch, namespace, has_host_pid, pods, expected
):
    monkeypatch.setenv("PINFOLD_POD", "pinfold-cleanup-abcde")
    monkeypatch.setenv("PINFOLD_NAMESPACE", "ns")
    daemonset = make_object("labelled", namespace=namespace)
    daemonset |= {"spec": {"template": {"spec": {"hostPID": has_host_pid}}}, "status": {"currentNumberScheduled": pods}}
    assert cleanup({DAEMONSETS: [daemonset], PODS: []}, "node")[0] == expected


@pytest.mark.parametrize(
    ("status", "expected", "message"),
    [
        ({"observedGeneration": 1, "desiredNumberScheduled": 2, "numberReady": 2}, 0, "released nodes: 2"),
        ({"observedGeneration": 1, "desiredNumberScheduled": 2, "numberReady": 1}, 1, "n2 (ErrImagePull)"),
        ({"desiredNumberScheduled": 0, "numberReady": 0}, 1, "timed out"),
        (None, 1, "has no cleanup DaemonSet"),
    ],
)
def test_wait_command_succeeds_only_when_every_node_is_released(cleanup, status, expected, message):
    waiting = {"phase": "Pending", "initContainerStatuses": [{"state": {"waiting": {"reason": "ErrImagePull"}}}]}
    objects = {
        DAEMONSETS: [{**make_object("pinfold-cleanup", generation=1), "status": status}] if status else [],
        "/api/v1/namespaces/ns/pods": [{**make_object("pod"), "spec": {"nodeName": "n2"}, "status": waiting}],
    }
    code, output, _ = cleanup(objects, "wait", "--namespace=ns", "--timeout=0")
    assert code == expected
    assert message in output


@pytest.mark.parametrize("unreleased", [0, 1])
def test_wait_command_repeats_the_warnings_of_the_nodes(cleanup, tmp_path, monkeypatch, unreleased):
    (message := tmp_path / "dev/termination-log").parent.mkdir()
    message.touch()
    root = ("--set", f"node.root={tmp_path}")
    warning = "restart these pods before you resize them: " + ", ".join(f"ns/db-{number}" for number in range(900))
    result = {"applied": True, "changes": [], "failed": {}, "warnings": [warning]}
    monkeypatch.setattr("pinfold.commands.cleanup.unpin_node", lambda *_, apply: result)
    assert cleanup({DAEMONSETS: [], PODS: []}, "node", *root)[0] == 0
    assert 3000 < len(message.read_bytes()) < 4096

    pods = []
    for node, code, text in (("n1", 0, message.read_text()), ("n2", 0, ""), ("n3", 1, "a traceback")):
        ended = {"state": {"terminated": {"exitCode": code, "message": text}}}
        status = {"phase": "Running", "initContainerStatuses": [ended]}
        pods.append({**make_object(node), "spec": {"nodeName": node}, "status": status})
    done = {**make_object("pinfold-cleanup"), "status": {"observedGeneration": 1, "desiredNumberScheduled": unreleased}}
    objects = {DAEMONSETS: [done], PODS: [], "/api/v1/namespaces/ns/pods": pods}
    code, output, _ = cleanup(objects, "wait", "-n", "ns", "--timeout=0", *root)
    assert (code, output.count("warning:")) == (unreleased, 1)
    for text in (output, message.read_text()):
        assert "warning: node n1: restart these pods before you resize them: ns/db-0, ns/db-1," in text


@pytest.mark.parametrize(("created", "message"), [(1, "pods: exceeded quota: small"), (2, "no ready cleanup pod")])
def test_wait_command_says_why_a_missing_pod_was_last_rejected(cleanup, created, message):
    status = {"observedGeneration": 1, "desiredNumberScheduled": 2, "currentNumberScheduled": created}
    events = [("exceeded quota: small", "2026-01-01T00:00:09Z"), ("no such account", "2026-01-01T00:00:01Z")]
    objects = {
        DAEMONSETS: [{**make_object("pinfold-cleanup"), "status": status}],
        "/api/v1/namespaces/ns/pods": [],
        "/api/v1/namespaces/ns/events": [{"message": text, "lastTimestamp": time} for text, time in events],
    }
    code, output, _ = cleanup(objects, "wait", "--namespace=ns", "--timeout=0")
    assert code == 1
    assert message in output


@pytest.mark.parametrize(("manager", "code", "deleted"), [("helm", 1, 1), ("kubectl-client-side-apply", 3, 0)])
def test_wait_command_deletes_the_agents_only_for_helm_and_gives_the_schedulers_reason(cleanup, manager, code, deleted):
    status = {"observedGeneration": 1, "desiredNumberScheduled": 1, "numberReady": 0}
    failure = {"type": "PodScheduled", "status": "False", "message": "0/3 nodes are available: 1 Too many pods."}
    objects = {
        DAEMONSETS: [{**make_object("pinfold", manager=manager, generation=1), "status": status}],
        "/api/v1/namespaces/ns/pods": [{**make_object("pod"), "spec": {}, "status": {"conditions": [failure]}}],
    }
    found, output, writes = cleanup(objects, "wait", "--namespace=ns", "--timeout=0", "--delete-agents")
    assert (found, [path for _, path, _ in writes]) == (
        code,
        [f"/apis/apps/v1/namespaces/ns/daemonsets/{name}" for name in ("pinfold-device-plugin", "pinfold")] * deleted,
    )
    assert (failure["message"] if deleted else "helm template --no-hooks") in output
    assert output.count("deleted: DaemonSet ns/pinfold\n") == deleted


@pytest.mark.parametrize(
    ("words", "unreleased"), [(["node"], 0), (["wait", "-n", "ns"], 0), (["wait", "-n", "ns", "--timeout=0"], 1)]
)
def test_cleanup_names_the_pods_that_need_the_agent(cleanup, words, unreleased):
    spec = {"containers": [{"resources": {"limits": {"pinfold.dev/exclusive-cpus": "2"}}}]}
    required = {"required-plugins.noderesource.dev/container.main": '["pinfold"]'}
    waiting = {**make_object("db", annotations=required), "spec": {"containers": [{"name": "main"}]}}
    pods = [make_object("plain"), {**make_object("trainer"), "spec": spec}, waiting]
    done = [
        {**make_object("pinfold-cleanup"), "status": {"observedGeneration": 1, "desiredNumberScheduled": unreleased}}
    ]
    objects = {DAEMONSETS: done if "wait" in words else [], PODS: pods, "/api/v1/namespaces/ns/pods": []}
    status, output, _ = cleanup(objects, *words)
    assert status == unreleased
    assert "kubectl delete pod" in output
    assert "recreate them without that request: ns/trainer\n" in output
    assert "where the runtime's validator is enabled: ns/db\n" in output
