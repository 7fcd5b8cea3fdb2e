"""Tells root's processes from those of other users, who can give a process any name, command line and cgroup name."""

import re
from pathlib import Path

_USER_IDS = re.compile(rb"^Uid:(.*)", re.MULTILINE)  # real, effective, saved and file system; proc_pid_status(5)


def is_root_process(process: Path) -> bool:
    """Return whether all user IDs of a process are 0, which excludes a set-user-ID program that another user has started.

    A set-user-ID program that also sets its real user ID to 0 cannot be told from root's own.

    process: its directory in /proc. In a copy of /proc without user IDs, every process counts as root's.
    """
    try:
        found = _USER_IDS.search((process / "status").read_bytes())
    except FileNotFoundError:
        return process.is_dir()
    except OSError:  # it has exited, or is hidden
        return False
    return found is None or set(found[1].split()) == {b"0"}
