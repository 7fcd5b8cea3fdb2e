"""Queries share a connection to systemd only where that cannot repeat a change, mix up replies or leave it open."""

import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from pinfold.enforcement.cgroups.systemd import dbus
from pinfold.enforcement.cgroups.systemd.client import NoSuchUnitError, SystemdBus, SystemdUnreachableError
from tests.enforcement.cgroups.scripted_manager import RefusalError, ScriptedManager
from tests.harness.waiting import TIMEOUT_SECONDS


class ConcurrentManager(ScriptedManager):
    """Serves its clients at the same time, and keeps its ends of their connections."""

    def _accept(self, server):
        self.peers = []
        while True:
            try:
                peer, _ = server.accept()
            except OSError:
                return
            self.peers.append(peer)
            threading.Thread(target=self._serve, args=(peer,), daemon=True).start()


def echo(member, body):
    """Reply to a query with the name of the property."""
    if body[1] == "Missing":
        raise RefusalError("org.freedesktop.systemd1.NoSuchUnit", "no such unit")
    return ("v", (("s", body[1]),)) if member == "Get" else ("", ())


def ask(bus, name):
    return bus.get_unit_property("db.service", "Unit", name)


def members(manager):
    return [member for member, _ in manager.calls]


@pytest.fixture
def manager(tmp_path):
    manager = ConcurrentManager(tmp_path, act=echo)
    with manager.listening():
        yield manager


@pytest.fixture
def connections(monkeypatch):
    """The sockets that the client has created. The references keep the garbage collector from closing them."""
    sockets, initialize = [], dbus.Connection.__init__

    def record(connection, clock):
        initialize(connection, clock)
        sockets.append(connection._socket)

    monkeypatch.setattr(dbus.Connection, "__init__", record)
    return sockets


@pytest.fixture
def bus(manager, connections):
    yield SystemdBus(manager.root, TIMEOUT_SECONDS)
    assert count_open(connections) == 0


def count_open(connections):
    return sum(connection.fileno() >= 0 for connection in connections)


def test_queries_share_a_connection_until_the_outermost_block_ends(manager, bus, connections):
    manager.noise = 3
    with bus.reuse_connection():
        assert ask(bus, "A") == "A"
        with bus.reuse_connection(), pytest.raises(NoSuchUnitError):
            ask(bus, "Missing")
        assert ask(bus, "B") == "B"
        assert (len(connections), count_open(connections)) == (1, 1)
        assert not connections[0].get_inheritable()
    assert count_open(connections) == 0
    assert ask(bus, "C") == "C"
    assert len(connections) == 2


def test_hello_is_sent_once_for_a_connection_to_the_system_bus(tmp_path):
    manager, bus = ScriptedManager(tmp_path, act=echo), SystemdBus(tmp_path)
    with manager.listening("run/dbus/system_bus_socket"), bus.reuse_connection():
        assert [ask(bus, name) for name in "AB"] == ["A", "B"]
    assert members(manager) == ["Hello", "Get", "Get"]


@pytest.mark.parametrize("moment", ["between two queries", "during a query"])
def test_query_is_repeated_if_systemd_has_closed_the_shared_connection(manager, bus, connections, moment):
    with bus.reuse_connection():
        ask(bus, "A")
        if moment == "during a query":
            manager.drops = 1
        else:
            manager.peers[0].shutdown(socket.SHUT_RDWR)
        assert ask(bus, "B") == "B"
        assert (len(connections), count_open(connections)) == (2, 1)


def test_query_is_repeated_only_once(manager, bus):
    with bus.reuse_connection():
        ask(bus, "A")
        manager.hang_up = True
        with pytest.raises(SystemdUnreachableError, match="the connection was closed"):
            ask(bus, "B")
    assert members(manager) == ["Get"] * 3


CHANGES = {
    "StopUnit": lambda bus: bus.stop("db.service"),
    "StartUnit": lambda bus: bus.start("db.service"),
    "SetUnitProperties": lambda bus: bus.set_properties("db.service", []),
    "StartTransientUnit": lambda bus: bus.start_slice("db.slice", "", []),
    "ResetFailedUnit": lambda bus: bus.reset_failed("db.service"),
    "Reload": lambda bus: bus.reload(),
}


@pytest.mark.parametrize("member", CHANGES)
def test_change_is_never_sent_twice(manager, bus, member):
    with bus.reuse_connection():
        ask(bus, "A")
        manager.drops = 1
        with pytest.raises(SystemdUnreachableError, match=f"{member} failed"):
            CHANGES[member](bus)
    assert members(manager) == ["Get", member]


def test_no_connection_collects_the_signals_that_follow_a_change(bus, connections):
    with bus.reuse_connection():
        ask(bus, "A")
        bus.stop("db.service")
        assert (len(connections), count_open(connections)) == (2, 0)


def test_timeout_is_not_retried_and_its_late_reply_answers_no_other_query(manager, connections):
    now, release = [0.0], threading.Event()
    bus = SystemdBus(manager.root, TIMEOUT_SECONDS, clock=lambda: now[0])

    def hang(member, body):
        now[0] += 2 * TIMEOUT_SECONDS
        manager.peers[0].sendall(manager._signal())  # the client reads it, and then its clock
        release.wait(TIMEOUT_SECONDS)
        return echo(member, body)

    with bus.reuse_connection():
        ask(bus, "A")
        manager.act = hang
        with pytest.raises(SystemdUnreachableError, match="timed out"):
            ask(bus, "Late")
        assert (len(connections), count_open(connections)) == (1, 0)
        manager.act = echo
        release.set()
        bus.reset_backoff()
        assert ask(bus, "B") == "B"
    assert [body[1] for _, body in manager.calls] == ["A", "Late", "B"]


def test_each_thread_has_its_own_connection(bus, connections):
    together = threading.Barrier(3, timeout=TIMEOUT_SECONDS)

    def ask_in_step(name):
        answers = []
        with bus.reuse_connection():
            for _ in range(3):
                together.wait()
                answers.append(ask(bus, name))
        return "".join(answers)

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(ask_in_step, "ABC")) == ["AAA", "BBB", "CCC"]
    assert len(connections) == 3


@pytest.mark.parametrize("has_own_block", [False, True])
def test_forked_child_does_not_use_the_connection_of_its_parent(bus, connections, monkeypatch, has_own_block):
    with bus.reuse_connection():
        ask(bus, "A")
        with monkeypatch.context() as child:  # a real fork of the test's threads could deadlock
            child.setattr(os, "getpid", lambda: 1 << 23)
            if has_own_block:
                with bus.reuse_connection():
                    assert ask(bus, "B") == "B"
            else:
                assert ask(bus, "B") == "B"
        assert (len(connections), count_open(connections)) == (2, 0)
