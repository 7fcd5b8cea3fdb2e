"""The host that pinfold is installed on: its files and its systemd."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from pinfold.config.process_owner import is_root_process
from pinfold.enforcement.cgroups.preserve import preserve_oom_groups
from pinfold.errors import AgentError
from pinfold.startup.other_managers import find_agent_pids

UNIT = "pinfold.service"
BOOT_UNIT = "pinfold-boot.service"
PLUGIN_UNIT = "pinfold-device-plugin.service"
UNIT_DIRECTORY = "/etc/systemd/system"
CONFIG_DIRECTORY = "/etc/pinfold"
PACKAGED_PROGRAM = "/usr/bin/pinfold"
PACKAGED_UNIT_DIRECTORY = "/usr/lib/systemd/system"
PACKAGED_UNIT = f"{PACKAGED_UNIT_DIRECTORY}/{UNIT}"
# Otherwise systemd would also stop or restart every unit that requires the named one.
ONLY_THIS_UNIT = "--job-mode=ignore-requirements"
_TIMEOUT_SECONDS = 300.0


class SystemctlError(AgentError):
    """A `systemctl` command failed."""

    hint = "check `systemctl is-system-running` and the journal"


@dataclass(frozen=True, slots=True)
class Step:
    """One change to the host.

    text: the change, in the imperative.
    apply: makes the change. Raises AgentError or OSError.
    deletes: the path, if the step deletes one.
    """

    text: str
    apply: Callable[[], object]
    deletes: Path | None = None


@dataclass(frozen=True, slots=True)
class Host:
    """A host whose files are below `root`."""

    root: Path = Path("/")

    def path(self, name: str | Path) -> Path:
        """Return the location of one of the host's absolute paths."""
        return self.root / str(name).lstrip("/")

    @property
    def is_booted(self) -> bool:
        """Whether the processes and cgroups in /proc and /sys belong to this host. In a chroot, they do not."""
        try:
            return self.path("/proc/1/root").samefile(self.root)
        except PermissionError:
            return True
        except OSError:
            return False

    @property
    def runs_systemd(self) -> bool:
        """Whether systemd is running, see sd_booted(3)."""
        return self.is_booted and self.path("/run/systemd/system").is_dir()

    def systemctl(self, *arguments: str) -> str:
        """Run systemctl and return its output. Raises SystemctlError."""
        offline = () if self.runs_systemd else (f"--root={self.root}",)
        command = ["systemctl", *offline, *arguments]
        try:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_TIMEOUT_SECONDS, check=False
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise SystemctlError(f"{' '.join(command)}: {error}") from error
        if done.returncode:
            raise SystemctlError(f"{' '.join(command)}: {done.stderr.strip()}")
        return done.stdout.strip()

    def unit_property(self, unit: str, name: str) -> str:
        """Return a property of a unit; "" if systemd is not running. Raises SystemctlError."""
        return self.systemctl("show", f"--property={name}", "--value", "--", unit) if self.runs_systemd else ""

    def is_active(self, unit: str) -> bool:
        """Return whether a unit is running, starting or stopping. Raises SystemctlError."""
        return self.unit_property(unit, "ActiveState") not in ("", "inactive", "failed")

    def reload_systemd(self) -> None:
        """Make systemd read the unit files again, if it is running. Raises SystemctlError."""
        if self.runs_systemd:
            with preserve_oom_groups(self.root):
                self.systemctl("daemon-reload")

    def list_agents(self) -> dict[int, bool]:
        """Return the PID of each running agent, and whether that agent runs in a Kubernetes pod."""
        proc = self.path("/proc")
        pids = find_agent_pids(proc) if self.is_booted else ()
        return {pid: _runs_in_pod(proc / str(pid)) for pid in pids}

    def list_enablement_links(self, unit: str = UNIT) -> list[Path]:
        """Return the links that start one of pinfold's units at boot."""
        units = self.path(UNIT_DIRECTORY)
        directories = (*sorted(units.glob(f"*.{kind}")) for kind in ("wants", "requires"))
        return [each / unit for each in directories if (each / unit).is_symlink()]


def _runs_in_pod(agent_process: Path) -> bool:
    cgroup = read_text(agent_process / "cgroup")
    return "kubepods" in cgroup and UNIT not in cgroup and is_root_process(agent_process)


def deletions(paths: Iterable[Path], prune: int = 0) -> Iterator[Step]:
    """Yield a step for each of these files or directories that exists.

    prune: how many levels of parent directories are also deleted if they become empty.
    """
    for path in paths:
        if os.path.lexists(path):
            yield Step(f"delete {path}", partial(delete, path, prune), deletes=path)


def delete(path: Path, prune: int = 0) -> None:
    """Delete a file or a directory tree, without following links. Raises OSError."""
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
    elif path.is_mount():
        for child in path.iterdir():
            delete(child)
    else:
        shutil.rmtree(path)
    with suppress(OSError):
        for parent in path.parents[:prune]:
            parent.rmdir()


def read_text(path: Path) -> str:
    """Return the text of a regular file; "" if it is missing or unreadable."""
    with suppress(OSError):
        if path.is_file():
            return path.read_text(encoding="utf-8", errors="replace")
    return ""


def read_link(path: Path) -> str:
    """Return the target of a symbolic link; "" for any other path."""
    with suppress(OSError):
        return str(path.readlink())
    return ""


def replace_link(path: Path, target: str) -> None:
    """Atomically make `path` a symbolic link. Raises OSError."""
    new = path.with_name(f".{path.name}.new")
    new.unlink(missing_ok=True)
    new.symlink_to(target)
    new.replace(path)
