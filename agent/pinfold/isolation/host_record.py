"""The file that stores the host's original CPU settings, so that host isolation can be undone.

It is valid only until the reboot, so it is in /run, where a full disk cannot prevent isolation.
"""

from dataclasses import replace
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Any

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.small_file import SmallFile
from pinfold.errors import AgentError
from pinfold.isolation.rules.cpus import Key, OriginalHostAffinities, SavedAffinity
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.cpuset import CPUSet
from pinfold.support.parsing.fields import Field

_SCHEMA = 2  # schema 1 lacks `wider`


class HostRecordError(AgentError):
    """The file that stores the host's original CPU settings cannot be read or saved."""

    hint = (
        "check the permissions and the free space of /run/pinfold, or reboot if a newer pinfold wrote the file; "
        "until then, no further host settings are restricted"
    )


class DamagedHostRecordError(HostRecordError):
    """The file that stores the host's original CPU settings is corrupt, so these settings are lost."""

    hint = "the host's original CPU settings are lost; reboot to restore them; pods are not affected"


class HostRecordFile:
    """The file that stores the host's original CPU settings. It exists only while there are settings to restore.

    root: the directory that contains run/.
    state_directory: is part of the file's name, so that an agent that is started by hand does not restore another's host.
    """

    def __init__(self, root: Path, state_directory: Path, boot_id: str, files: FileOps | None = None) -> None:
        owner = str(state_directory.absolute()).replace("/", "-")
        self.path = root / "run/pinfold" / f"{file_names.HOST_ISOLATION}{owner}"
        self._former_path = state_directory / file_names.HOST_ISOLATION  # of release 0.10.0, until the next save
        self._files = files or FileOps()
        self._file = SmallFile(self.path, self._files, _SCHEMA, HostRecordError, DamagedHostRecordError, boot_id)

    def exists(self) -> bool:
        return self._files.exists(self.path) or self._files.exists(self._former_path)

    def load(self) -> OriginalHostAffinities:
        """Return the saved original settings. The result is empty if the file is missing or from another boot.

        Raises HostRecordError.
        """
        path = self.path if self._files.exists(self.path) else self._former_path
        return replace(self._file, path=path).load(_decode_record, OriginalHostAffinities())

    def save(self, record: OriginalHostAffinities) -> None:
        """Save the original settings.

        Raises HostRecordError on failure, leaving either the old or the new content in the file.
        """
        try:
            obsolete = [self._former_path]
            if record != OriginalHostAffinities():
                self.path.parent.mkdir(parents=True, exist_ok=True)
                self._file.save(self._encode(record), sync=False)
            else:
                obsolete.append(self.path)
            for path in filter(self._files.exists, obsolete):
                self._files.unlink(path)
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
                "wider": sorted(map(to_text, each.wider)),
            }
            for (part, name), each in record.saved.items()
        ]
        bans = {pid: str(cpus) for pid, cpus in record.bans.items()}
        return {"saved": saved, "irqs": record.irqs, "bans": bans}


def _decode_record(root: Field) -> OriginalHostAffinities:
    document: Any = root.value
    return OriginalHostAffinities(
        {
            _decode_key(each): SavedAffinity(
                CPUSet.parse(each["original"]),
                frozenset(map(CPUSet.parse, each["written"])),
                frozenset(map(CPUSet.parse, each.get("wider", ()))),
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
