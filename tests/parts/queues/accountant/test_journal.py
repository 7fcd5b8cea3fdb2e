"""Tests that concurrent resizes are admitted up to the limit, saved before the response, and batched into few writes."""

import asyncio
import json
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accountant.store import AccountantStore, LedgerJournal, StoreError
from pinfold.parts.queues.accountant.webhook import ResizeWebhook
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.ledger import LedgerOptions, Reservation
from pinfold.parts.queues.rules.resize_admission import CPUMemory
from pinfold.pods.formats.pods import decode_pod
from pinfold.status.series import Counters
from pinfold.support.servers.routes import Request
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.clusters import Clock, cluster, pod, report, upsize

RACERS, ROOM = 400, 57
LEDGER = AccountantOptions(ledger=LedgerOptions())


class Disk:
    """A fault injector for the real journal file. It counts syncs, fails while `full` and blocks until `gate` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.syncs = 0
        self.full = False
        self.gate = threading.Event()
        self.gate.set()
        self._sync = os.fdatasync
        monkeypatch.setattr(os, "fdatasync", self.sync)

    def sync(self, descriptor: int) -> None:
        assert self.gate.wait(30)
        self.syncs += 1
        if self.full:
            raise OSError(28, "No space left on device")
        self._sync(descriptor)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    return Disk(monkeypatch)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[AccountantStore]:
    with AccountantStore(tmp_path) as found:
        yield found


@pytest.fixture
def service(store: AccountantStore, disk: Disk) -> Iterator[AccountantService]:
    """Return an accountant whose queue has RACERS one-core pods and ROOM cores of headroom."""
    found = AccountantService(LEDGER, Clock(), store)
    found.apply_object_changes(cluster(1000 * (RACERS + ROOM)))
    found.apply_node_report(report(1, {f"u{number}": 1.0 for number in range(RACERS)}))
    yield found
    disk.gate.set()
    found.close()


def try_upsize(service: AccountantService, number: int, cores: int = 2) -> bool:
    old, new = (decode_pod(pod(f"u{number}", str(each))) for each in (1, cores))
    return service.review_resize(old, new).answer.allowed


def persisted_reservations(store: AccountantStore) -> set[str]:
    """Return the pods whose reservations a restarted process would load."""
    found: dict[str, object] = {}
    _, *lines = store.directory.joinpath("ledger.jsonl").read_text().splitlines()
    for line in lines:
        entry = json.loads(line.partition(" ")[2])
        found[entry["uid"]] = entry["reservation"]
    return {uid for uid, reservation in found.items() if reservation is not None}


@pytest.mark.long(light=True)
def test_concurrent_resizes_respect_limit_and_batch_disk_writes(
    service: AccountantService, store: AccountantStore, disk: Disk
) -> None:
    before, disk.syncs = persisted_reservations(store), 0
    disk.gate.clear()
    with ThreadPoolExecutor(RACERS) as pool:
        racing = [pool.submit(try_upsize, service, number) for number in range(RACERS)]
        wanting = threading.Event()
        while sum(each.done() for each in racing) < RACERS - ROOM:
            wanting.wait(0.01)  # rejected resizes do not write to disk
        assert not any(each.result() for each in racing if each.done()), (
            "no resize is admitted before its reservation is on disk"
        )
        disk.gate.set()
        answers = [each.result() for each in racing]
    assert not before
    assert sum(answers) == ROOM
    assert persisted_reservations(store) == {f"u{number}" for number, admitted in enumerate(answers) if admitted}
    assert disk.syncs < ROOM, "writes are batched"


def test_failed_write_rejects_resize_and_releases_reservation(
    service: AccountantService, store: AccountantStore, disk: Disk
) -> None:
    disk.full = True
    for number in range(3):
        with pytest.raises(StoreError, match="No space left"):
            try_upsize(service, number, 1 + ROOM)
    disk.full = False
    assert not service.get_shard_view().reserved
    assert try_upsize(service, 4, 1 + ROOM)
    assert persisted_reservations(store) == {"u4"}


def test_failed_write_of_second_resize_preserves_first_reservation(service: AccountantService, disk: Disk) -> None:
    assert try_upsize(service, 0, 3)
    disk.full = True
    with pytest.raises(StoreError):
        try_upsize(service, 0, 9)
    assert service.get_shard_view().reserved["leaf"].cpu_millis == 2000


def test_periodic_task_persists_released_reservation(service: AccountantService, store: AccountantStore) -> None:
    assert try_upsize(service, 0)
    service.apply_node_report(report(2, {"u0": 2.0}))
    service.run_periodic_tasks()
    assert not persisted_reservations(store)


def test_periodic_task_retries_failed_write(service: AccountantService, store: AccountantStore, disk: Disk) -> None:
    assert try_upsize(service, 0)
    assert try_upsize(service, 1)
    service.apply_node_report(report(2, {f"u{number}": 2.0 if number == 0 else 1.0 for number in range(RACERS)}))
    disk.full = True
    service.run_periodic_tasks()
    assert "ledger.jsonl" in service.storage_error
    disk.full = False
    service.run_periodic_tasks()
    assert service.storage_error == ""
    assert persisted_reservations(store) == {"u1"}


def test_stopped_journal_writes_nothing(store: AccountantStore) -> None:
    store.load_ledger()
    journal = LedgerJournal(store)
    journal.start()
    one = Reservation("prod/p1", "leaf", True, CPUMemory(2000, 0), CPUMemory(1000, 0), 1e9)
    journal.write({"a": one}).result()
    journal.stop()
    with pytest.raises(StoreError, match="shutting down"):
        journal.write({"b": one}).result()
    assert persisted_reservations(store) == {"a"}


def test_client_disconnect_does_not_cancel_reservation_write(
    service: AccountantService, store: AccountantStore, disk: Disk
) -> None:
    """The API server closes the connection when a webhook times out, which cancels the task that waits for the disk."""
    disk.gate.clear()

    async def cancel_wait() -> None:
        verdict, done = service.begin_resize_review(decode_pod(pod("p0", "1")), decode_pod(pod("p0", "2")))
        assert verdict.answer.allowed
        assert done is not None
        service.start_ledger_write()
        waiting = asyncio.ensure_future(asyncio.wrap_future(done))
        await asyncio.sleep(0)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    asyncio.run(cancel_wait())
    disk.gate.set()
    assert service.review_resize(decode_pod(pod("p1", "1")), decode_pod(pod("p1", "2"))).answer.allowed
    assert store.saved_reservations.keys() == {"p0", "p1"}, "the reservation remains until it expires or is reported"


def make_webhook(service: AccountantService) -> ResizeWebhook:
    return ResizeWebhook(service, Counters(QUEUE_SERIES))


async def send_upsize(hook: ResizeWebhook, number: int) -> dict[str, Any]:
    answer = await hook.handle_review(Request("/validate-resize", method="POST", body=upsize(f"u{number}", "1", "2")))
    response: dict[str, Any] = json.loads(answer.body)["response"]
    return response


def test_concurrent_admission_reviews_are_batched_into_one_write(
    service: AccountantService, store: AccountantStore, disk: Disk
) -> None:
    async def send_concurrently() -> list[dict[str, Any]]:
        hook = make_webhook(service)
        return await asyncio.gather(*(send_upsize(hook, number) for number in range(20)))

    answers = asyncio.run(send_concurrently())
    assert all(answer["allowed"] for answer in answers)
    assert persisted_reservations(store) == {f"u{number}" for number in range(20)}
    assert disk.syncs == 1


def test_failed_batch_write_rejects_every_resize_in_batch(service: AccountantService, disk: Disk) -> None:
    async def send_concurrently() -> list[dict[str, Any]]:
        hook = make_webhook(service)
        return await asyncio.gather(*(send_upsize(hook, number) for number in range(20)))

    disk.full = True
    answers = asyncio.run(send_concurrently())
    assert {answer["status"]["message"].rpartition(": ")[2] for answer in answers} == {
        "the reservation ledger cannot be written; try again later"
    }
    wait_until(lambda: not service.get_shard_view().reserved)


def test_client_disconnect_does_not_affect_rest_of_batch(
    service: AccountantService, store: AccountantStore, disk: Disk
) -> None:
    async def disconnect_one_client() -> dict[str, Any]:
        hook = make_webhook(service)
        disk.gate.clear()
        leaving, staying = (asyncio.ensure_future(send_upsize(hook, number)) for number in range(2))
        await asyncio.sleep(0.01)
        leaving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await leaving
        disk.gate.set()
        return await staying

    assert asyncio.run(disconnect_one_client())["allowed"]
    assert persisted_reservations(store) == {"u0", "u1"}


def test_upsize_times_out_when_disk_hangs(
    service: AccountantService, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The API server is waiting for a response, and a node is waiting for its report to be accepted."""
    for module in ("store", "webhook", "service"):
        monkeypatch.setattr(f"pinfold.parts.queues.accountant.{module}.SLOW_SECONDS", 0.1)
    hook = ResizeWebhook(service, Counters(QUEUE_SERIES))
    disk.gate.clear()
    answer = asyncio.run(send_upsize(hook, 1))
    assert not answer["allowed"]
    assert "cannot be written" in answer["status"]["message"]
    assert wait_until(lambda: "timed out waiting for the disk" in service.storage_error)
    service.apply_node_report(report(2, {"u1": 1.0}))
    service.run_periodic_tasks()
    disk.gate.set()
    assert wait_until(lambda: not service.storage_error)
    assert asyncio.run(send_upsize(hook, 1))["allowed"]
