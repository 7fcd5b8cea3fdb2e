"""Ends the cgroup v2 controllers that systemd has enabled only for pinfold."""

import os
from contextlib import ExitStack, suppress
from pathlib import Path, PurePosixPath

from pinfold.tools.installation.host import UNIT, Host, read_text

_SUBTREE_CONTROL = "cgroup.subtree_control"


def release_controllers(host: Host, mount: Path, top: PurePosixPath, *, masks_unit: bool) -> None:
    """Make systemd disable the controllers that no unit needs. Raises SystemctlError or OSError.

    top: the parent slice of the pins.
    masks_unit: the agent's unit still exists. When the package's files are gone, nothing can restore affinities.
    """
    with ExitStack() as masks:
        if masks_unit and not os.path.lexists(mask := host.path(f"/run/systemd/system/{UNIT}")):
            mask.symlink_to(os.devnull)
            masks.callback(mask.unlink)
        host.reload_systemd()
        _disable_unused_controllers(host, mount, top)
        host.reload_systemd()  # also because systemd 252 disables them one level of the hierarchy at a time


def _disable_unused_controllers(host: Host, mount: Path, top: PurePosixPath) -> None:
    """Disable those controllers in the stopped slices that system.slice has disabled.

    A service stays in the cgroup of its stopped slice until it restarts. systemd no longer manages that cgroup, and the
    kernel keeps a controller enabled in the root while any cgroup uses it. The service is configured for system.slice again,
    so that slice shows which controllers its own settings need.
    """
    needed = set(read_text(mount / "system.slice" / _SUBTREE_CONTROL).split())
    pins = [path.relative_to(mount) for path in sorted((mount / top).glob("*.slice"))]
    for group in (*pins, top, *top.parents[:-1]):
        path = mount / group / _SUBTREE_CONTROL
        unused = sorted(set(read_text(path).split()) - needed)
        if unused and not host.is_active(group.name):
            for name in unused:
                with suppress(OSError):  # a cgroup below uses it, or the service has just left
                    path.write_text(f"-{name}", encoding="ascii")
