"""An exception in an admission handler affects only that handler's pods. The tests run the agent's whole loop."""

import inspect
import traceback

import pytest

from pinfold.daemon.requests.changes import ControlMethods
from pinfold.errors import AgentError
from pinfold.explain.rules.advice import AdmissionTrials
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.state import PodPhase, ResizeState
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.host.gate import HostQueues
from pinfold.parts.teams.accountant_connection import QueueAccess
from pinfold.parts.teams.rules.handler import QueueHandler
from pinfold.parts.teams.rules.membership import RemoteAnswers
from pinfold.parts.teams.rules.overtaking import WaitingLines
from pinfold.pins.exec_cgroups import ExecCgroups
from pinfold.reconcile.handlers import AdmissionHandler
from pinfold.reconcile.observation import HANDLER_FAILED
from pinfold.reconcile.pin_changes import PinHandler
from pinfold.reconcile.steps import admissions
from tests.commands.pinned_host import Host
from tests.harness.agents import pod_text
from tests.harness.service_node import PID
from tests.parts.teams.queued_host import LABEL, QueuedHost, queue

HOOKS = [name for name, member in vars(AdmissionHandler).items() if inspect.isfunction(member) and name[0] != "_"]
# These hooks have their own tests, because they are not called while other pods change.
DECIDING_HOOKS = [name for name in HOOKS if name not in ("renew", "advise", "is_provisional")]
FAULTS = [(handler, hook) for handler in (QueueHandler, PinHandler) for hook in DECIDING_HOOKS]
FAULTS += [(HostQueues, "order"), (HostQueues, "check"), (WaitingLines, "add")]
QUEUED_POD = """\
{apiVersion: v1, kind: Pod, metadata: {name: web, uid: web, labels: {kai.scheduler/queue: large}},
 spec: {containers: [{name: app, image: %s, resources: {requests: {cpu: 500m}}}]}}
"""


@pytest.fixture
def host(tmp_path):
    host = QueuedHost(tmp_path, queue("a", 3, 3), queue("b", 0), queue("c", 4))
    host.expects_bugs = True
    host.start()
    yield host
    host.kill()


def inject(monkeypatch, owner, name: str) -> None:
    """Make a function raise after it has done its work, which must then be discarded."""
    original = getattr(owner, name)

    def fail(*arguments, **keywords):
        original(*arguments, **keywords)
        raise RuntimeError("injected")

    monkeypatch.setattr(owner, name, fail)


def is_reported(host) -> bool:
    return "RuntimeError: injected" in str(host.call("status")["problems"])


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize(("owner", "hook"), FAULTS)
def test_only_the_pods_of_a_failed_handler_wait_and_they_continue_once_it_works(host, monkeypatch, owner, hook):
    # Each handler must keep serving the pods of the other one.
    own, own_queue, other, other_queue = ("pin.", "", "", "a") if owner is PinHandler else ("", "a", "pin.", "")
    grown, changed, deleted, new, large = (own + name for name in ("grown", "changed", "deleted", "new", "large"))
    for name in (grown, changed, deleted):
        host.write(name, own_queue, 1 if name == changed else 0.25)
    for name in ("resized", "released", "recreated"):
        host.write(name, "", 0.25)
    host.run()
    before = host.state
    host.kill()  # so that one reconciliation sees all edits
    host.write(grown, own_queue, 0.5)
    if owner is PinHandler:
        host.write(changed, "", 1, metadata={"annotations": {CPU_PREFERENCES: "numa-node=1"}})
    else:
        host.write(changed, "c", 1)
    host.write(new, own_queue, 0.25)
    host.write(large, "a", 4)
    host.write(f"{other}other", other_queue, 0.25)
    host.write("resized", "", 0.5)
    host.write("recreated", "", 0.25, second_cpu=0.25)
    for name in (deleted, "released"):
        (host.folder / "manifests" / f"{name}.json").unlink()

    with monkeypatch.context() as patch:
        inject(patch, owner, hook)
        patch.setattr(host, "run", lambda: None)  # stop after the first iteration
        host.start()
        assert "RuntimeError: injected" in str(host.views.read()[1].status()["problems"])
        assert host.health.is_ready()
        assert host.sizes() == {grown: 0.25, changed: 1, "resized": 0.5, "recreated": 0.25, f"{other}other": 0.25}
        assert len(host.state.pods["recreated"].pod.containers) == 2
        assert host.reasons() == dict.fromkeys((grown, changed, new, large), HANDLER_FAILED)
        for uid in (grown, changed):
            assert host.state.pods[uid] == before.pods[uid]
            assert host.state.grants.cpu.held_by(uid) == before.grants.cpu.held_by(uid)

    host.run()
    assert not is_reported(host)
    assert host.reasons() == {large: "OverQueue"}
    assert host.sizes().items() >= {grown: 0.5, new: 0.25}.items()
    assert host.state.pods[changed].pod != before.pods[changed].pod


@pytest.mark.parametrize(("owner", "reason"), [(QueueHandler, HANDLER_FAILED), (PinHandler, None)])
def test_a_rejection_that_cannot_be_renewed_affects_no_other_pod(host, monkeypatch, owner, reason):
    host.put("large", "a", 4)
    inject(monkeypatch, owner, "renew")
    host.write("plain", "", 1)
    monkeypatch.setattr(host, "run", host.daemon.run_once)
    host.set_queues(queue("a"))
    assert list(host.manager.failures) == [owner.name]
    assert "plain" in host.state.pods
    assert host.reasons().get("large") == reason


@pytest.mark.parametrize("owner", [QueueHandler, PinHandler])
def test_the_status_shows_an_error_in_place_of_the_advice(host, monkeypatch, owner):
    inject(monkeypatch, owner, "advise")
    host.put("pin.large", "a", 4)
    host.put("plain", "", 9)
    advised = host.views.read()[1].advised_rejections
    assert [name for name, rejection in advised.items() if "injected" in rejection.hint] == ["default/large"]
    assert "injected" in str(host.call("status"))


def test_a_pin_awaits_the_accountant_unless_the_handler_fails(tmp_path, monkeypatch):
    host = Host(tmp_path)
    gate = RemoteAnswers(LABEL)
    manifest = (QUEUED_POD % "example").replace("uid: web", "uid: pin.web")
    with host.manager.listening(), host.agent(features=[QueueAccess(LABEL, lambda: gate, lambda: gate)]):
        (host.manifests / "pin-web.yaml").write_text(manifest)
        assert host.host.agent.call("pin-confirm", {"manifest": manifest, "given": []}) == {"reclaiming": True}
        inject(monkeypatch, QueueHandler, "is_provisional")
        with pytest.raises(AgentError, match="was rejected: waiting for the accountant"):
            host.host.agent.call("pin-confirm", {"manifest": manifest, "given": []})


@pytest.mark.parametrize("method", ["pin-confirm", "exec-prepare"])
def test_hint_for_a_request_is_searched_after_the_loop_has_answered(tmp_path, monkeypatch, method):
    host, manifest = Host(tmp_path), pod_text("large", "400")
    admit, in_loop = AdmissionTrials.admit, set()

    def recorded(*arguments):
        in_loop.add(any(frame.f_code is ControlMethods.call.__code__ for frame, _ in traceback.walk_stack(None)))
        return admit(*arguments)

    monkeypatch.setattr(AdmissionTrials, "admit", recorded)
    with host.manager.listening(), host.agent():
        (host.manifests / "large.yaml").write_text(manifest)
        host.host.agent.call("look", {})
        with pytest.raises(AgentError, match="was rejected") as raised:
            host.host.agent.call(method, {"manifest": manifest, "given": [], "pod": "large", "container": ""})
    assert raised.value.hint.startswith("request at most")
    assert in_loop == {False}


def test_a_rejection_is_provisional_while_victims_are_stopping(host):
    host.put("batch", "b", 5, "preemptible", runs=True)
    host.put("large", "", 9)
    assert not host.access.handlers[0].is_provisional(host.state, host.manager.rejected["default/large"])
    host.put("pin.urgent", "c", 4)
    assert host.access.handlers[0].is_provisional(host.state, host.manager.rejected["default/urgent"])


def test_a_pod_in_no_queue_is_explained_while_the_queues_fail(host, monkeypatch):
    host.put("plain", "", 9)
    inject(monkeypatch, HostQueues, "order")
    pod = host.manager.rejected["default/plain"].pod
    assert host.views.read()[1].explain(pod).verdict.reason == host.reasons()["plain"]


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("owner", "name"), [(AccountantService, "host_queues"), (HostQueues, "check")])
def test_explain_predicts_the_decisions_while_the_queues_fail(host, monkeypatch, owner, name):
    def explain(pod, in_queue, cpu):
        host.write(pod, in_queue, cpu)
        manifest = (host.folder / "manifests" / f"{pod}.json").read_text()
        return host.call("explain", manifest=manifest, cached=True)["pods"][0]["json"]

    host.put("plain", "", 1)
    host.put("job", "a", 1)
    inject(monkeypatch, owner, name)
    host.put("large", "", 9)
    assert host.call("snapshot")["hasQueues"]
    assert host.call("explain", pod="large")["pods"][0]["json"]["reason"] == host.reasons()["large"]
    assert explain("new", "", 1)["admitted"]
    assert explain("plain", "", 2)["resize"] == "accepted"
    for manifest in (("job", "c", 1), ("job", "a", 2), ("new-job", "a", 1)):
        explanation = explain(*manifest)
        assert (explanation["admitted"], explanation["reason"]) == (False, HANDLER_FAILED)
    host.run()
    assert host.sizes() == {"plain": 2, "job": 1, "new": 1}


def test_an_edit_that_cannot_be_checked_does_not_terminate_the_pod(host, monkeypatch):
    host.put("web", "a", 1, runs=True)
    before = host.state.pods["web"]
    inject(monkeypatch, HostQueues, "check")
    host.put("web", "a", 1, second_cpu=3)
    assert host.state.pods["web"] == before
    assert is_reported(host)


@pytest.mark.parametrize(("old_uid", "new_uid"), [("web", "web"), ("web", "other"), ("", "")])
def test_a_pod_is_not_released_for_a_replacement_that_would_wait(host, monkeypatch, old_uid, new_uid):
    host.put("web", "a", 1, metadata={"uid": old_uid})
    before = host.state
    with monkeypatch.context() as patch:
        inject(patch, QueueHandler, "finish")  # the check of the edit still succeeds
        host.put("web", "a", 1, second_cpu=1, metadata={"uid": new_uid})
        assert list(host.state.pods) == list(before.pods)
        assert (host.state.pods, host.state.grants) == (before.pods, before.grants)
        assert list(host.reasons().values()) == [HANDLER_FAILED]
    host.run()
    assert [len(record.pod.containers) for record in host.state.pods.values()] == [2]


def test_nobody_is_told_to_stop_the_processes_of_a_pod_whose_replacement_is_postponed(tmp_path, monkeypatch):
    host = Host(tmp_path)

    def apply(image):
        (host.manifests / "web.yaml").write_text(QUEUED_POD % image)
        host.look()
        host.look()  # an edit counts once it has been read twice
        return host.host.agent.call("status", {})

    with host.manager.listening(), host.running():
        apply("old")
        group = ExecCgroups(host.hierarchy).container_cgroup_path(ContainerCgroup("web", "app"))
        host.hierarchy.create(group)
        host.kernel.run(group, PID)
        with monkeypatch.context() as patch:
            inject(patch, QueueHandler, "finish")
            status = apply("new")
        assert [pod["reason"] for pod in status["refused"]] == [HANDLER_FAILED]
        assert "waits for its processes" not in str(status["problems"])
        assert f"`kill {PID}`" in str(apply("new")["problems"])


def test_a_deferred_resize_gets_the_room_that_was_released_during_a_failure(host, monkeypatch):
    host.put("web", "a", 1)
    host.put("plain", "", 6)
    host.put("web", "a", 2)
    with monkeypatch.context() as patch:
        inject(patch, QueueHandler, "finish")
        host.delete("plain")
        host.run()
        assert "plain" not in host.state.pods
        assert host.state.pods["web"].resize.state is ResizeState.DEFERRED
    host.run()
    assert host.sizes() == {"web": 2}


def test_waiting_pods_keep_their_order_through_a_failure(host, monkeypatch):
    for name in ("running", "older", "newer"):
        host.put(name, "a", 3)
    with monkeypatch.context() as patch:
        inject(patch, HostQueues, "order")
        host.delete("running")
        host.run()
        assert not host.state.pods
    host.run()
    assert list(host.state.pods) == ["older"]


def test_a_reclaim_is_neither_begun_nor_finished_during_a_failure(host, monkeypatch):
    host.put("batch", "b", 6, "preemptible", runs=True)
    with monkeypatch.context() as patch:
        inject(patch, QueueHandler, "after_releases")
        host.put("web", "a", 3)
        assert not host.evicted()
    host.run()
    with monkeypatch.context() as patch:
        inject(patch, QueueHandler, "after_releases")
        host.wait(31)
        assert {uid: record.phase for uid, record in host.state.pods.items()} == {"batch": PodPhase.TERMINATING}
    host.run()
    assert host.sizes() == {"web": 3}


def test_an_error_outside_the_hooks_is_not_blamed_on_a_handler(host, monkeypatch):
    inject(monkeypatch, admissions, "try_admit")
    host.put("web", "a", 1)
    assert not host.manager.failures
    assert not host.health.is_ready()
