"""Tests of a replica's status as it acquires and loses the Lease, and of the takeover that precedes serving."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from agent.accountant.lease import LeaseCandidate, LeaseName
from agent.accountant.replica import Replica
from agent.accountant.service import AccountantService
from agent.commands.queues_serve import build_lease_candidate
from agent.config.load import ConfigError
from agent.config.schema import Config
from agent.daemon.source_settings import read_pod_namespace
from agent.kube.access import ConnectionSettings
from agent.queues.accounting.accountant import AccountantOptions
from agent.queues.accounting.election import ElectionOptions
from agent.queues.accounting.ledger import LedgerOptions
from tests.accountant.clusters import Clock
from tests.accountant.leases import LeaseStore, serve_leases
from tests.waiting import wait_until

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
