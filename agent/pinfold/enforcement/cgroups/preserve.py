"""Restores the cgroup settings that systemd resets when it applies one property of a unit, or reloads.

systemd then rewrites every file that it manages from the unit's properties (cgroup_context_apply). That discards values
that were written directly, such as the kubelet's exact CFS quota, of which systemd stores only whole percents.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from pinfold.enforcement.cgroups.files import CgroupFiles
from pinfold.enforcement.rules.systemd_units import files_to_restore, other_managed_files
from pinfold.model.cgroup_settings import Settings


@contextmanager
def preserve_other_settings(
    files: CgroupFiles, directory: str, changing: Settings, has_other_writer: Callable[[], bool]
) -> Iterator[None]:
    """Read a cgroup's settings before the block, and write back those that changed during it.

    changing: the settings that the block is meant to change.
    has_other_writer: returns whether another program may have changed the settings on purpose meanwhile.
    """

    def read() -> dict[str, str]:
        found = {}
        for name in other_managed_files(changing):
            with suppress(OSError):  # the controller is disabled, or the kernel lacks the file
                found[name] = files.read(f"{directory}/{name}")
        return found

    before = read()
    yield
    if (after := read()) != before:
        for name, text in files_to_restore(before, after, has_other_writer=has_other_writer()).items():
            for line in text.splitlines():
                with suppress(OSError):  # the cgroup was removed, or is mounted read-only
                    files.write(f"{directory}/{name}", line)


@contextmanager
def preserve_oom_groups(root: Path) -> Iterator[None]:
    """Set `memory.oom.group` again in the scopes that had it before the block. A daemon-reload clears it in all containers.

    No other setting is restored, because a resize could change it on purpose during a slow reload.

    root: the root of the host's file system.
    """
    grouped = []
    for directory, _, _ in (root / "sys/fs/cgroup").walk():
        with suppress(OSError):  # cgroup v1, or the scope has stopped
            if directory.name.endswith(".scope") and (path := directory / "memory.oom.group").read_text() == "1\n":
                grouped.append(path)
    try:
        yield
    finally:
        for path in grouped:
            with suppress(OSError):
                path.write_text("1\n")
