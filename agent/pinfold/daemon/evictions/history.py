"""The file `eviction_history`: the recent evictions of Kubernetes pods, so that a restart of the agent repeats none early."""

from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.small_file import SmallFile
from pinfold.errors import AgentError
from pinfold.explain.rules.eviction_backoff import History, Repeats, Series
from pinfold.support.parsing.fields import Field

_SCHEMA = 1


class EvictionHistoryError(AgentError):
    """The `eviction_history` file cannot be read or written."""

    hint = "an eviction that has not helped may be repeated early; check the disk"


def load_history(directory: Path, files: FileOps) -> History:
    """Return the saved history. Raises EvictionHistoryError."""
    return _open(directory, files).load(_decode_history, {})


def save_history(directory: Path, files: FileOps, history: History) -> None:
    """Replace the file. Raises EvictionHistoryError."""
    file = _open(directory, files)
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
        file.save({"series": entries})
    except OSError as error:
        raise EvictionHistoryError(f"{file.path} cannot be saved: {error.strerror}") from error


def _open(directory: Path, files: FileOps) -> SmallFile:
    return SmallFile(directory / file_names.EVICTION_HISTORY, files, _SCHEMA, EvictionHistoryError)


def _decode_history(root: Field) -> History:
    history = {}
    for entry in root["series"].elements():
        series = Series(entry["namespace"].text(), entry["prefix"].text(), bool(entry["hasRun"].boolean()))
        uids = frozenset(uid.text() for uid in entry["earlierUIDs"].elements())
        history[series] = Repeats(entry["count"].count(1), entry["lastSeconds"].number(), uids)
    return history
