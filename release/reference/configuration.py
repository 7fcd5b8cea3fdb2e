"""configuration.md: every configuration key with its type, default and description."""

from __future__ import annotations

from agent.config.schema import Config, Section
from agent.daemon.decide.rules import is_reloadable
from release.reference.config_schema import config_schema
from release.reference.markdown import blocks, fold_repeated_keys, link_pages, table
from release.reference.schema_rows import Row, literal, rows

_HEADER = ("Key", "Type", "Default", "Reload", "Description")


def regions() -> dict[str, str]:
    """Return the generated regions of the page."""
    keys = list(rows(config_schema()))
    sections = [name for name, field in Config.model_fields.items() if isinstance(field.default, Section)]
    return {
        "managers": table(_HEADER, [_cells(row) for row in keys if _top(row) not in sections]),
        "sections": _sections(keys, sections),
    }


def _top(row: Row) -> str:
    return row.key.partition(".")[0]


def _sections(keys: list[Row], names: list[str]) -> str:
    folded = fold_repeated_keys([_cells(row) for row in keys])
    descriptions = {row.key: row.schema["description"] for row in keys}
    parts = []
    for name in names:
        members = [cells for cells in folded if cells[0].startswith(f"`{name}.")]
        parts += [f"## {name}", link_pages(descriptions[name]), table(_HEADER, members)]
    return blocks(*parts)


def _cells(row: Row) -> tuple[str, ...]:
    reload = "yes" if is_reloadable(row.key) else "no"
    return f"`{row.key}`", row.type, _default(row), reload, link_pages(row.schema["description"])


def _default(row: Row) -> str:
    if row.required:
        return "required"
    return "unset" if row.schema["default"] is None else f"`{literal(row.schema['default'])}`"
