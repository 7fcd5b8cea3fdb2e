"""The file `memory_holds`: the values that a hold during a memory decrease has replaced (checkpoints/FORMATS.md).

It exists only while there are holds. It is not flushed, because only the end of all cgroups can lose an unflushed file.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file
from pinfold.enforcement.rules.memory_holds import HeldPod, MemoryHold
from pinfold.errors import AgentError
from pinfold.support.parsing.fields import Field, FieldError

_SCHEMA = 1
_MAX_BYTES = 4 << 20


class MemoryHoldsError(AgentError):
    """The `memory_holds` file is unreadable, damaged or too new."""

    hint = "recreate the pods whose memory decrease was in progress, which may keep a lower limit, and delete the file"


class MemoryHoldsFile:
    """The `memory_holds` file in the state directory."""

    def __init__(self, directory: Path, files: FileOps) -> None:
        self.path = directory / file_names.MEMORY_HOLDS
        self._files = files

    def load(self) -> dict[str, HeldPod]:
        """Return the held pods by UID. Raises MemoryHoldsError."""
        try:
            data = read_first_bytes(self._files, self.path, _MAX_BYTES)
            if not data.strip(b"\0"):  # after a power failure
                return {}
            root = Field(json.loads(data))
            if (schema := root["schema"].integer()) != _SCHEMA:
                raise root["schema"].error(f"is {schema}, but this version supports only {_SCHEMA}")
            return {uid: _decode_pod(pod) for uid, pod in root["pods"].entries()}
        except (FileNotFoundError, NotADirectoryError):
            return {}
        except (OSError, ValueError, RecursionError, FieldError) as error:
            raise MemoryHoldsError(f"{self.path} cannot be used: {error}") from error

    def save(self, pods: Mapping[str, HeldPod]) -> None:
        """Replace the file atomically, or remove it if there are no pods. Raises OSError."""
        if pods:
            content = {"schema": _SCHEMA, "pods": {uid: _encode_pod(pod) for uid, pod in pods.items()}}
            replace_file(self._files, self.path, json.dumps(content).encode(), sync=False)
        else:
            with suppress(FileNotFoundError):
                self._files.unlink(self.path)


def _encode_pod(pod: HeldPod) -> Mapping[str, object]:
    holds = [
        {
            "container": hold.container,
            "directory": hold.directory,
            "cgroupVersion": hold.cgroup_version,
            "originalBytes": hold.original_bytes,
            "heldBytes": hold.held_bytes,
        }
        for hold in pod.holds
    ]
    return {"name": pod.name, "directory": pod.directory, "withoutOOMKiller": pod.without_oom_killer, "holds": holds}


def _decode_pod(pod: Field) -> HeldPod:
    holds = tuple(
        MemoryHold(
            container=hold["container"].text(),
            directory=_decode_directory(hold["directory"]),
            cgroup_version=hold["cgroupVersion"].count(1),
            original_bytes=hold["originalBytes"].count(),
            held_bytes=hold["heldBytes"].count(),
        )
        for hold in pod["holds"].elements()
    )
    without_oom_killer = tuple(map(_decode_directory, pod["withoutOOMKiller"].elements()))
    return HeldPod(pod["name"].text(), _decode_directory(pod["directory"]), without_oom_killer, holds)


def _decode_directory(field: Field) -> str:
    path = PurePosixPath(field.text())
    if path.is_absolute() or ".." in path.parts or not path.parts:
        raise field.error("is not a path below the cgroup root")
    return str(path)
