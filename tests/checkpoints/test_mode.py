"""Tests of the mode file: it persists, and an unreadable one means paused."""

from pathlib import Path

import pytest

from pinfold.checkpoints.mode import Mode, ModeFile, ModeFileError


def test_mode_persists_across_restarts(tmp_path: Path) -> None:
    path = tmp_path / "mode"
    assert ModeFile(path).mode is Mode.RUNNING
    for mode in (Mode.PAUSED, Mode.RELEASED, Mode.RUNNING):
        ModeFile(path).save_from_cli(mode)
        assert ModeFile(path).mode is mode
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("content", [b"", b"nonsense", b"\xff\xfe", b"paused" * 50])
def test_invalid_mode_file_defaults_to_paused_mode(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "mode").write_bytes(content)
    assert ModeFile(tmp_path / "mode").mode is Mode.PAUSED


def test_symlinked_mode_file_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "elsewhere").write_text("running")
    (tmp_path / "mode").symlink_to(tmp_path / "elsewhere")
    assert ModeFile(tmp_path / "mode").mode is Mode.PAUSED


def test_failed_save_leaves_the_mode_unchanged(tmp_path: Path) -> None:
    file = ModeFile(tmp_path / "absent" / "mode")
    with pytest.raises(ModeFileError, match="absent/mode"):
        file.save_from_cli(Mode.PAUSED)
    assert file.mode is Mode.RUNNING
