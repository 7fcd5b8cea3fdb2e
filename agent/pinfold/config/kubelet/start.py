"""Finds the kubelet's command line: from its process or, if it is not running, from its systemd unit."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from pinfold.config.kubelet.distributions import (
    DEFAULT_ROOT,
    DISTRIBUTIONS,
    KubeletLaunchMethod,
    KubernetesDistribution,
)
from pinfold.config.kubelet.flags import KubeletFlags, parse_kubelet_flags
from pinfold.config.kubelet.units import find_units, is_unit_enabled, path_exists, read_text
from pinfold.config.process_owner import is_root_process
from pinfold.config.yaml_file import ConfigError
lazy from pinfold.config.kubelet.launchers import resolve_kubelet_arguments

_KUBELET = "kubelet"
_EMBEDDING_PROCESSES = frozendict({name: each for each in DISTRIBUTIONS for name in each.processes})
_NESTED_PID_NAMESPACE = re.compile(r"^NSpid:\s+\d+(\s+\d+)?", re.M)


@dataclass(frozen=True, slots=True)
class KubeletCommandLine:
    """The command line of a kubelet, and where it was found."""

    origin: str  # the process or systemd unit that it was read from
    root: Path  # base directory for the kubelet's absolute paths
    cwd: Path  # base directory for the kubelet's relative paths
    runs: bool
    flags: KubeletFlags | None = None  # None if the flags are unknown
    gap: str = ""  # why some flags may be missing
    distribution: KubernetesDistribution | None = None  # None if the distribution is not recognized
    originals: Mapping[str, str] = frozendict()  # see `LaunchArguments`

    @property
    def has_all_flags(self) -> bool:
        """Whether all of the kubelet's flags are known."""
        return self.flags is not None and not self.gap

    @property
    def root_dir(self) -> str:
        """The kubelet's --root-dir."""
        return (self.flags.root_dir if self.flags is not None else "") or DEFAULT_ROOT

    def resolve_path(self, path: str) -> Path:
        """Translate a path from the kubelet's command line into one that this process can open."""
        return self.root / path.lstrip("/") if path.startswith("/") else self.cwd / path


def find_kubelet(root: Path, kubelet_root: Path) -> KubeletCommandLine | None:
    """Return the kubelet's command line from its process or systemd unit, or None if neither exists.

    root: the directory with proc/ and etc/.
    kubelet_root: the expected --root-dir, used to choose among several kubelets.
    """
    return find_running_kubelet(root / "proc", kubelet_root) or find_installed_kubelet(root, kubelet_root)


def find_running_kubelet(proc: Path, kubelet_root: Path) -> KubeletCommandLine | None:
    """Return the command line of the running kubelet whose root directory is `kubelet_root`.

    If there is none, fall back to the kubelet in the host's PID namespace. Kubelets in other PID namespaces may belong to
    other nodes on the same machine, such as kind nodes.
    """
    of_host = None
    for process, name in _list_kubelet_processes(proc):
        command_line = _read_process_command_line(process, name)
        has_other_root = False
        with suppress(OSError):  # either directory may be inaccessible
            if (process / "root" / command_line.root_dir.lstrip("/")).samefile(kubelet_root):
                return command_line
            has_other_root = True
        if of_host is None and not _is_in_nested_pid_namespace(process, default=has_other_root):
            of_host = command_line
    return of_host


def find_installed_kubelet(root: Path, kubelet_root: Path) -> KubeletCommandLine | None:
    """Return the kubelet command line from a systemd unit; None if there is no kubelet unit.

    Prefer enabled units, then units whose --root-dir is `kubelet_root`.
    """
    found = [*_read_unit_command_lines(distribution, root) for distribution in _deduplicate_distributions_by_unit()]
    return min(
        found,
        key=lambda command_line: (
            not is_unit_enabled(root, command_line.origin),
            not _is_same_file(command_line.resolve_path(command_line.root_dir), kubelet_root),
        ),
        default=None,
    )


def _list_kubelet_processes(proc: Path) -> Iterator[tuple[Path, str]]:
    names: list[str] = []
    with suppress(OSError):
        names = sorted(filter(str.isdecimal, os.listdir(proc)), key=int)  # noqa: PTH208 - thousands of entries
    for process in (proc / name for name in names):
        name = read_text(process / "comm").strip()
        if (name == _KUBELET or name in _EMBEDDING_PROCESSES) and is_root_process(process):
            yield process, name


def _is_in_nested_pid_namespace(process: Path, *, default: bool) -> bool:
    """Return whether a process is in a PID namespace nested below that of `/proc`, or `default` if this is unknown."""
    if found := _NESTED_PID_NAMESPACE.search(read_text(process / "status")):
        return found[1] is not None
    with suppress(OSError):
        return (process / "ns/pid").readlink() != (process.parent / "1/ns/pid").readlink()
    return default


def _is_same_file(path: Path, other_path: Path) -> bool:
    """Return whether two paths are accessible and refer to the same file."""
    try:
        return path.samefile(other_path)
    except OSError:
        return False


def _read_process_command_line(process: Path, name: str) -> KubeletCommandLine:
    proc, command = process.parent, read_text(process / "cmdline").split("\0")
    # Following /proc/PID/root and /proc/PID/cwd requires CAP_SYS_PTRACE, which pinfold's systemd unit lacks. The
    # fallback paths also stay valid after the process exits.
    root, cwd = (each if path_exists(each) else proc.parent for each in (process / "root", process / "cwd"))
    root = next((each for each in (proc.parent, proc / "1/root") if _is_same_file(each, root)), root)
    command_line = KubeletCommandLine(f"process {process.name}", root, cwd, True)
    if name == _KUBELET:
        flags = parse_kubelet_flags(command[1:]) if any(command) else None
        return replace(
            command_line, flags=flags, distribution=_detect_distribution(flags) if flags is not None else None
        )
    distribution = _EMBEDDING_PROCESSES[name]
    if distribution.launcher is KubeletLaunchMethod.RANCHER:  # k3s overwrites its command line, to hide the token
        units = sorted(
            _read_unit_command_lines(distribution, root), key=lambda each: not is_unit_enabled(root, each.origin)
        )
        if units:
            return replace(units[0], origin=f"{command_line.origin}, {units[0].origin}", runs=True)
        command_line = replace(
            command_line, gap=f"{distribution.name} hides its command line, and no systemd unit was found"
        )
    return _add_distribution_flags(command_line, distribution, command, {}) or command_line


def _deduplicate_distributions_by_unit() -> Iterator[KubernetesDistribution]:
    """Yield one distribution for each distinct set of systemd unit names.

    This avoids reading the same unit repeatedly, because many distributions use kubelet.service.
    """
    yield from {each.units: each for each in DISTRIBUTIONS}.values()


def _read_unit_command_lines(distribution: KubernetesDistribution, root: Path) -> Iterator[KubeletCommandLine]:
    for unit in (*find_units(root, pattern) for pattern in distribution.units):
        command_line = KubeletCommandLine(unit.name, root, root, False)
        if distribution.launcher is not KubeletLaunchMethod.DIRECT:
            program = distribution.data.rpartition("/")[2]
            if any(program in word.rpartition("/")[2] for word in unit.command):
                yield from filter(
                    None, [_add_distribution_flags(command_line, distribution, unit.command, unit.environment)]
                )
        elif (
            found := _add_distribution_flags(command_line, distribution, unit.command, {})
        ) is not None and found.flags is not None:
            yield replace(found, distribution=_detect_distribution(found.flags))
        elif unit.command:
            yield replace(command_line, gap=f"{unit.name} starts the kubelet through {unit.command[0]}")


def _add_distribution_flags(
    command_line: KubeletCommandLine,
    distribution: KubernetesDistribution,
    command: Sequence[str],
    environment: Mapping[str, str],
) -> KubeletCommandLine | None:
    try:
        launch = resolve_kubelet_arguments(distribution, command_line.root, command, environment)
    except ConfigError as error:
        return replace(command_line, gap=str(error), distribution=distribution)
    if launch is None:
        return None
    flags = parse_kubelet_flags(launch.arguments)
    return replace(command_line, flags=flags, distribution=distribution, originals=launch.originals)


def _detect_distribution(flags: KubeletFlags) -> KubernetesDistribution | None:
    """Recognize a distribution by the paths in its kubelet's command line."""
    paths = (flags.config, flags.config_dir, flags.root_dir)
    for each in DISTRIBUTIONS:
        if (each.config and each.config == flags.config) or (
            each.data and any(p.startswith(f"{each.data}/") for p in paths)
        ):
            return each
    return None
