"""Lifts the memory limits that a killed agent of release 0.10.0 has recorded in `memory_holds` (checkpoints/FORMATS.md)."""

from contextlib import suppress
from pathlib import Path, PurePosixPath

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.small_file import SmallFile
from pinfold.enforcement.cgroups.files import CgroupFiles, cgroup_and_descendants
from pinfold.errors import AgentError
from pinfold.support.parsing.fields import Field, FieldError

_UNLIMITED_BYTES = (1 << 63) - 1
_STEP_BYTES = 32 << 20  # a hold has approached its value in such steps


class MemoryHoldsError(AgentError):
    """The file `memory_holds` is damaged, or a limit in it cannot be lifted."""

    hint = "recreate the pods whose memory decrease was in progress, which may keep a lower limit, and delete the file"


def lift_memory_holds(state_directory: Path, cgroup_root: Path, cgroups: CgroupFiles) -> None:
    """Restore the limits and the OOM killers, and then delete the file. Raises MemoryHoldsError after it has tried each pod."""
    path = state_directory / file_names.MEMORY_HOLDS
    file = SmallFile(path, FileOps(), 1, MemoryHoldsError, may_be_blank=True)
    if not file.files.exists(path):
        return
    failures = []
    try:
        for _, pod in file.load(lambda root: root["pods"], Field(None)).entries():
            try:
                _lift_pod(pod, cgroup_root, cgroups)
            except (OSError, FieldError) as error:
                failures.append(f"pod {pod['name'].text()}: {error}")
        if not failures:
            path.unlink(missing_ok=True)
    except (OSError, ValueError, FieldError) as error:
        failures.append(str(error))
    if failures:
        raise MemoryHoldsError(f"the memory limits in {path} are not lifted: {'; '.join(failures)}")


def _lift_pod(pod: Field, root: Path, cgroups: CgroupFiles) -> None:
    holds = sorted(pod["holds"].elements(), key=lambda hold: hold["container"].text())  # the pod's own limit first
    has_disabled_oom_killer = False
    for hold in holds:
        is_v1 = hold["cgroupVersion"].count() == 1
        has_disabled_oom_killer |= is_v1
        file = f"{_locate(root, hold['directory'])}/{'memory.limit_in_bytes' if is_v1 else 'memory.high'}"
        original_bytes, held_bytes = hold["originalBytes"].count(), hold["heldBytes"].count()
        with suppress(FileNotFoundError):
            found = cgroups.read(file)
            # Any other value is a later one of the kubelet, or of systemd.
            if found != "max" and int(found) in range(held_bytes, original_bytes, _STEP_BYTES):
                cgroups.write(file, "max" if original_bytes == _UNLIMITED_BYTES else str(original_bytes))
    if has_disabled_oom_killer:  # only now, or a program that waits at a hold would be killed
        without_oom_killer = [_locate(root, each) for each in pod["withoutOOMKiller"].elements()]
        for directory in cgroup_and_descendants(_locate(root, pod["directory"]), cgroups):
            if directory not in without_oom_killer:
                with suppress(FileNotFoundError):
                    cgroups.write(f"{directory}/memory.oom_control", "0")


def _locate(root: Path, directory: Field) -> str:
    path = PurePosixPath(directory.text())
    if path.is_absolute() or ".." in path.parts or not path.parts:
        raise directory.error("is not a path below the cgroup root")
    return str(root / path)
