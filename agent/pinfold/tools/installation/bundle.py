"""Copies the offline bundle's files: release/install.sh runs `python -m pinfold.tools.installation.bundle PREFIX`.

PREFIX may have an earlier bundle, or a virtual environment with pinfold. Each of its paths is replaced in one atomic step,
because an evicted service could start while the target of its link is missing (`pinfold.pins.inhibitor_links`).
"""

import ctypes
import os
import shutil
import sys
from collections.abc import Collection
from pathlib import Path

from pinfold.errors import AgentError
from pinfold.tools.installation.environment import delete_files, is_environment, list_contents

_COMMANDS = ("bin/pinfold", "bin/kubectl-pinfold")
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2  # see renameat2(2)


def install(source: Path, prefix: Path) -> None:
    """Copy the bundle's tree to `prefix`, and delete the rest of an earlier installation. Raises AgentError or OSError."""
    top = prefix.resolve()
    if (top / "lib").exists() and not is_environment(top):  # its programs could load the bundle's shared libraries
        raise AgentError(f"{prefix} has other software; use a --prefix for pinfold alone")
    earlier = list_contents(top)
    if earlier.other_programs and (top / "pyvenv.cfg").exists():
        others = ", ".join(sorted(earlier.other_programs))
        raise AgentError(f"{prefix} is also the environment of {others}, which needs its Python; use another --prefix")
    names = sorted(path.relative_to(source) for path in list_contents(source).files if os.path.lexists(path))
    staged = top / ".new"  # a full disk then leaves the earlier installation complete
    shutil.rmtree(staged, ignore_errors=True)
    try:
        _stage(source, names, staged, prefix)
        for name in reversed(names):  # site-packages before the links to it in lib, and the commands last
            _replace(top / name, staged / name)
    finally:
        shutil.rmtree(staged, ignore_errors=True)
    # Some of these paths now lead through a link to a new file. Stored links can lead through lib64.
    stale = {path.parent.resolve() / path.name for path in earlier.files}
    delete_files(top, stale - {top / name for name in names} - {top / "lib64"})


def _stage(source: Path, names: Collection[Path], staged: Path, prefix: Path) -> None:
    for name in names:
        (staged / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).copy(staged / name, follow_symlinks=False)
    for command in _COMMANDS:
        _, _, program = (staged / command).read_bytes().partition(b"\n")
        (staged / command).write_bytes(os.fsencode(f"#!{prefix}/bin/python3 -I\n") + program)
    for path in (staged / "bin").iterdir():
        path.chmod(0o755)


def _replace(path: Path, new: Path) -> None:
    """Replace a path atomically, also the directory of a virtual environment's packages with a link."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if not path.is_dir(follow_symlinks=False):
        new.replace(path)
    elif ctypes.CDLL(None, use_errno=True).renameat2(_AT_FDCWD, bytes(new), _AT_FDCWD, bytes(path), _RENAME_EXCHANGE):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(path))


if __name__ == "__main__":
    os.umask(0o022)
    try:
        install(Path(sys.prefix).resolve(), Path(sys.argv[1]))
    except (AgentError, OSError) as error:
        sys.exit(f"install.sh: {error}")
