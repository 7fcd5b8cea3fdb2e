"""Tests that every release's ledger loads completely, and that a newer or damaged one suspends growth checks."""

import json
import zlib
from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accountant.store import AccountantStore, JournalStatus
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.ledger import STORE_SECONDS, LedgerOptions, Reservation
from pinfold.parts.queues.accounting.ledger_file import SCHEMA, encode_head, encode_line
from pinfold.parts.queues.accounting.resize_check import Unready
from pinfold.parts.queues.rules.resize_admission import CPUMemory
from pinfold.pods.formats.pods import decode_pod
from tests.parts.queues.accountant.clusters import Clock, cluster, pod

SAMPLES = Path(__file__).resolve().parents[4] / "checkpoints/pinfold_ledger"
FIRST = Reservation("prod/p1", "leaf", True, CPUMemory(6000, 0), CPUMemory(4000, 0), 4e9)
FULL = replace(FIRST, generation=2, behind=True)
LIMITS = LedgerOptions()


def checksummed_line(value):
    text = json.dumps(value).encode()
    return b"%08x %s\n" % (zlib.crc32(text), text)


NEWER = checksummed_line({"schema": SCHEMA + 1, "lines": 1}) + checksummed_line(
    {"uid": "p1", "reservation": {"other": "fields"}}
)
DAMAGED = encode_head(1) + encode_line("p1", FULL).replace(b"6000", b"6001")


@pytest.mark.parametrize(("name", "expected"), [("2", FIRST), ("2-generation", FULL), ("3", FULL)])
def test_ledger_of_each_release_loads_completely(tmp_path, name, expected):
    (tmp_path / "ledger.jsonl").write_bytes((SAMPLES / f"{name}.jsonl").read_bytes())
    for _ in range(2):  # the first load rewrites the file
        with AccountantStore(tmp_path) as store:
            ledger, kept = store.load_ledger()
        assert (ledger.reservations, kept) == ({"p1": expected}, JournalStatus.WHOLE)


def test_ledger_format_matches_sample_of_current_schema_version():
    """If this fails, increment SCHEMA and add a sample. Do not edit an existing one."""
    assert encode_head(1) + encode_line("p1", FULL) == (SAMPLES / f"{SCHEMA}.jsonl").read_bytes()
    assert set(Reservation.__slots__) == set(json.loads(encode_line("p1", FULL)[9:])["reservation"])


def test_ledger_from_newer_version_is_backed_up(tmp_path, caplog):
    (tmp_path / "ledger.jsonl").write_bytes(NEWER)
    with AccountantStore(tmp_path) as store:
        assert store.load_ledger()[1] is JournalStatus.NEWER
    assert [each.message for each in caplog.records] == ["ledger written by a newer version"]
    assert (tmp_path / "ledger.jsonl.newer").read_bytes() == NEWER


@pytest.mark.parametrize("content", [NEWER, DAMAGED], ids=["newer", "damaged"])
@pytest.mark.parametrize("watched", [True, False], ids=["watched pods", "pods from a file"])
@pytest.mark.parametrize("starts", [1, 2])
def test_resize_checks_pause_temporarily_after_ledger_loss(tmp_path, content, watched, starts):
    (tmp_path / "ledger.jsonl").write_bytes(content)
    clock, (old, new) = Clock(), (decode_pod(pod("p2", cores, nodeName="n1")) for cores in "45")
    for _ in range(starts):
        with AccountantStore(tmp_path) as store:
            service = AccountantService(AccountantOptions(ledger=LIMITS), clock, store)
            service.close()
    if watched:
        service.apply_object_changes(cluster(), {"p2": old})
    else:
        service.apply_object_changes(replace(cluster(), pods=(old,)))
    wait = STORE_SECONDS if watched else LIMITS.ttl_seconds
    for seconds, unready in ((wait / 2, Unready.LEDGER_LOST), (wait / 2, None)):
        clock.now += seconds
        assert service.review_resize(old, new, reserve=False).unready is unready
