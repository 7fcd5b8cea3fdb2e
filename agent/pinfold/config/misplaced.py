"""Finds files that contain pinfold's settings, but whose name or directory keeps them from being read."""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from difflib import get_close_matches
from pathlib import Path

from pinfold.config.files import DROP_IN_DIRECTORY, TRIAL_SETTINGS
from pinfold.config.load import DEFAULT_PATH, LoadedConfig
from pinfold.config.schema import Config
from pinfold.config.yaml_file import ConfigError, read_yaml

_MAX_BYTES = 64 << 10  # larger files are lists of objects, which are slow to parse
_SET_ASIDE = re.compile(
    r"[.#].*|.*~|.*\.yaml[-._]?[0-9][-0-9]*"
    r"|.*\.yaml\.(new|default)"
    r"|(.*[-._])?(bak|backup|old|orig|save|swp|tmp|off|disabled?|example|sample|dist|fallback|dpkg|ucf|rpm[a-z]+)([-._0-9].*)?",
    re.IGNORECASE | re.DOTALL,
)


def find_misplaced_files(loaded: LoadedConfig) -> Iterator[str]:
    """Yield a warning for each such file near the main file. Backups and disabled files are not reported."""
    drop_ins = loaded.path.parent / DROP_IN_DIRECTORY
    known = {loaded.path, *loaded.files, *loaded.unread_files}
    for path in _list_nearby_files(loaded.path):
        if path not in known and _contains_settings(path):
            name = re.split(r"[.,]", path.name)[0]
            yield f"{path}: its settings have no effect, because this file is not read; move it to {drop_ins / name}.yaml"


def _list_nearby_files(main: Path) -> Iterator[Path]:
    home = main.parent
    for entry in _list_directory(home / DROP_IN_DIRECTORY):
        yield entry
        yield from _list_directory(entry)
    # Any other directory can have unrelated configurations, such as alternatives for --config.
    if main == DEFAULT_PATH or os.path.lexists(home / TRIAL_SETTINGS):
        for entry in _list_directory(home):
            yield entry
            if entry.name != DROP_IN_DIRECTORY and _resembles_drop_in_directory(entry.name):
                yield from _list_directory(entry)


def _resembles_drop_in_directory(name: str) -> bool:
    return name.endswith(".d") or bool(get_close_matches(name.lower(), [DROP_IN_DIRECTORY], cutoff=0.65))


def _list_directory(path: Path) -> list[Path]:
    with suppress(OSError):  # not a directory, or not readable
        return sorted(entry for entry in path.iterdir() if not _SET_ASIDE.fullmatch(entry.name))
    return []


def _contains_settings(path: Path) -> bool:
    with suppress(OSError, ConfigError):
        if path.is_file() and path.stat().st_size <= _MAX_BYTES:
            values, _ = read_yaml(path)
            if values.keys() <= {"queues", "sources"} and "queues" in values:  # may be for `pinfold queues serve`
                queues = values["queues"]
                return path.parent.name == DROP_IN_DIRECTORY or (isinstance(queues, dict) and "enabled" in queues)
            return bool(values) and values.keys() <= Config.model_fields.keys()
    return False
