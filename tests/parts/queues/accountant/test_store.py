import errno
import json
import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pinfold.parts.queues.accountant.store import AccountantStore, JournalStatus, LedgerJournal, StoreError
from pinfold.parts.queues.accounting.ledger import Ledger, Reservation
from pinfold.parts.queues.accounting.ledger_file import encode_head, encode_line, encode_reservation
from pinfold.parts.queues.rules.resize_admission import CPUMemory
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.clusters import report

ONE = Reservation("prod/p1", "leaf", True, CPUMemory(2000, 0), CPUMemory(1000, 0), 1e9)


def save_ledgers(directory: Path, *ledgers: Ledger) -> None:
    with AccountantStore(directory) as store:
        store.load_ledger()
        for ledger in ledgers:
            ended = dict.fromkeys(store.saved_reservations.keys() - ledger.reservations.keys())
            store.save_reservations({**ledger.reservations, **ended})


def load_saved_ledger(directory: Path) -> tuple[Ledger, JournalStatus]:
    with AccountantStore(directory) as store:
        return store.load_ledger()


uids = st.sampled_from(["a", "b", "c", "d"])
ledgers = st.lists(
    st.dictionaries(uids, st.builds(lambda n: replace(ONE, expires=float(n)), st.integers(0, 9))), max_size=8
)


@settings(max_examples=20)
@given(ledgers)
def test_loads_last_saved_ledger(
    tmp_path_factory: pytest.TempPathFactory, history: list[dict[str, Reservation]]
) -> None:
    directory = tmp_path_factory.mktemp("store")
    save_ledgers(directory, *map(Ledger, history))
    assert load_saved_ledger(directory) == (Ledger(history[-1] if history else {}), JournalStatus.WHOLE)


def test_journal_is_compacted(tmp_path: Path) -> None:
    save_ledgers(tmp_path, *(Ledger({"a": replace(ONE, expires=float(number))}) for number in range(1500)))
    assert (tmp_path / "ledger.jsonl").read_bytes().count(b"\n") < 1100
    assert load_saved_ledger(tmp_path)[0].reservations["a"].expires == 1499


def test_line_truncated_by_crash_is_ignored(tmp_path: Path) -> None:
    save_ledgers(tmp_path, Ledger({"a": ONE}))
    with (tmp_path / "ledger.jsonl").open("ab") as stream:
        stream.write(b'{"uid": "b", "reserv')
    assert load_saved_ledger(tmp_path) == (Ledger({"a": ONE}), JournalStatus.WHOLE)
    save_ledgers(tmp_path, Ledger({"a": ONE, "c": ONE}))
    assert load_saved_ledger(tmp_path) == (Ledger({"a": ONE, "c": ONE}), JournalStatus.WHOLE)


@pytest.mark.parametrize("damage", [b"nonsense\n", b"{}\n", b"\xff\xff\n", b"[" * 9000 + b"\n", b"x" * 20_000 + b"\n"])
def test_damaged_journal_is_backed_up_and_reported_as_damaged(
    tmp_path: Path, damage: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    save_ledgers(tmp_path, Ledger({"a": ONE}))
    journal = tmp_path / "ledger.jsonl"
    head, *lines = journal.read_bytes().splitlines(keepends=True)
    journal.write_bytes(damaged := head + damage + b"".join(lines))
    assert load_saved_ledger(tmp_path) == (Ledger({"a": ONE}), JournalStatus.DAMAGED)
    (facts,) = (vars(each)["facts"] for each in caplog.records if each.message == "ledger damaged")
    assert facts["file"] == journal
    assert facts["error"].startswith("line 2: ")
    assert (tmp_path / "ledger.jsonl.damaged").read_bytes() == damaged
    assert load_saved_ledger(tmp_path) == (Ledger({"a": ONE}), JournalStatus.WHOLE)


def test_emptied_journal_is_treated_as_lost(tmp_path: Path) -> None:
    save_ledgers(tmp_path, Ledger({"a": ONE}))
    (tmp_path / "ledger.jsonl").write_bytes(b"")
    assert load_saved_ledger(tmp_path) == (Ledger(), JournalStatus.DAMAGED)


def test_journal_without_checksums_is_read_and_upgraded(tmp_path: Path) -> None:
    line = json.dumps({"uid": "a", "reservation": encode_reservation(ONE)})
    (tmp_path / "ledger.jsonl").write_text(f"{line}\n")
    assert load_saved_ledger(tmp_path) == (Ledger({"a": ONE}), JournalStatus.WHOLE)
    assert (tmp_path / "ledger.jsonl").read_bytes() == encode_head(1) + encode_line("a", ONE)
    assert load_saved_ledger(tmp_path) == (Ledger({"a": ONE}), JournalStatus.WHOLE)


def test_state_directory_is_locked_by_one_accountant(tmp_path: Path) -> None:
    with AccountantStore(tmp_path), pytest.raises(StoreError, match="another accountant"), AccountantStore(tmp_path):
        pass
    assert load_saved_ledger(tmp_path) == (Ledger(), JournalStatus.NONE)


def test_only_the_owner_can_open_the_lock_file(tmp_path: Path) -> None:
    with AccountantStore(tmp_path):
        assert (tmp_path / "lock").stat().st_mode & 0o777 == 0o600


def test_unreadable_node_report_file_is_skipped_on_load(tmp_path: Path) -> None:
    first, second = report(3, {"p1": 1.5}), report(7, {}, node_name="n2")
    with AccountantStore(tmp_path) as store:
        for each in (first, second):
            store.save_report(each)
        assert sorted(store.load_reports(), key=lambda each: each.node) == [first, second]
        store.delete_node_report("n1")
        store.delete_node_report("n9")
        (tmp_path / "nodes" / "odd.json").write_text("{")
        assert list(store.load_reports()) == [second]


def test_node_name_is_never_used_as_path(tmp_path: Path) -> None:
    with AccountantStore(tmp_path / "inside") as store:
        store.save_report(report(1, {}, node_name="../../out"))
    assert [path.name for path in tmp_path.iterdir()] == ["inside"]


def test_error_names_directory_that_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StoreError, match=f"{tmp_path}/file"), AccountantStore(tmp_path / "file"):
        pass


@pytest.mark.parametrize("harm", ["removed", "directory removed", "replaced by a copy"])
def test_removed_journal_is_rewritten(tmp_path, harm):
    directory = tmp_path / "state"
    with AccountantStore(directory) as store:
        store.load_ledger()
        store.save_reservations({"a": ONE})
        journal = directory / "ledger.jsonl"
        if harm == "directory removed":
            shutil.rmtree(directory)
        else:
            copy = journal.read_bytes()
            journal.unlink()
            if harm == "replaced by a copy":
                journal.write_bytes(copy)
        store.save_reservations({"b": ONE})
        with pytest.raises(StoreError, match="another accountant"), AccountantStore(directory):
            pass
    assert load_saved_ledger(directory) == (Ledger({"a": ONE, "b": ONE}), JournalStatus.WHOLE)


def test_full_disk_is_logged_once_and_journal_recovers_automatically(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("pinfold.parts.queues.accountant.store._RETRY_SECONDS", 0.05)
    sync, full = os.fdatasync, [True]

    def fdatasync(descriptor):
        if full[0]:
            raise OSError(errno.ENOSPC, "No space left on device")
        sync(descriptor)

    monkeypatch.setattr(os, "fdatasync", fdatasync)
    monkeypatch.setattr(os, "fsync", fdatasync)
    with AccountantStore(tmp_path) as store:
        full[0] = False
        store.load_ledger()
        journal = LedgerJournal(store)
        journal.start()
        full[0] = True
        for number in range(20):
            with pytest.raises(StoreError):
                journal.write({f"u{number}": ONE}).result(20)
        assert "No space left" in journal.write_error
        full[0] = False
        wait_until(lambda: not journal.write_error, lambda: journal.write_error)
        journal.stop()
    assert [each.levelname for each in caplog.records if "reservations" in each.message] == ["ERROR"]


def test_failed_rewrite_of_removed_journal_does_not_flood_log(tmp_path, monkeypatch, caplog):
    def full(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    with AccountantStore(tmp_path) as store:
        store.load_ledger()
        (tmp_path / "ledger.jsonl").unlink()
        with monkeypatch.context() as patched:
            patched.setattr(os, "fsync", full)
            for _ in range(3):
                with pytest.raises(StoreError, match="No space left"):
                    store.save_reservations({"a": ONE})
        assert not caplog.records
        store.save_reservations({"a": ONE})
    assert len(caplog.records) == 1
    assert load_saved_ledger(tmp_path) == (Ledger({"a": ONE}), JournalStatus.WHOLE)
