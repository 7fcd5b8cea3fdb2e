"""configuration.md: every configuration key with its type, default and description."""

import re

from pinfold.config.schema import Config, Section
from pinfold.daemon.decide.rules import is_reloadable
from release.reference.config_schema import config_schema
from release.reference.markdown import blocks, fold_repeated_keys, link_pages, table
from release.reference.schema_rows import Row, literal, rows

_HEADER = ("Key", "Type", "Default", "Reload", "Description")
_CREDENTIALS = "**TLS and tokens**"
_DURATIONS = "**Durations**"
_CREDENTIAL_KEY = re.compile(r"tls|certificate|\.auth\b|(clientCA|\.key|caFile|keyFile|tokenFile)$", re.IGNORECASE)


def regions() -> dict[str, str]:
    """Return the generated regions of the page."""
    keys = list(rows(config_schema()))
    sections = [name for name, field in Config.model_fields.items() if isinstance(field.default, Section)]
    return {
        "managers": table(_HEADER, [_cells(row) for row in keys if _top(row) not in sections]),
        "sections": blocks(*(blocks(f"## {name}", _section(keys, name)) for name in sections if name != "queues")),
        "queues": _section(keys, "queues"),
    }


def _top(row: Row) -> str:
    return row.key.partition(".")[0]


def _section(keys: list[Row], name: str) -> str:
    """Return a section's description and tables. The keys that few nodes set come last, in tables of their own."""
    groups: dict[str, list[tuple[str, ...]]] = {"": [], _CREDENTIALS: [], _DURATIONS: []}
    parts = []
    for row in keys:
        if row.key == name:
            parts.append(link_pages(row.schema["description"]))
        elif _top(row) == name:
            groups[_group(row.key)].append(_cells(row))
    for caption, members in groups.items():
        if members:
            parts += [caption, table(_HEADER, fold_repeated_keys(members))]
    return blocks(*parts)


def _group(key: str) -> str:
    if _CREDENTIAL_KEY.search(key):
        return _CREDENTIALS
    return _DURATIONS if key.endswith("Seconds") else ""


def _cells(row: Row) -> tuple[str, ...]:
    reload = "yes" if is_reloadable(row.key) else "no"
    return f"`{row.key}`", row.type, _default(row), reload, link_pages(row.schema["description"])


def _default(row: Row) -> str:
    if row.required:
        return "required"
    return "unset" if row.schema["default"] is None else f"`{literal(row.schema['default'])}`"
