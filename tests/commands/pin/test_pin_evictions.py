"""`pinfold pin` and `unpin` with reclaim, while units are masked, removed and restored. tests/systemd has the real systemd."""

import random
import time
from contextlib import contextmanager, suppress

import pytest

from pinfold.commands.release import _start_evicted_units
from pinfold.daemon.control.client import ControlClient
from pinfold.daemon.control.server import ControlServer
from pinfold.daemon.decide.node_rules import LoopOptions
from pinfold.errors import AgentError
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.teams.accountant_connection import QueueAccess
from pinfold.parts.teams.reclaim import HostReclaim
from pinfold.pins.inhibitor_links import inhibitor_path
from pinfold.pins.services import format_drop_in
from pinfold.status.series import Counters
from tests.commands.pinned_host import VALUES, Host
from tests.daemon.loops import looping
from tests.enforcement.cgroups.scripted_manager import RefusalError
from tests.harness.service_node import PID, ROOT, SLICE
from tests.harness.state_managers import rules, started
from tests.harness.waiting import wait_until
from tests.parts.teams.queued_host import LABEL, queue

JOB = "o", ("/org/freedesktop/systemd1/job/1",)


class ReclaimingHost(Host):
    """A host with 7 CPUs for pins, whose systemd stops and starts db.service."""

    def __init__(self, folder):
        super().__init__(folder)
        # No report advances this accountant's time, and a victim must have started before it.
        self.accountant = AccountantService(
            AccountantOptions(QueueOptions()), lambda: time.time() + 3600, local_node="node"
        )
        self.set_queues(queue("small", 1), queue("large", 6))
        self.stops = 0
        self.refused_calls = set()
        self.ignored_calls = set()  # answered without a result

    def handle_dbus_call(self, member, body):
        if member in self.refused_calls:
            raise RefusalError("org.freedesktop.DBus.Error.AccessDenied", "Access denied")
        if member in self.ignored_calls:
            return "", ()
        if member == "StartUnit" and body[0] == "db.service":
            self.try_start()
            return JOB
        if member == "StopUnit" and body[0] == "db.service":
            self.stops += 1
            self.stop()
            self.hierarchy.remove(ROOT / SLICE / "db.service")
        elif member == "StopUnit" and body[0] == "libpod-1.scope":
            self.kernel.end(PID + 1)
        elif member == "StartTransientUnit" and "db.service" in dict(body[2])["Wants"][1]:
            self.try_start()
            return JOB
        return super().handle_dbus_call(member, body)

    def try_start(self):
        drop_ins = "".join(path.read_text() for path in self.host.units.glob("db.*/*"))
        hold = inhibitor_path(self.folder / "state", "pin.db")
        if self.db["LoadState"] == "loaded" and not (f"AssertPathExists=!{hold}\n" in drop_ins and hold.exists()):
            self.restart()

    @contextmanager
    def running(self):
        def read():
            return self.accountant.host_queues(LABEL, ResizeRule.PER_CONTAINER)

        enforcement = self.enforcement()
        with started(self.folder / "state", rules(None, options=LoopOptions(manifests=self.manifests))) as manager:
            self.state_manager = manager
            access = QueueAccess(LABEL, read, read, read)
            self.reclaim = HostReclaim(manager, enforcement, Counters(), access)
            with (
                looping(manager, enforcement, features=[access, self.reclaim]) as daemon,
                ControlServer(self.folder / "control.sock", daemon.call),
            ):
                yield

    def status(self):
        return self.host.agent.call("status", {})

    def settle(self):
        """Return the evictions once the agent has no step left."""

        def is_idle():
            before = self.state_manager.state, self.reclaim.evictions
            self.look()
            return before == (self.state_manager.state, self.reclaim.evictions) and not self.reclaim.is_busy()

        wait_until(is_idle, lambda: self.status()["problems"])
        return self.reclaim.evictions


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr("pinfold.commands.pin.clients._RECLAIM_POLL_SECONDS", 0.01)
    made = ReclaimingHost(tmp_path)
    with made.manager.listening(), made.running():
        yield made


def test_a_first_pin_that_another_drop_in_overrides_evicts_nothing(host):
    host.pin("shop", cpu="6", queue="small", preemptible=True)
    host.overriding_slice = "system.slice"
    with pytest.raises(AgentError, match="another drop-in overrides"):
        host.pin("db", cpu="4", queue="large")
    assert (host.settle(), list(host.pods())) == ((), ["shop"])


@pytest.mark.long(light=True)
def test_unpin_starts_an_evicted_service_and_says_so(host):
    host.pin("db", cpu="6", queue="small", preemptible=True)
    host.start("db")
    host.pin("shop", cpu="4", queue="large")
    host.try_start()
    assert not host.db["MainPID"]
    assert host.unpin()[1:] == ["Started the units that the eviction had stopped: db.service"]
    assert host.db["ControlGroup"] == "/system.slice/db.service"


@pytest.mark.long(light=True)
def test_nothing_is_evicted_while_systemd_does_not_tell_what_depends_on_the_victim(host):
    host.pin("db", cpu="6", queue="small", preemptible=True)
    host.start("db")
    host.refused_calls.add("GetAll")
    with pytest.raises(AgentError) as raised:
        host.pin("shop", cpu="4", queue="large")
    assert "not default/db (the units that depend on it are unknown" in raised.value.hint
    assert (host.stops, host.reclaim.evictions) == (0, ())
    explained = host.host.agent.call("explain", {"pod": "db"})["pods"][0]["text"]
    assert "cannot be evicted: the units that depend on it are unknown" in " ".join(explained.split())


def evict_db(host):
    host.pin("db", cpu="6", queue="small", preemptible=True)
    host.start("db")
    host.pin("shop", cpu="4", queue="large")
    assert not host.db["MainPID"]


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("refused", "ignored"), [({"StartTransientUnit"}, set()), (set(), {"GetAll", "ListJobs", "StartTransientUnit"})]
)
def test_service_is_evicted_and_returns_beside_a_manager_with_fewer_methods(host, refused, ignored):
    host.refused_calls, host.ignored_calls = refused, ignored
    host.db |= {"BoundBy": [], "ConsistsOf": []}
    evict_db(host)
    host.unpin("shop", container=True)
    host.settle()
    assert host.db["MainPID"]


@pytest.mark.long(light=True)
def test_manager_that_lacks_the_dependencies_of_units_evicts_nothing(host):
    host.ignored_calls.add("GetAll")
    with pytest.raises(AgentError) as raised:
        evict_db(host)
    assert (host.stops, "systemd does not report BoundBy" in raised.value.hint) == (0, True)


@pytest.mark.long(light=True)
def test_pin_that_shrinks_an_evicted_service_says_that_it_was_started(host):
    evict_db(host)
    assert "Started the units that the eviction had stopped: db.service" in host.pin("db", cpu="2")


@pytest.mark.long(light=True)
def test_service_that_runs_in_spite_of_its_hold_is_a_problem_until_it_returns(host):
    evict_db(host)
    host.restart()  # as if systemd did not see the state directory
    wait_until(lambda: any("db.service has run although it is evicted" in text for text in host.status()["problems"]))
    assert not host.db["MainPID"]
    host.unpin("shop", container=True)
    host.settle()
    assert host.reclaim.problems() == ()


@pytest.mark.long(light=True)
@pytest.mark.parametrize("fault", ["reload", "foreign manifest"])
def test_unpin_that_fails_changes_nothing(host, fault):
    host.pin("db", cpu="2")
    if fault == "reload":
        host.refused_calls.add("Reload")
    else:
        path = host.manifests / "pin-db.yaml"
        path.write_text(path.read_text().partition("\n")[2])
    before = host.files()
    with pytest.raises(AgentError):
        host.unpin()
    assert (host.files(), host.db["Slice"]) == (before, SLICE)


def test_unpin_that_the_agent_does_not_confirm_has_still_succeeded(host, monkeypatch):
    host.pin("db", cpu="2")
    call = ControlClient.call

    def time_out(self, method, params):
        if method == "look":
            raise AgentError("timed out")
        return call(self, method, params)

    monkeypatch.setattr(ControlClient, "call", time_out)
    first, second = host.unpin()
    assert (first, "has not confirmed that: timed out" in second) == ("db.service is unpinned", True)


@pytest.mark.long(light=True)
def test_release_without_the_agent_names_the_units_that_stay_stopped(tmp_path, monkeypatch):
    host = ReclaimingHost(tmp_path)
    monkeypatch.setattr("pinfold.commands.release.SystemdBus", lambda: host.bus)
    with host.manager.listening():
        with host.running():
            evict_db(host)
        host.db["LoadState"] = "masked"
        result = _start_evicted_units({"failed": {}}, tmp_path / "state", apply=True)
    assert result["warnings"][0].endswith(": db.service")


@pytest.mark.long(light=True)
def test_the_drop_in_of_an_earlier_release_is_a_problem_until_the_pin_is_repeated(host):
    host.pin("db", cpu="2", queue="small", preemptible=True)
    (path,) = host.host.units.glob("db.*/*")
    path.write_text(format_drop_in(SLICE, ""))
    assert any("could start while it is evicted" in problem for problem in host.status()["problems"])
    host.pin("db")
    assert not any("evicted" in problem for problem in host.status()["problems"])


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
def test_random_commands_never_let_an_evicted_service_run_or_leave_it_stopped(host, seed):
    draw = random.Random(seed)
    host.pin("db", cpu="6", queue="small", preemptible=True)
    host.start("db")
    host.pin("shop", cpu="4", queue="large")
    was_missing = False
    for _ in range(12):
        name, action = draw.choice(("db", "shop")), draw.choice(("pin", "pin", "pin", "unpin", "unit", "start"))
        options = {key: draw.choice(values) for key, values in VALUES.items() if key == "cpu" or draw.random() < 0.4}
        print(action, name, options)
        if action == "unit":
            host.db["LoadState"] = (
                "loaded" if host.db["LoadState"] != "loaded" else draw.choice(("masked", "not-found"))
            )
            host.stop()
            was_missing = True
        elif action == "start":
            host.try_start()
        elif action == "unpin":
            with suppress(AgentError):
                host.unpin(name, container=name != "db")
        else:
            files = host.files()
            try:
                host.pin(name, **options)
            except AgentError:
                assert {path: text for path, text in host.files().items() if path.is_relative_to(host.manifests)} == {
                    path: text for path, text in files.items() if path.is_relative_to(host.manifests)
                }
        is_evicted = any(eviction.uid == "pin.db" and eviction.phase == "waiting" for eviction in host.settle())
        assert not host.db["MainPID"] if is_evicted else (host.db["MainPID"] or was_missing)
        assert host.kills == []
