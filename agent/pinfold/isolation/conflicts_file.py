"""The file with the host units that share exclusive CPUs. It exists only while there are any.

Suppose that a service binds itself to CPU 6, which a pin has taken. No unit file shows that, so without this file, the service
would lack its CPU at the next boot.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pinfold.checkpoints.files import FileOps, replace_file
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.policies.host_units.conflicts import Confinement

_SCHEMA = 1


class ConflictsFileError(AgentError):
    """The units that share exclusive CPUs cannot be saved."""

    hint = "check the state directory's permissions and free space; until then, such a unit can lack its CPUs in a boot"


def load_conflicts(path: Path) -> tuple[Confinement, ...]:
    """Return the saved units; none if the file is unusable. The agent finds those that run again."""
    with suppress(OSError, AgentError, ValueError, LookupError, TypeError, AttributeError):
        document = json.loads(path.read_bytes())
        return tuple(
            Confinement(str(each["cgroup"]), each["setting"], CPUSet.parse(each["cpus"]), CPUSet.parse(each["last"]))
            for each in (document["units"] if document["schema"] == _SCHEMA else ())
        )
    return ()


def save_conflicts(path: Path, conflicts: Sequence[Confinement]) -> None:
    """Replace the file, or delete it if there are no conflicts. Raises ConflictsFileError."""
    units = [
        {"cgroup": each.cgroup, "setting": each.setting, "cpus": str(each.cpus), "last": str(each.last_cpus)}
        for each in conflicts
    ]
    try:
        if units:
            replace_file(FileOps(), path, json.dumps({"schema": _SCHEMA, "units": units}).encode())
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        raise ConflictsFileError(f"{path}: {error.strerror}") from error
