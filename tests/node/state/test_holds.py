"""When the path that keeps an evicted service from starting exists."""

from __future__ import annotations

import shutil
from datetime import UTC, datetime

import pytest

from agent.node.state import holds
from agent.node.state.files import FileOps
from agent.node.state.holds import inhibitor_path, set_inhibitors
from agent.node.state.store import StateStore
from tests.support.states import small_state


def test_only_the_given_pins_are_held_and_a_save_of_the_state_keeps_that(tmp_path):
    set_inhibitors(tmp_path, ["pin.a", "pin.b"], FileOps())
    set_inhibitors(tmp_path, ["pin.b"], FileOps())
    with StateStore(tmp_path) as store:
        store.load(datetime.now(UTC))
        store.save(small_state())
    assert [inhibitor_path(tmp_path, uid).exists() for uid in ("pin.a", "pin.b")] == [False, True]


@pytest.mark.parametrize("deleted", ["program", "state"])
def test_hold_ends_with_the_program_or_the_state(tmp_path, monkeypatch, deleted):
    for name in ("program", "state"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr(holds, "__file__", shutil.copy(holds.__file__, tmp_path / "program"))
    set_inhibitors(tmp_path / "state", ["pin.a"], FileOps())
    assert inhibitor_path(tmp_path / "state", "pin.a").exists()
    shutil.rmtree(tmp_path / deleted)
    assert not inhibitor_path(tmp_path / "state", "pin.a").exists()


def test_path_has_no_parent_reference_because_systemd_would_ignore_it(tmp_path):
    assert inhibitor_path(tmp_path / "a/../state", "pin.a") == tmp_path.resolve() / "state/evicted/pin.a"
