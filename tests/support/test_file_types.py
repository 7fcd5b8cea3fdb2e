"""A path that cannot be examined is never treated as missing, on any version of Python."""

import os
from pathlib import Path

import pytest

from pinfold.checkpoints.direct_access import read_state
from pinfold.commands.common.undo import SavedFile
from pinfold.config.files import find_config_files
from pinfold.config.kubelet.merged import read_kubelet_config
from pinfold.config.load import ConfigError
from pinfold.parts.queues.accountant.object_files import ObjectFileError, ObjectFiles
from pinfold.support.file_types import exists, is_dir, is_file, is_symlink
from pinfold.tools.migration.importing import read_kubelet_checkpoints

TOO_LONG = "x" * 300  # stat(2) fails, as below an inaccessible directory, but even for root
CHECKS = (exists, is_dir, is_file, is_symlink)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("file", {exists, is_file}),
        (".", {exists, is_dir}),
        ("pipe", {exists}),
        ("link", {exists, is_file, is_symlink}),
        ("dangling", {is_symlink}),
        ("loop", {is_symlink}),
        ("missing", set()),
        ("file/below", set()),
        ("nul\0", set()),
    ],
)
def test_known_answer_is_returned(tmp_path, name, expected):
    (tmp_path / "file").touch()
    os.mkfifo(tmp_path / "pipe")
    for link, target in {"link": "file", "dangling": "missing", "loop": "loop"}.items():
        (tmp_path / link).symlink_to(target)
    assert {check for check in CHECKS if check(tmp_path / name)} == expected


@pytest.mark.parametrize("check", CHECKS)
def test_unknown_answer_is_an_error_that_names_the_path(tmp_path, check):
    with pytest.raises(OSError, match=f"File name too long: '{tmp_path / TOO_LONG}'"):
        check(tmp_path / TOO_LONG)


@pytest.mark.parametrize(
    ("name", "read", "error"),
    [
        ("config.yaml", lambda top: find_config_files(None, top / "config.yaml"), ConfigError),
        ("config.d", lambda top: find_config_files(None, top / "config.yaml"), ConfigError),
        ("kubelet-drop-ins", lambda top: read_kubelet_config(None, top), OSError),
        ("cpu_manager_state", read_kubelet_checkpoints, OSError),
        ("state", lambda top: read_state(top / "state"), OSError),
        ("queues", lambda top: ObjectFiles([top], deep=True).read(), ObjectFileError),
        ("saved-for-undo", lambda top: SavedFile.read(top / "saved-for-undo"), OSError),
    ],
)
def test_input_that_cannot_be_examined_is_not_treated_as_missing(tmp_path: Path, name, read, error):
    (tmp_path / name).symlink_to(TOO_LONG)
    with pytest.raises(error, match="File name too long"):
        read(tmp_path)
