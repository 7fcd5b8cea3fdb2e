"""Reads single keys from configuration files that may be invalid, or belong to another version of pinfold."""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

from pinfold.config.files import find_config_files
from pinfold.config.yaml_file import ConfigError, read_yaml


def read_keys(path: Path, keys: Collection[str]) -> dict[str, Any]:
    """Return the unvalidated value of each dotted key that the main file or a drop-in sets. Unreadable files are skipped."""
    files: tuple[Path, ...] = ()
    with suppress(ConfigError):
        files = find_config_files(None, path).read
    values: dict[str, Any] = {}
    for file in filter(os.path.isfile, files):  # opening a pipe would block
        with suppress(ConfigError):
            document, _ = read_yaml(file)
            values |= {key: each for key in keys if (each := _look_up(document, key)) is not None}
    return values


def _look_up(document: Any, key: str) -> Any:
    for step in key.split("."):
        document = document.get(step) if isinstance(document, dict) else None
    return document
