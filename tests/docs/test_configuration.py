"""Tests that docs/reference/configuration.md lists exactly the schema's keys, and that documented configurations load."""

import re
from collections.abc import Iterator
from pathlib import Path
from types import UnionType
from typing import Any, get_args, get_origin

import pytest
import yaml

from pinfold.config.load import load
from pinfold.config.schema import Config, Section
from tests.docs.pages import PAGES, ROOT, fenced, name

PAGE = (ROOT / "docs/reference/configuration.md").read_text(encoding="utf-8")
CELLS = [line[2:-2].split(" | ") for line in PAGE.splitlines() if line.startswith("| `")]
ROWS = {key.strip("`"): row for row in CELLS for key in row[0].split(", ")}


def keys(schema: type[Section], prefix: str = "") -> Iterator[str]:
    """Yield the dotted keys of all values below a section. NAME stands for a map key, and [] for a list item."""
    for key, field in schema.model_fields.items():
        inner = list(sections(field.annotation))
        if not inner:
            yield prefix + key
        for section, step in inner:
            yield from keys(section, f"{prefix}{key}{step}.")


def sections(annotation: Any) -> Iterator[tuple[type[Section], str]]:
    """Yield the sections that a field can contain, each with the path step that leads to it."""
    if isinstance(annotation, type) and issubclass(annotation, Section):
        yield annotation, ""
    elif get_origin(annotation) is dict:
        yield from ((section, f".NAME{step}") for section, step in sections(get_args(annotation)[1]))
    elif get_origin(annotation) is list:
        yield from ((section, f"[]{step}") for section, step in sections(get_args(annotation)[0]))
    elif get_origin(annotation) is UnionType or "Union" in str(get_origin(annotation)):
        for each in get_args(annotation):
            yield from sections(each)


def test_every_key_is_documented() -> None:
    assert set(keys(Config)) - ROWS.keys() == set()


def test_every_documented_key_exists() -> None:
    existing = set(keys(Config))
    assert [key for key in ROWS if not any(re.match(rf"{re.escape(key)}($|\.|\[)", each) for each in existing)] == []


@pytest.mark.parametrize(
    "expected",
    [
        ("`node.root`", "string", "`/`", "yes"),
        ("`node.name`", "string", '`""`', "no"),
        ("`kubeletVersion`", "string", '`"1.36"`', "yes"),
        ("`http.port`", "integer (≥ 0, ≤ 65535)", "`9557`", "no"),
        ("`enforcement.nri`", "object", "unset", "no"),
        ("`enforcement.hostIsolation.services`", "boolean", "`true`", "yes"),
        ("`reports.spool.directory`", "string", "required", "no"),
    ],
    ids=lambda row: row[0],
)
def test_reference_row_shows_type_default_and_reload_behavior(expected: tuple[str, ...]) -> None:
    assert tuple(ROWS[expected[0].strip("`")][:4]) == expected


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_documented_configurations_load(page: Path, tmp_path: Path) -> None:
    for block in fenced(page, "yaml"):
        first = next(yaml.safe_load_all(block))
        if isinstance(first, dict) and first.keys() <= Config.model_fields.keys():
            path = tmp_path / "config.yaml"
            path.write_text(block)
            load(path)
