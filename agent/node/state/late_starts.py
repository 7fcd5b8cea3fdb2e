"""The file `late_starts`: containers of this boot that started unpinned, and those that were restarted for it.

Once such a container is pinned, the kernel no longer shows how it started.
"""

from __future__ import annotations

import json
from pathlib import Path

from agent.node.state.files import FileOps, read_up_to, replace_file
from agent.policy.cgroups.late import LateStarts
from agent.policy.cgroups.names import ContainerCgroup

_SCHEMA = 1
_MAX_BYTES = 4 << 20


class LateStartsFile:
    """The file in the state `directory`. It is not flushed, because it is void after a reboot."""

    def __init__(self, directory: Path, files: FileOps, boot_id: str) -> None:
        self.path = directory / "late_starts"
        self._files = files
        self._boot_id = boot_id

    def load(self) -> LateStarts:
        """Return the content; nothing if the file is missing, damaged or from another boot."""
        try:
            found = json.loads(read_up_to(self._files, self.path, _MAX_BYTES))
            if (found["schema"], found["bootId"]) != (_SCHEMA, self._boot_id):
                return LateStarts()
            return LateStarts(
                frozenset(
                    ContainerCgroup(str(uid), str(name), str(instance)) for uid, name, instance in found["running"]
                ),
                frozenset(ContainerCgroup(str(uid), str(name)) for uid, name in found["restarted"]),
            )
        except (OSError, ValueError, LookupError, TypeError, RecursionError):
            return LateStarts()

    def save(self, late: LateStarts) -> None:
        """Raises OSError."""
        content = {
            "schema": _SCHEMA,
            "bootId": self._boot_id,
            "running": sorted((key.pod, key.container, key.instance) for key in late.running),
            "restarted": sorted((key.pod, key.container) for key in late.restarted),
        }
        replace_file(self._files, self.path, json.dumps(content).encode(), sync=False)
