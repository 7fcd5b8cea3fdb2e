"""On a full disk, a write fails with its path, keeps the old content, leaves no partial file, and can be retried."""

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest

from pinfold.checkpoints.store import StateStore, StateWriteError
from pinfold.errors import AgentError
from pinfold.occupancy.delivery.spool import ReportSpool, ReportSpoolError
from pinfold.parts.queues.accountant.store import AccountantStore, StoreError
from pinfold.tools.support_bundle.archive import SupportArchive, is_support_archive
from tests.harness.states import small_state
from tests.parts.queues.accountant.clusters import report

NOW = datetime(2026, 1, 1, tzinfo=UTC)
LeaveFree = Callable[[int], None]


def files() -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in Path("/data").rglob("*") if path.is_file()}


def fails_then_succeeds(write: Callable[[], object], error: type[AgentError], leave_free: LeaveFree) -> None:
    before = files()
    leave_free(10)
    with pytest.raises(error, match=r"/data.*No space left on device"):
        write()
    assert files() == before
    leave_free(1 << 20)
    write()


def test_state_survives_a_full_disk(leave_free: LeaveFree) -> None:
    with StateStore(Path("/data")) as store:
        store.load(NOW)
        store.save(small_state(1))
        fails_then_succeeds(lambda: store.save(small_state(2)), StateWriteError, leave_free)
        assert store.load(NOW).state == small_state(2)


def test_failed_spool_write_keeps_existing_reports(leave_free: LeaveFree) -> None:
    spool = ReportSpool(Path("/data"), keep=1)
    spool.put("1", b"the first report")
    fails_then_succeeds(lambda: spool.put("2", b"the second report"), ReportSpoolError, leave_free)
    assert files() == {"/data/2.json": b"the second report"}


def test_accountant_keeps_last_node_report_when_disk_is_full(leave_free: LeaveFree) -> None:
    with AccountantStore(Path("/data")) as store:
        store.save_report(report(1, {"p1": 1.0}))
        fails_then_succeeds(lambda: store.save_report(report(2, {"p1": 2.0})), StoreError, leave_free)
        assert list(store.load_reports()) == [report(2, {"p1": 2.0})]


def test_failed_ledger_compaction_does_not_leak_disk_space(leave_free: LeaveFree) -> None:
    with AccountantStore(Path("/data")) as store:
        store.load_ledger()
        fails_then_succeeds(store.rewrite_journal, StoreError, leave_free)


def test_support_archive_write_can_be_retried_after_disk_full_error(leave_free: LeaveFree) -> None:
    path = Path("/data/support.tar.gz")
    fails_then_succeeds(lambda: SupportArchive(1 << 20).write(path, {}, 0), AgentError, leave_free)
    assert is_support_archive(path)
