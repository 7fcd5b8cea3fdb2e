"""What a small JSON file of the state directory may contain, and how each kind of unusable file is reported."""

from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.small_file import MAX_BYTES, SmallFile
from pinfold.errors import AgentError


class UnusableError(AgentError):
    pass


class DamagedError(AgentError):
    pass


@pytest.fixture
def file(tmp_path: Path) -> SmallFile:
    return SmallFile(tmp_path / "names", FileOps(), 2, UnusableError, DamagedError)


def load(file: SmallFile) -> str:
    return file.load(lambda root: root["name"].text(), "empty")


def test_missing_file_is_empty_and_every_schema_up_to_the_current_one_is_read(file: SmallFile) -> None:
    assert load(file) == "empty"
    for schema in (1, 2):
        replace(file, schema=schema).save({"name": f"db{schema}"})
        assert load(file) == f"db{schema}"


def test_file_of_another_boot_is_empty_whatever_its_schema(file: SmallFile) -> None:
    first = replace(file, boot_id="first", schema=3)
    first.save({"name": "db"})
    assert (load(first), load(replace(file, boot_id="second"))) == ("db", "empty")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        *((text, DamagedError) for text in ("", "\0", "[]", '{"schema": 2, "na', '{"schema": 2}', '{"name": "db"}')),
        pytest.param("[" * 1_000_000, DamagedError, id="deep"),
        *((f'{{"schema": {schema}, "name": "db"}}', UnusableError) for schema in ("3", "0", '"2"', "true")),
    ],
)
def test_unknown_schema_is_no_damage_and_a_load_changes_nothing(file: SmallFile, text: str, error: type) -> None:
    file.path.write_text(text)
    with pytest.raises(error, match="names cannot be used"):
        load(file)
    assert file.path.read_text() == text


def test_unreadable_file_is_no_damage(file: SmallFile) -> None:
    file.path.mkdir()
    with pytest.raises(UnusableError, match="Is a directory"):
        load(file)


def test_file_above_the_limit_is_damaged(file: SmallFile) -> None:
    with file.path.open("wb") as stream:
        stream.truncate(MAX_BYTES + 1)
    with pytest.raises(DamagedError, match="larger than 64 MiB"):
        load(file)
