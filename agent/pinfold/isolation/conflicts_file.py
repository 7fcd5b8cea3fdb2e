"""The file with the host units that share exclusive CPUs. It exists only while there are any.

Suppose that a service binds itself to CPU 6, which a pin has taken. No unit file shows that, so without this file, the service
would lack its CPU at the next boot.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.small_file import SmallFile
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.policies.host_units.conflicts import Confinement
from pinfold.support.parsing.fields import Field

_SCHEMA = 1


class ConflictsFileError(AgentError):
    """The units that share exclusive CPUs cannot be read or saved."""

    hint = "check the state directory's permissions and free space; until then, such a unit can lack its CPUs in a boot"


def load_conflicts(path: Path) -> tuple[Confinement, ...]:
    """Return the saved units; none if the file is unusable. The agent finds those that run again."""
    with suppress(ConflictsFileError):
        return _open(path).load(_decode_conflicts, ())
    return ()


def save_conflicts(path: Path, conflicts: Sequence[Confinement]) -> None:
    """Replace the file, or delete it if there are no conflicts. Raises ConflictsFileError."""
    units = [
        {"cgroup": each.cgroup, "setting": each.setting, "cpus": str(each.cpus), "last": str(each.last_cpus)}
        for each in conflicts
    ]
    try:
        if units:
            _open(path).save({"units": units})
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        raise ConflictsFileError(f"{path}: {error.strerror}") from error


def _open(path: Path) -> SmallFile:
    return SmallFile(path, FileOps(), _SCHEMA, ConflictsFileError)


def _decode_conflicts(root: Field) -> tuple[Confinement, ...]:
    return tuple(map(_decode_conflict, root["units"].elements()))


def _decode_conflict(unit: Field) -> Confinement:
    cpus, last_cpus = CPUSet.parse(unit["cpus"].text()), CPUSet.parse(unit["last"].text())
    return Confinement(unit["cgroup"].text(), unit["setting"].text(), cpus, last_cpus)
