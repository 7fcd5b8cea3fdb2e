"""When the path that keeps an evicted service from starting exists."""

import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

import pinfold
from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.store import StateStore
from pinfold.pins import inhibitor_links as holds
from pinfold.pins.inhibitor_links import inhibitor_path, set_inhibitors
from tests.harness.states import small_state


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
    monkeypatch.setattr(holds, "_PROGRAM", Path(shutil.copy(pinfold.__file__, tmp_path / "program")))
    set_inhibitors(tmp_path / "state", ["pin.a"], FileOps())
    assert inhibitor_path(tmp_path / "state", "pin.a").exists()
    shutil.rmtree(tmp_path / deleted)
    assert not inhibitor_path(tmp_path / "state", "pin.a").exists()


def test_hold_leads_to_the_package(tmp_path):
    set_inhibitors(tmp_path, ["pin.a"], FileOps())
    assert inhibitor_path(tmp_path, "pin.a").samefile(pinfold.__file__)


@pytest.mark.parametrize("anchor", [".pinfold_state.new", "installed_program"])
def test_hold_is_never_missing_while_the_links_to_another_installation_are_replaced(tmp_path, anchor):
    (tmp_path / "other.py").touch()
    (tmp_path / anchor).symlink_to(tmp_path / "other.py")
    (tmp_path / "evicted").mkdir()
    paths = [inhibitor_path(tmp_path, uid) for uid in ("pin.a", "pin.b")]
    for path in paths:
        path.symlink_to(f"../{anchor}")
    seen = []

    class WatchedFiles(FileOps):
        def unlink(self, path):
            super().unlink(path)
            seen.extend(map(Path.exists, paths))

        def rename(self, source, target):
            super().rename(source, target)
            seen.extend(map(Path.exists, paths))

    set_inhibitors(tmp_path, ["pin.a", "pin.b"], WatchedFiles())
    assert set(seen) == {True}
    assert all(path.samefile(pinfold.__file__) for path in paths)
    assert {path.name for path in tmp_path.iterdir()} == {"other.py", "evicted", "installed_program"}


def test_path_has_no_parent_reference_because_systemd_would_ignore_it(tmp_path):
    assert inhibitor_path(tmp_path / "a/../state", "pin.a") == tmp_path.resolve() / "state/evicted/pin.a"
