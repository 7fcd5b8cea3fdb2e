"""The file `late_starts`, which lists the containers that have started unpinned since the last boot.

It also lists the containers that pinfold has restarted for that reason, the init containers that started pinned, and the
containers whose threads have not followed their cpuset. The file is needed because the kernel shows only the current cpuset.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file
from pinfold.errors import AgentError
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import CPUListError, CPUSet
from pinfold.reconcile.late_starts import LatePinnedContainers

_SCHEMA = 2  # schema 1 has no `threadsBehind`, and may have no `pinnedInits`
_MAX_BYTES = 4 << 20


class LateStartsError(AgentError):
    """The `late_starts` file is unreadable or damaged."""

    hint = "the record of containers that started unpinned is lost; restart any such containers manually"


class LateStartsFile:
    """The `late_starts` file in the state directory."""

    def __init__(self, directory: Path, files: FileOps, boot_id: str) -> None:
        self.path = directory / file_names.LATE_STARTS
        self._files = files
        self._boot_id = boot_id

    def load(self) -> LatePinnedContainers:
        """Return the recorded containers; empty if the file is missing or from another boot. Raises LateStartsError."""
        try:
            found = json.loads(read_first_bytes(self._files, self.path, _MAX_BYTES))
            if found["bootId"] != self._boot_id:
                return LatePinnedContainers()
            if found["schema"] not in (1, _SCHEMA):
                raise LateStartsError(f"{self.path}: has schema {found['schema']!r:.20}, expected {_SCHEMA}")
            return LatePinnedContainers(
                _decode_instances(found["running"]),
                frozenset(ContainerCgroup(str(uid), str(name)) for uid, name in found["restarted"]),
                _decode_instances(found.get("pinnedInits", ())),
                {
                    ContainerCgroup(str(uid), str(name), str(instance)): CPUSet.parse(str(cpus))
                    for uid, name, instance, cpus in found.get("threadsBehind", ())
                },
            )
        except FileNotFoundError:
            return LatePinnedContainers()
        except OSError as error:
            raise LateStartsError(f"{self.path}: {error.strerror}") from error
        except (ValueError, LookupError, TypeError, RecursionError, CPUListError) as error:
            raise LateStartsError(f"{self.path}: file is damaged") from error

    def save(self, containers: LatePinnedContainers) -> None:
        """Replace the file atomically. Raises OSError."""
        content = {
            "schema": _SCHEMA,
            "bootId": self._boot_id,
            "running": sorted((key.pod, key.container, key.instance) for key in containers.running),
            "restarted": sorted((key.pod, key.container) for key in containers.restarted),
            "pinnedInits": sorted((key.pod, key.container, key.instance) for key in containers.pinned_inits),
            "threadsBehind": sorted(
                (key.pod, key.container, key.instance, str(cpus)) for key, cpus in containers.behind.items()
            ),
        }
        replace_file(self._files, self.path, json.dumps(content).encode())


def _decode_instances(rows: Iterable[Iterable[object]]) -> frozenset[ContainerCgroup]:
    return frozenset(ContainerCgroup(str(uid), str(name), str(instance)) for uid, name, instance in rows)
