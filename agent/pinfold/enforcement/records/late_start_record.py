"""The file `late_starts`, which lists the containers that have started unpinned since the last boot.

It also lists the containers that pinfold has restarted for that reason, the init containers that started pinned, and the
containers whose threads have not followed their cpuset. The file is needed because the kernel shows only the current cpuset.
"""

from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.small_file import SmallFile
from pinfold.errors import AgentError
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.reconcile.late_starts import LatePinnedContainers
from pinfold.support.parsing.fields import Field

_SCHEMA = 2  # schema 1 has no `threadsBehind`, and may have no `pinnedInits`


class LateStartsError(AgentError):
    """The `late_starts` file is unreadable or damaged."""

    hint = "the record of containers that started unpinned is lost; restart any such containers manually"


class LateStartsFile:
    """The `late_starts` file in the state directory."""

    def __init__(self, directory: Path, files: FileOps, boot_id: str) -> None:
        self.path = directory / file_names.LATE_STARTS
        self._file = SmallFile(self.path, files, _SCHEMA, LateStartsError, boot_id=boot_id)

    def load(self) -> LatePinnedContainers:
        """Return the recorded containers; empty if the file is missing or from another boot. Raises LateStartsError."""
        return self._file.load(_decode_containers, LatePinnedContainers())

    def save(self, containers: LatePinnedContainers) -> None:
        """Replace the file atomically. Raises OSError."""
        content = {
            "running": sorted((key.pod, key.container, key.instance) for key in containers.running),
            "restarted": sorted((key.pod, key.container) for key in containers.restarted),
            "pinnedInits": sorted((key.pod, key.container, key.instance) for key in containers.pinned_inits),
            "threadsBehind": sorted(
                (key.pod, key.container, key.instance, str(cpus)) for key, cpus in containers.behind.items()
            ),
        }
        self._file.save(content)


def _decode_containers(root: Field) -> LatePinnedContainers:
    return LatePinnedContainers(
        _decode_instances(root["running"]),
        frozenset(ContainerCgroup(uid, name) for uid, name in _decode_rows(root["restarted"])),
        _decode_instances(root.get("pinnedInits")),
        {
            ContainerCgroup(uid, name, instance): CPUSet.parse(cpus)
            for uid, name, instance, cpus in _decode_rows(root.get("threadsBehind"))
        },
    )


def _decode_instances(rows: Field) -> frozenset[ContainerCgroup]:
    return frozenset(ContainerCgroup(uid, name, instance) for uid, name, instance in _decode_rows(rows))


def _decode_rows(rows: Field) -> list[list[str]]:
    return [[each.text() for each in row.elements()] for row in rows.elements()]
