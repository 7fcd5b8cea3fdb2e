"""An exception in an optional feature affects only the pods that use it."""

import subprocess
import sys
from contextlib import contextmanager

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.config.schema import Config
from pinfold.daemon.enforce.memory_reclaimer import MemoryReclaimer
from pinfold.daemon.enforce.sandbox_updater import SandboxUpdater
from pinfold.daemon.evictions.unplaced_pods import EvictionScheduler
from pinfold.daemon.features import Feature
from pinfold.daemon.observe.claim_watch import ClaimWatch
from pinfold.daemon.pins.host_workloads import PinWatch
from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.model.resource_claims import ClaimReference
from pinfold.parts.teams.accountant_connection import QueueAccess
from pinfold.parts.teams.reclaim import HostReclaim
from pinfold.parts.teams.review import QueueReview
from pinfold.pins.inhibitor_links import list_inhibitors, set_inhibitors
from pinfold.pods.desired import DesiredPod
from pinfold.pods.sources.source import SourceView
from pinfold.reconcile.eviction_timers import EvictionRule
from tests.harness.agents import running
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.parts.teams.queued_host import QueuedHost, queue

FEATURES = (ClaimWatch, SandboxUpdater, EvictionScheduler, PinWatch, QueueAccess, HostReclaim, MemoryReclaimer)
HOOKS = [name for name in vars(Feature) if not name.startswith("_") and name != "delays_pods"]
READ_QUEUES = "pinfold.parts.queues.accountant.service.AccountantService.host_queues"
INNER_FUNCTIONS = [
    READ_QUEUES,
    "pinfold.daemon.pins.host_workloads.PinWatch.update",
    "pinfold.daemon.observe.claim_watch.ClaimWatch.update",
    "pinfold.parts.teams.review.QueueReview.update",
    "pinfold.parts.teams.accountant_connection.update_messages",
    "pinfold.parts.teams.reclaim.decide_evictions",
    "pinfold.parts.queues.host.gate.HostQueues.check",
    "pinfold.parts.queues.host.gate.HostQueues.order",
    "pinfold.parts.teams.rules.overtaking.WaitingLines.add",
]


def fail(*_, **__):
    raise ZeroDivisionError


def path_of(owner: type, method: str) -> str:
    return f"{owner.__module__}.{owner.__name__}.{method}"


def list_overridden_hooks():
    for feature in FEATURES:
        for hook in HOOKS:
            if hook in vars(feature) and hook != "suspend":
                yield path_of(feature, hook)


class Source:
    name = "apiserver"
    wanted = ()

    def view(self):
        return SourceView(self.wanted, synced=True, heard=1.0)


class Host(QueuedHost):
    """A node with manifests, Kubernetes pods and every feature."""

    expects_bugs = True

    def build_features(self):
        return [
            ClaimWatch(Config(), self.inbox.notify, frozenset),
            SandboxUpdater(None, ["kata"], self.inbox.notify),
            EvictionScheduler(EvictionRule(60, 60), pytest.fail, self.counters, self.events.append),
            MemoryReclaimer(None, None, None, self.events.append),
            *super().build_features(),
        ]

    def bind(self, *names, **fields):
        self.sources[0].wanted = tuple(
            DesiredPod(named(name, guaranteed("1")), "apiserver", **fields) for name in names
        )
        self.notify()

    def served(self):
        return {name for _, name in self.answers[-1].get}

    def bugs(self):
        return [problem for problem in self.views.read()[1].problems if "internal error" in problem]

    @contextmanager
    def failing(self, *functions):
        with pytest.MonkeyPatch.context() as patch:
            for function in functions:
                patch.setattr(function, property(fail) if function.endswith(".handlers") else fail)
            self.call("look")
            yield
        self.call("look")
        self.run()


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path, queue("team", 2, 2), queue("batch", 0), queue("urgent", 4))
    host.sources.append(Source())
    host.configure(topologyManagerPolicy="best-effort")
    host.start()
    yield host
    host.kill()


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("function", [*list_overridden_hooks(), *INNER_FUNCTIONS])
def test_other_pods_are_admitted_released_and_served_while_a_feature_fails(host, function):
    host.write("pin.db", "team", 1)
    host.write("too-big", "team", 2)
    host.put("old", "", 1)
    allocated = host.granted()["pin.db"]
    with host.failing(function):
        host.delete("old")
        host.write("also-too-big", "team", 2)
        host.put("plain", "", 1)
        host.bind("web")
        host.run_containers()
        assert host.served() == {"db", "plain", "web"}
        assert host.cgroup_cpus("web") == host.granted()["web"]
        assert host.granted()["pin.db"] == allocated
        assert host.reports[-1].pods.keys() == {"pin.db", "plain", "web"}
        status = host.call("status")
        assert status["ready"]
        assert "ZeroDivisionError" in str(status["problems"])
        assert all("pinfold gather" in problem.remedy for problem in host.bugs())
        assert host.call("explain", pod="web")["pods"]
    assert host.bugs() == []
    assert host.reasons() == {"too-big": "OverQueue", "also-too-big": "OverQueue"}


@pytest.mark.parametrize(
    ("function", "uid", "in_queue"), [(READ_QUEUES, "job", "team"), (path_of(PinWatch, "update"), "pin.db", "")]
)
def test_new_pod_of_a_failed_feature_waits_until_it_recovers(host, function, uid, in_queue):
    with host.failing(function):
        host.put(uid, in_queue, 1)
        assert list(host.reasons()) == [uid]
    assert host.sizes() == {uid: 1}


@pytest.mark.parametrize("edit", [{"cpu": 3}, {"cpu": 1, "second_cpu": 2}], ids=["resize", "replacement"])
def test_edited_pod_keeps_its_allocation_while_its_queue_cannot_be_read(host, edit):
    host.put("job", "team", 1)
    before = host.state.grants
    with host.failing(READ_QUEUES):
        host.put("job", "team", **edit)
        assert host.state.grants == before


def test_pod_with_a_claim_waits_while_claims_cannot_be_read(host):
    with host.failing(path_of(ClaimWatch, "update")):
        host.bind("gpu", claims=(ClaimReference("gpu"),))
        assert host.state.pods["gpu"].unplaced.reason == "DevicesAwaited"
    assert list(host.granted()) == ["gpu"]


def test_rejection_that_could_not_be_recorded_stands_when_its_queue_disappears(host):
    with host.failing(path_of(QueueReview, "update")):
        host.put("too-big", "team", 3)
        host.set_queues(queue("batch"))
        assert host.sizes() == {}
    assert host.sizes() == {}


@pytest.mark.long(light=True)
@pytest.mark.parametrize("hook", [hook for hook in HOOKS if hook in vars(HostReclaim)])
def test_evicted_service_stays_stopped_while_reclaim_fails(host, hook):
    host.put("pin.batch", "batch", 5, "preemptible", runs=True)
    host.put("urgent", "urgent", 4)
    with host.failing(path_of(HostReclaim, hook)):
        host.workloads.running.clear()
        host.run()
        assert list_inhibitors(host.directory) == {"pin.batch"}
    assert (host.sizes(), host.workloads.actions) == ({"urgent": 4}, [("terminate", "batch")])


@pytest.mark.parametrize("feature", [feature for feature in FEATURES if "suspend" in vars(feature)])
def test_error_in_the_fallback_of_a_feature_lifts_no_limit(host, feature):
    with host.failing(path_of(feature, "observe"), path_of(feature, "suspend")):
        host.write("too-big", "team", 3)
        host.put("plain", "", 1)
        assert host.served() == {"plain"}


def test_nothing_is_evicted_for_a_pod_that_waits_for_its_failed_feature(host):
    host.put("batch", "batch", 5, "preemptible", runs=True)
    with host.failing(path_of(QueueAccess, "observe")):
        host.put("urgent", "urgent", 4)
        assert host.workloads.actions == []
    assert host.workloads.actions == [("terminate", "batch")]


def test_features_publish_no_new_view_while_nothing_changes(host):
    host.put("job", "team", 1)
    host.call("look")
    number = host.views.read()[0]
    host.call("look")
    assert host.views.read()[0] == number


@pytest.mark.parametrize(("hook", "waiting"), [("after_cgroup_writes", 0), ("observe", 1)])
def test_expected_error_is_shown_with_its_own_hint(host, monkeypatch, caplog, hook, waiting):
    def fail_to_read(*_):
        raise CgroupError("db.slice", "cannot read", hint="mount it")

    with monkeypatch.context() as patch:
        patch.setattr(PinWatch, hook, fail_to_read)
        host.put("pin.db", "", 1)
        status = host.call("status")
    assert status["problems"] == ["pins: db.slice: cannot read (mount it)"]
    rejections = [(pod["message"], pod["hint"]) for pod in status["refused"]]
    assert rejections == [("pins: db.slice: cannot read", "mount it")] * waiting
    assert not any(record.exc_info for record in caplog.records)
    host.call("look")
    assert host.call("status")["problems"] == []


def test_failure_is_logged_once(host, caplog):
    with host.failing(path_of(PinWatch, "update")):
        host.put("plain", "", 1)
    assert len([record for record in caplog.records if record.exc_info]) == 1


@pytest.mark.long(light=True)
def test_agent_without_queues_lets_the_services_of_earlier_evictions_start(tmp_path):
    state = tmp_path / "state"
    state.mkdir(0o700)
    set_inhibitors(state, ["pin.batch"], FileOps())
    assert list_inhibitors(state) == {"pin.batch"}
    with running(tmp_path):
        assert list_inhibitors(state) == set()


@pytest.mark.long
@pytest.mark.parametrize(
    ("imported", "unneeded"),
    [
        ("pinfold.startup.run", ("pinfold.parts.teams", "pinfold.parts.queues", "pinfold.daemon.gate.plugin")),
        ("pinfold.startup.run", ("psutil", "tarfile", "rich", "urllib3", "pinfold.enforcement.runtime.cri")),
        ("pinfold.status.node_service", ("pinfold.explain.display", "pinfold.pods.formats.workloads")),
        (
            "pinfold.parts.teams.accountant_connection",
            ("pinfold.parts.queues.accountant.server", "pinfold.parts.queues.host.gate"),
        ),
    ],
    ids=["parts", "libraries", "explanations", "own accountant"],
)
def test_agent_imports_neither_optional_parts_nor_the_libraries_of_commands(imported, unneeded):
    """A lazy name in the annotation of a dataclass's field is enough to load its module."""
    program = f"import sys, {imported}; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert [name for name in modules if name.startswith(unneeded)] == []
