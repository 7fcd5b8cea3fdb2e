"""Tests of the state store: locking, and atomic saves with a kill or an error at any file operation."""

import errno
import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from pinfold.checkpoints.files import FileOps, is_locked
from pinfold.checkpoints.formats.state import SCHEMA, encode
from pinfold.checkpoints.store import (
    NewerStateFileError,
    StateLockedError,
    StateOrigin,
    StateStore,
    StateWriteError,
    detect_storage_problem,
    needs_saving,
)
from pinfold.model.state import State
from tests.harness.faults import in_child
from tests.harness.states import small_state

NOW = datetime(2025, 6, 1, 12, 0, 0, tzinfo=UTC)


class Faulty(FileOps):
    """Real file operations that call `strike` before the operation at index `at`."""

    def __init__(self, at: int = -1, strike: Callable[[str], None] = lambda name: None, *, half: bool = False) -> None:
        self.count = 0
        self.armed = False
        self._at = at
        self._strike = strike
        self._half = half

    def _next(self, name: str) -> bool:
        if not self.armed:
            return False
        hit = self.count == self._at
        self.count += 1
        if hit and not (self._half and name == "write"):
            self._strike(name)
        return hit

    def open(self, path: Path, flags: int, mode: int = 0o600) -> int:
        self._next("open")
        return super().open(path, flags, mode)

    def write(self, fd: int, data: memoryview) -> int:
        if self._next("write") and self._half:
            super().write(fd, data[: len(data) // 2])
            self._strike("write")
        return super().write(fd, data)

    def fsync(self, fd: int) -> None:
        self._next("fsync")
        super().fsync(fd)

    def close(self, fd: int) -> None:
        try:
            self._next("close")
        finally:
            super().close(fd)

    def link(self, source: Path, target: Path) -> None:
        self._next("link")
        super().link(source, target)

    def rename(self, source: Path, target: Path) -> None:
        self._next("rename")
        super().rename(source, target)

    def unlink(self, path: Path) -> None:
        self._next("unlink")
        super().unlink(path)


class NoHardLinks(Faulty):
    """A file system without hard links, such as FAT."""

    def link(self, source: Path, target: Path) -> None:
        self._next("link")
        if not source.exists():
            raise FileNotFoundError(errno.ENOENT, "no such file")
        raise PermissionError(errno.EPERM, "operation not permitted")


def load_state(directory: Path) -> State | None:
    with StateStore(directory) as store:
        return store.load(NOW).state


def save_states(directory: Path, *states: State) -> None:
    with StateStore(directory) as store:
        store.load(NOW)
        for state in states:
            store.save(state)


def save_error(store: StateStore, state: State) -> StateWriteError | None:
    try:
        store.save(state)
    except StateWriteError as error:
        return error
    return None


def operations_of_a_save(directory: Path, kind: type[Faulty]) -> int:
    files = kind()
    save_states(directory, small_state(1), small_state(2))
    with StateStore(directory, files) as store:
        store.load(NOW)
        files.armed = True
        store.save(small_state(3))
    return files.count


def kill(name: str) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.long
@pytest.mark.parametrize("kind", [Faulty, NoHardLinks])
@pytest.mark.parametrize("half", [False, True])
@pytest.mark.parametrize("saves_before", [0, 1, 2])
def test_save_is_atomic_when_process_is_killed(
    tmp_path: Path, kind: type[Faulty], half: bool, saves_before: int
) -> None:
    before = [small_state(number) for number in range(1, saves_before + 1)]
    after = small_state(9, note="after", pods=40)
    seen = set()
    for at in range(operations_of_a_save(tmp_path / "count", kind) + 1):
        directory = tmp_path / str(at)
        save_states(directory, *before)
        with in_child() as child:
            if child:
                files = kind(at, kill, half=half)
                store = StateStore(directory, files)
                store.load(NOW)
                files.armed = True
                store.save(after)
        with StateStore(directory) as store:
            loaded = store.load(NOW)
            assert not loaded.set_aside
            assert loaded.state in (before[-1] if before else None, after), f"killed before operation {at}"
            seen.add(loaded.state == after)
            store.save(small_state(10))  # the next save succeeds despite any leftover files
        assert load_state(directory) == small_state(10)
    assert seen == {False, True}


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("kind", [Faulty, NoHardLinks])
@pytest.mark.parametrize(
    "number",
    [
        errno.EIO,
        errno.ENOSPC,
        *(pytest.param(number, marks=pytest.mark.long) for number in (errno.EROFS, errno.EACCES)),
    ],
)
@pytest.mark.parametrize("saves_before", [0, 1, 2])
def test_failed_save_preserves_previous_state(
    tmp_path: Path, kind: type[Faulty], number: int, saves_before: int
) -> None:
    def fail(name: str) -> None:
        raise OSError(number, os.strerror(number))

    before = [small_state(generation) for generation in range(1, saves_before + 1)]
    new = small_state(9, pods=40)
    failures = 0
    for at in range(operations_of_a_save(tmp_path / "count", kind)):
        directory = tmp_path / str(at)
        save_states(directory, *before)
        files = kind(at, fail)
        with StateStore(directory, files) as store:
            store.load(NOW)
            files.armed = True
            error = save_error(store, new)
            if error is None:
                expected: State | None = new
            else:
                failures += 1
                assert (error.errno, error.undone) == (number, True)
                assert error.hint
                assert str(directory) in str(error)
                expected = before[-1] if before else None
            files.armed = False
            shutil.copytree(directory, copy := tmp_path / f"{at}-as-found-after-a-power-cut")
            assert load_state(copy) == expected
            store.save(small_state(10))
        assert load_state(directory) == small_state(10)
    assert failures >= 6  # every operation except closing and cleanup


def test_failed_rollback_is_reported(tmp_path: Path) -> None:
    class Dying(FileOps):
        dead = False

        def fsync(self, fd: int) -> None:
            if os.path.isdir(f"/proc/self/fd/{fd}"):  # noqa: PTH112
                self.dead = True
                raise OSError(errno.EIO, "input/output error")

        def rename(self, source: Path, target: Path) -> None:
            if self.dead:
                raise OSError(errno.EIO, "input/output error")
            super().rename(source, target)

    save_states(tmp_path, small_state(1))
    with StateStore(tmp_path, Dying()) as store:
        store.load(NOW)
        with pytest.raises(StateWriteError, match="flush the state directory") as caught:
            store.save(small_state(2))
    assert not caught.value.undone


def test_save_keeps_previous_state_as_backup(tmp_path: Path) -> None:
    save_states(tmp_path, small_state(1), small_state(2), small_state(3))
    assert (tmp_path / "pinfold_state").read_bytes() == encode(small_state(3))
    assert (tmp_path / "pinfold_state.previous").read_bytes() == encode(small_state(2))


@pytest.mark.parametrize(
    "bad", [b"", b"\0" * 100, encode(small_state(2))[:-40], encode(small_state(2)).replace(b'"0,9-15"', b'"0-15"')]
)
def test_backup_is_loaded_when_state_file_is_damaged(tmp_path: Path, bad: bytes) -> None:
    save_states(tmp_path, small_state(1), small_state(2))
    (tmp_path / "pinfold_state").write_bytes(bad)
    with StateStore(tmp_path) as store:
        loaded = store.load(NOW)
        assert (loaded.state, loaded.origin) == (small_state(1), StateOrigin.PREVIOUS)
        (aside,) = loaded.set_aside
        assert aside.kept_as == tmp_path / "pinfold_state.damaged-20250601T120000Z"
        assert aside.kept_as.read_bytes() == bad
        store.save(small_state(5))
    assert (tmp_path / "pinfold_state.previous").read_bytes() == encode(small_state(1))
    assert load_state(tmp_path) == small_state(5)


def test_damaged_state_and_backup_files_are_both_moved_aside(tmp_path: Path) -> None:
    save_states(tmp_path, small_state(1), small_state(2))
    (tmp_path / "pinfold_state").write_bytes(b"one")
    (tmp_path / "pinfold_state.previous").write_bytes(b"two")
    with StateStore(tmp_path) as store:
        loaded = store.load(NOW)
        assert (loaded.state, loaded.origin) == (None, StateOrigin.LOST)
    assert [path.read_bytes() for path in sorted(tmp_path.glob("*.damaged-*"))] == [b"one", b"two"]


def test_first_start_loads_no_state_and_renames_no_files(tmp_path: Path) -> None:
    with StateStore(tmp_path / "made" / "here") as store:
        assert store.load(NOW).origin is StateOrigin.FRESH


def test_corrupt_state_file_never_overwrites_backup(tmp_path: Path) -> None:
    class ReadOnly(FileOps):
        on = True

        def rename(self, source: Path, target: Path) -> None:
            if self.on:
                raise OSError(errno.EROFS, "read-only file system")
            super().rename(source, target)

    save_states(tmp_path, small_state(1), small_state(2))
    (tmp_path / "pinfold_state").write_bytes(b"damaged")
    files = ReadOnly()
    with StateStore(tmp_path, files) as store:
        loaded = store.load(NOW)
        assert loaded.state == small_state(1)
        assert loaded.set_aside[0].kept_as == tmp_path / "pinfold_state"
        with pytest.raises(StateWriteError, match="move the damaged state aside"):
            store.save(small_state(3))
        assert (tmp_path / "pinfold_state.previous").read_bytes() == encode(small_state(1))
        files.on = False
        store.save(small_state(3))
    assert (tmp_path / "pinfold_state.damaged-20250601T120000Z").read_bytes() == b"damaged"
    assert (tmp_path / "pinfold_state.previous").read_bytes() == encode(small_state(1))


@pytest.mark.parametrize("name", ["pinfold_state", "pinfold_state.previous"])
def test_state_of_a_newer_version_is_never_overwritten(tmp_path: Path, name: str) -> None:
    payload = json.dumps({"schema": SCHEMA + 1}).encode()
    newer = b'{"schema":%d,"bytes":%d,"sha256":"%s"}\n%s\n' % (SCHEMA + 1, len(payload), b"0" * 64, payload)
    (tmp_path / name).write_bytes(newer)
    with StateStore(tmp_path) as store:
        for attempt in (lambda: store.load(NOW), lambda: store.save(small_state(1))):
            with pytest.raises(NewerStateFileError, match=rf"{name}: the file has schema {SCHEMA + 1}") as caught:
                attempt()
            assert caught.value.state is None
    assert (tmp_path / name).read_bytes() == newer
    assert {path.name for path in tmp_path.iterdir()} == {name, "pinfold_state.pid"}


def test_store_waits_for_a_process_that_only_checks_the_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    probe = os.open(tmp_path, os.O_RDONLY)
    fcntl.flock(probe, fcntl.LOCK_SH)
    clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=lambda _: os.close(probe))
    monkeypatch.setattr("pinfold.checkpoints.files.time", clock)
    with StateStore(tmp_path):
        assert is_locked(tmp_path)
        clock.sleep = lambda _: pytest.fail("an agent's lock is not waited for")
        with pytest.raises(StateLockedError):
            StateStore(tmp_path)


@pytest.mark.long(light=True)
def test_other_users_cannot_open_the_directory_to_lock_it(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    with StateStore(tmp_path):
        assert tmp_path.stat().st_mode & 0o777 == 0o751


def test_lock_error_includes_pid_of_running_agent(tmp_path: Path) -> None:
    script = (
        "import sys, pathlib; from pinfold.checkpoints.store import StateStore\n"
        "store = StateStore(pathlib.Path(sys.argv[1])); print('held', flush=True); sys.stdin.read()"
    )
    first = subprocess.Popen(
        [sys.executable, "-c", script, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    try:
        assert first.stdout is not None
        assert first.stdout.readline() == "held\n"
        with pytest.raises(StateLockedError, match=f"pid {first.pid}"):
            StateStore(tmp_path)
        first.kill()
        first.wait(timeout=30)
        StateStore(tmp_path).close()  # the lock is released when its holder exits
    finally:
        first.kill()
        first.communicate(timeout=30)


def test_save_before_load_is_a_programming_error(tmp_path: Path) -> None:
    with StateStore(tmp_path) as store, pytest.raises(RuntimeError, match="before load"):
        store.save(small_state())


def test_save_succeeds_again_after_state_directory_is_recreated(tmp_path: Path) -> None:
    directory = tmp_path / "state"
    with StateStore(directory) as store:
        store.load(NOW)
        store.save(small_state(1))
        shutil.rmtree(directory)
        with pytest.raises(StateWriteError) as caught:
            store.save(small_state(2))
        assert caught.value.errno == errno.ENOENT
        directory.mkdir()
        store.save(small_state(2))
        with pytest.raises(StateLockedError, match=f"pid {os.getpid()}"):
            StateStore(directory)
    assert load_state(directory) == small_state(2)


def test_symlinked_state_file_is_not_followed(tmp_path: Path) -> None:
    other = tmp_path / "elsewhere"
    other.write_bytes(encode(small_state(4)))
    directory = tmp_path / "state"
    directory.mkdir()
    (directory / "pinfold_state").symlink_to(other)
    (directory / ".pinfold_state.next").symlink_to(other)
    with StateStore(directory) as store:
        assert store.load(NOW).origin is StateOrigin.LOST
        store.save(small_state(5))
    assert other.read_bytes() == encode(small_state(4))


def test_state_file_has_owner_only_permissions(tmp_path: Path) -> None:
    save_states(tmp_path, small_state(1))
    assert (tmp_path / "pinfold_state").stat().st_mode & 0o777 == 0o600


@contextmanager
def mounted_tmpfs(at: Path, options: str) -> Iterator[None]:
    at.mkdir()
    made = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", options, "pinfold-test", str(at)], check=False, capture_output=True, text=True
    )
    if made.returncode:
        pytest.skip(f"mounting a tmpfs is not allowed here: {made.stderr.strip()}")
    try:
        yield
    finally:
        subprocess.run(["umount", str(at)], check=True)


@pytest.mark.real
def test_previous_state_survives_real_full_disk(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    with mounted_tmpfs(disk, "size=256k"), StateStore(disk / "state") as store:
        store.load(NOW)
        store.save(small_state(1))
        (disk / "filler").write_bytes(b"x" * (210 << 10))
        with pytest.raises(StateWriteError) as caught:
            store.save(small_state(2, pods=300))
        assert caught.value.errno == errno.ENOSPC
        assert "free up space" in caught.value.hint
        assert (disk / "state" / "pinfold_state").read_bytes() == encode(small_state(1))
        store.save(small_state(3))  # a small state fits, because the partial file was removed
        (disk / "filler").unlink()
        store.save(small_state(4))
        store.close()
        assert load_state(disk / "state") == small_state(4)


@pytest.mark.real
def test_save_fails_only_while_filesystem_is_read_only(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    with mounted_tmpfs(disk, "size=1m"):
        save_states(disk, small_state(1))
        subprocess.run(["mount", "-o", "remount,ro", str(disk)], check=True)
        with StateStore(disk) as store:
            assert store.load(NOW).state == small_state(1)
            with pytest.raises(StateWriteError) as caught:
                store.save(small_state(2))
            assert caught.value.errno == errno.EROFS
            subprocess.run(["mount", "-o", "remount,rw", str(disk)], check=True)
            store.save(small_state(2))
        assert load_state(disk) == small_state(2)


@pytest.mark.exhaustive
def test_state_survives_a_thousand_randomly_killed_saves(tmp_path: Path) -> None:
    generation = 0
    for round_ in range(100):
        with in_child() as child:
            if child:
                with StateStore(tmp_path) as store:
                    store.load(NOW)
                    for number in range(generation + 1, generation + 11):
                        if number == generation + 1 + round_ % 10:
                            signal.setitimer(signal.ITIMER_REAL, 0.0002 * (1 + round_ % 17))
                            signal.signal(signal.SIGALRM, lambda *_: kill(""))
                        store.save(small_state(number, pods=20))
                    time.sleep(0.01)
        with StateStore(tmp_path) as store:
            loaded = store.load(NOW)
            assert not loaded.set_aside
            if loaded.state is not None:
                assert loaded.state == small_state(loaded.state.generation, pods=20)
                assert loaded.state.generation >= generation
                generation = loaded.state.generation
    assert generation > 100


def test_low_disk_space_is_reported_before_a_save(tmp_path, monkeypatch):
    assert detect_storage_problem(tmp_path) == ""
    assert "No such file" in detect_storage_problem(tmp_path / "gone")
    monkeypatch.setattr("pinfold.checkpoints.store._LOW_SPACE_BYTES", 1 << 62)
    assert "KiB free" in detect_storage_problem(tmp_path)


@pytest.mark.real
def test_inode_exhaustion_is_reported_as_storage_problem(tmp_path):
    disk = tmp_path / "disk"
    with mounted_tmpfs(disk, "size=64m,nr_inodes=4"):
        (disk / "state").touch()
        assert (detect_storage_problem(disk), needs_saving(disk / "state")) == ("", False)
        for name in "ab":
            (disk / name).touch()
        assert "no free inodes" in detect_storage_problem(disk)
        assert needs_saving(disk / "state")
    assert needs_saving(disk / "state"), "unmounted"
