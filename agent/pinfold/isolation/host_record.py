"""The file that stores the host's original CPU settings, so that host isolation can be undone."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Any

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file, sync_directory
from pinfold.errors import AgentError
from pinfold.isolation.rules.cpus import Key, OriginalHostAffinities, SavedAffinity
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.cpuset import CPUSet

NAME = file_names.HOST_ISOLATION
_SCHEMA = 1
_MAX_BYTES = 64 << 20


class HostRecordError(AgentError):
    """The file that stores the host's original CPU settings cannot be read or saved."""

    hint = "check the state directory's permissions and free space; until this is fixed, no further host settings are restricted"


class DamagedHostRecordError(HostRecordError):
    """The file that stores the host's original CPU settings is corrupt, so these settings are lost."""

    hint = "reboot to restore the host's original CPU settings; pods are not affected"


class HostRecordFile:
    """The file that stores the host's original CPU settings. It exists only while there are settings to restore."""

    def __init__(self, directory: Path, boot_id: str, files: FileOps | None = None) -> None:
        self.path = directory / NAME
        self._boot_id = boot_id
        self._files = files or FileOps()

    def exists(self) -> bool:
        return self._files.exists(self.path)

    def load(self) -> OriginalHostAffinities:
        """Return the saved original settings. The result is empty if the file is missing or from another boot.

        Raises HostRecordError.
        """
        try:
            found = json.loads(read_first_bytes(self._files, self.path, _MAX_BYTES))
            is_current, schema = found["bootId"] == self._boot_id, found["schema"]
            if not is_current or schema == _SCHEMA:
                return _decode_record(found) if is_current else OriginalHostAffinities()
        except FileNotFoundError:
            return OriginalHostAffinities()
        except OSError as error:
            raise HostRecordError(f"{self.path}: {error.strerror}") from error
        except (AgentError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
            raise DamagedHostRecordError(f"{self.path} is damaged, so the original values are lost") from error
        hint = "use the pinfold version that wrote this file, or reboot"
        raise HostRecordError(f"{self.path}: has schema {schema!r:.20}, expected {_SCHEMA}", hint=hint)

    def save(self, record: OriginalHostAffinities) -> None:
        """Save the original settings durably.

        Raises HostRecordError on failure, leaving either the old or the new content in the file.
        """
        try:
            if record != OriginalHostAffinities():
                replace_file(self._files, self.path, json.dumps(self._encode(record)).encode())
            elif self.exists():
                self._files.unlink(self.path)
            sync_directory(self._files, self.path.parent)
        except OSError as error:
            raise HostRecordError(f"{self.path}: {error.strerror}") from error

    def _encode(self, record: OriginalHostAffinities) -> dict[str, Any]:
        to_text = cache(CPUSet.__str__)  # hundreds of IRQs have the same CPUs
        saved = [
            {
                "part": part,
                "name": name,
                "original": to_text(each.original),
                "written": sorted(map(to_text, each.written)),
            }
            for (part, name), each in record.saved.items()
        ]
        bans = {pid: str(cpus) for pid, cpus in record.bans.items()}
        return {"schema": _SCHEMA, "bootId": self._boot_id, "saved": saved, "irqs": record.irqs, "bans": bans}


def _decode_record(document: Any) -> OriginalHostAffinities:
    return OriginalHostAffinities(
        {
            _decode_key(each): SavedAffinity(
                CPUSet.parse(each["original"]), frozenset(map(CPUSet.parse, each["written"]))
            )
            for each in document["saved"]
        },
        {name: tuple(map(str, handlers)) for name, handlers in document["irqs"].items()},
        {int(pid): CPUSet.parse(cpus) for pid, cpus in document["bans"].items()},
    )


def _decode_key(entry: Any) -> Key:
    path = PurePosixPath(entry["name"])
    if path.is_absolute() or ".." in path.parts:
        raise ValueError("the setting name must be a relative path without '..'")
    return IsolationTarget(entry["part"]), entry["name"]
