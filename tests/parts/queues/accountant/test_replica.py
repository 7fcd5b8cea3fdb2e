"""Tests of a replica's status as it acquires and loses the Lease, and of the takeover that precedes serving."""

import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from pinfold.commands.queues.serve import build_lease_candidate
from pinfold.config.load import ConfigError
from pinfold.config.resolve.sources import read_pod_namespace
from pinfold.config.schema import Config
from pinfold.errors import AgentError
from pinfold.parts.queues.accountant.lease import LeaseCandidate, LeaseName
from pinfold.parts.queues.accountant.object_loading import ClusterObjectCache, QueueObjectPoller
from pinfold.parts.queues.accountant.queries import StandbyError
from pinfold.parts.queues.accountant.replica import Replica
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.election import ElectionOptions
from pinfold.parts.queues.accounting.ledger import LedgerOptions, Reservation
from pinfold.parts.queues.accounting.ledger_file import LedgerHandover
from pinfold.parts.queues.rules.resize_admission import CPUMemory
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.servers.health import HealthChecks
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.api_server import APIServer
from tests.parts.queues.accountant.clusters import Clock, pod, pod_group, queue
from tests.parts.queues.accountant.leases import LeaseStore, serve_leases

LEDGER = AccountantOptions(ledger=LedgerOptions())


class BlockingTakeoverService(AccountantService):
    """A stand-in for the accountant whose takeover blocks until the test releases it."""

    def __init__(self) -> None:
        super().__init__(LEDGER, Clock())
        self.begun, self.go_on = threading.Semaphore(0), threading.Semaphore(0)

    def rebuild_ledger_as_leader(self) -> bool:
        self.begun.release()
        assert self.go_on.acquire(timeout=30)
        return super().rebuild_ledger_as_leader()


def test_new_leader_rebuilds_ledger_before_serving() -> None:
    store, accounts = LeaseStore(), BlockingTakeoverService()
    store.put("", 1)
    with serve_leases(store) as part:
        options = ElectionOptions("a", retry_seconds=0.02)
        replica = Replica(
            accounts, LeaseCandidate(ConnectionSettings(part.url), LeaseName("pinfold", "queues"), options)
        )
        assert replica.standby_reason() == "lease pinfold/queues has not been read yet"
        replica.start()
        for _ in range(2):
            assert accounts.begun.acquire(timeout=30)
            assert "is rebuilding the reservation ledger" in replica.standby_reason()
            assert not replica.check_readiness().ok
            accounts.go_on.release()
            wait_until(lambda: replica.standby_reason() == "")
            assert replica.check_readiness().reason == "lease pinfold/queues is held"
            store.put("b")
            wait_until(lambda: "held by b" in replica.standby_reason())
            store.put("", 1)
        accounts.go_on.release()
        wait_until(lambda: replica.standby_reason() == "")
        replica.stop()
        assert replica.standby_reason() != ""
        assert store.holder() == ""


def bound_pod(name, cpu):
    return {"apiVersion": "v1", "kind": "Pod", **pod(name, cpu, nodeName="n1")}


@contextmanager
def stepped_down_while_catching_up(fetch_ledger):
    """Yield a replica that took over the Lease from `a` and released it before it served, its API server and its poller."""
    server = APIServer(queue("leaf"), pod_group("pg", "leaf"), bound_pod("p1", "4"))  # resourceVersions 2 to 4
    server.leases.put("a", 600)
    with server.running(), ExitStack() as stack:
        connection, service = ConnectionSettings(server.part.url), AccountantService(LEDGER, time.time)
        cache = ClusterObjectCache(connection)
        cache.start()
        stack.callback(cache.stop)
        poller = QueueObjectPoller([], cache, service, HealthChecks())
        wait_until(lambda: poller.poll() or service.can_lead())
        options = ElectionOptions("b", lease_seconds=600, retry_seconds=0.02)
        lease = LeaseCandidate(connection, LeaseName("pinfold", "queues"), options)
        replica = Replica(service, lease, 0.0, poller, fetch_ledger)
        replica.start()
        stack.callback(replica.stop)
        wait_until(lambda: "held by a" in replica.standby_reason())
        server.leases.put("", 1)
        wait_until(lambda: "is waiting until the API server shows" in replica.standby_reason(), replica.standby_reason)
        with pytest.raises(StandbyError, match="has not released the lease"):
            replica.export_ledger()
        replica.step_down()
        wait_until(lambda: server.leases.holder() == "")
        yield replica, server, poller


def is_exported(replica):
    with suppress(StandbyError):
        return replica.export_ledger()


def test_replica_hands_over_its_ledger_only_after_it_has_caught_up() -> None:
    reserved = {"p1": Reservation("prod/p1", "leaf", True, CPUMemory(6000, 0), CPUMemory(4000, 0), time.time() + 600)}
    with stepped_down_while_catching_up(lambda holder: LedgerHandover(reserved, 5)) as (replica, _, poller):
        with pytest.raises(StandbyError, match="the ledger of this replica may be incomplete"):
            replica.export_ledger()
        wait_until(lambda: poller.poll() or is_exported(replica))
        handover = replica.export_ledger()
    assert handover.reservations["p1"].target == CPUMemory(6000, 0)


def test_replica_that_could_not_fetch_the_previous_ledger_does_not_hand_over_its_own() -> None:
    def unreachable(holder):
        raise AgentError(f"{holder}: connection refused")

    with (
        stepped_down_while_catching_up(unreachable) as (replica, _, _),
        pytest.raises(StandbyError, match="the ledger of this replica may be incomplete"),
    ):
        replica.export_ledger()


def test_replica_without_lease_is_always_the_leader() -> None:
    replica = Replica(BlockingTakeoverService(), None)
    replica.start()
    assert (replica.standby_reason(), replica.check_readiness().ok) == ("", True)
    replica.stop()


def config(**lease_values: object) -> Config:
    section = {"ledger": True, "stateDirectory": "/var/lib/pinfold-queues", "lease": lease_values}
    return Config.model_validate({"queues": section, "sources": {"apiserver": {"url": "http://127.0.0.1:1"}}})


def test_each_process_has_unique_election_identity() -> None:
    """Two processes with the same identity would both hold the Lease."""
    first, second = (build_lease_candidate(config(namespace="pinfold")) for _ in range(2))
    assert first is not None
    assert second is not None
    assert str(first.name) == "pinfold/pinfold-queues"
    assert first.identity != second.identity
    assert build_lease_candidate(Config()) is None


def test_lease_namespace_defaults_to_pod_namespace(tmp_path: Path) -> None:
    (tmp_path / "namespace").write_text("kube-system\n")
    assert read_pod_namespace(tmp_path) == "kube-system"
    with pytest.raises(ConfigError, match="cannot determine the namespace of the Lease"):
        read_pod_namespace(tmp_path / "none")
