"""Finds the configuration files, and the files beside them that look like configuration but are not read."""

import os
import re
from dataclasses import dataclass
from pathlib import Path

from pinfold.config.yaml_file import ConfigError
from pinfold.support.file_types import exists, is_dir

DROP_IN_DIRECTORY = "config.d"
TRIAL_SETTINGS = f"{DROP_IN_DIRECTORY}/directory.yaml"  # written by `pinfold run --directory`
_CONFIG_LIKE = re.compile(r"[^.]+|.*\.(ya?ml(\.txt)?|ymal|yam|yal|json|toml|conf|config|cfg|ini)", re.I | re.DOTALL)
_NOT_CONFIG = re.compile(r"[.#].*|.*~|(readme|license|notes)(\..*)?", re.I | re.DOTALL)


@dataclass(frozen=True, slots=True)
class ConfigFiles:
    """The files of a configuration."""

    read: tuple[Path, ...]  # in order of increasing precedence
    unread: tuple[Path, ...]  # files whose name is probably a mistake


def find_config_files(path: Path | None, default: Path, substitute: Path | None = None) -> ConfigFiles:
    """Return the main file and its drop-ins. Raises ConfigError.

    path: the main file; if None, `default` is used if it exists.
    substitute: a file to read instead of the main file.
    """
    main = path if path is not None else default
    directory = main.parent / DROP_IN_DIRECTORY
    try:
        first = [substitute or main] if substitute is not None or path is not None or exists(main) else []
        # not glob(), which treats an unreadable directory as empty
        entries = sorted(directory.iterdir()) if is_dir(directory) else []
        drop_ins = [each for each in entries if each.name.endswith(".yaml")]
        others = [each for each in entries if not each.name.endswith(".yaml") and _looks_like_config(each.name)]
        if main == default:
            others.insert(0, main.with_suffix(".yml"))
    except OSError as error:
        raise ConfigError(f"{error.filename}: {error.strerror}", hint="check the path and its permissions") from error
    # unlike Path.is_file, os.path.isfile never raises: a file that is not read must not prevent startup
    return ConfigFiles((*first, *drop_ins), tuple(filter(os.path.isfile, others)))


def _looks_like_config(name: str) -> bool:
    """Return whether a file name suggests configuration, and not a hidden file, a backup or documentation."""
    return bool(_CONFIG_LIKE.fullmatch(name)) and not _NOT_CONFIG.fullmatch(name)
