"""The file `eviction_history`: the recent evictions of Kubernetes pods, so that a restart of the agent repeats none early."""

from __future__ import annotations

import json
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file
from pinfold.errors import AgentError
from pinfold.explain.rules.eviction_backoff import History, Repeats, Series
from pinfold.support.parsing.fields import Field, FieldError

_SCHEMA = 1
_MAX_BYTES = 16 << 20


class EvictionHistoryError(AgentError):
    """The `eviction_history` file cannot be read or written."""

    hint = "an eviction that has not helped may be repeated early; check the disk"


def load_history(directory: Path, files: FileOps) -> History:
    """Return the saved history. Raises EvictionHistoryError."""
    path, history = directory / file_names.EVICTION_HISTORY, {}
    try:
        root = Field(json.loads(read_first_bytes(files, path, _MAX_BYTES)))
        if (schema := root["schema"].integer()) != _SCHEMA:
            raise root["schema"].error(f"is {schema}, but this version supports only {_SCHEMA}")
        for entry in root["series"].elements():
            series = Series(entry["namespace"].text(), entry["prefix"].text(), bool(entry["hasRun"].boolean()))
            uids = frozenset(uid.text() for uid in entry["earlierUIDs"].elements())
            history[series] = Repeats(entry["count"].count(1), entry["lastSeconds"].number(), uids)
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, RecursionError, FieldError) as error:
        raise EvictionHistoryError(f"{path} cannot be used: {error}") from error
    return history


def save_history(directory: Path, files: FileOps, history: History) -> None:
    """Replace the file. Raises EvictionHistoryError."""
    path = directory / file_names.EVICTION_HISTORY
    entries = [
        {
            "namespace": series.namespace,
            "prefix": series.prefix,
            "hasRun": series.has_run,
            "count": repeats.count,
            "lastSeconds": repeats.last_seconds,
            "earlierUIDs": sorted(repeats.earlier_uids),
        }
        for series, repeats in history.items()
    ]
    try:
        replace_file(files, path, json.dumps({"schema": _SCHEMA, "series": entries}).encode())
    except OSError as error:
        raise EvictionHistoryError(f"{path} cannot be saved: {error.strerror}") from error
