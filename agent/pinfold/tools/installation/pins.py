"""Updates and removes what `pinfold pin`, `pinfold exec` and `pinfold host-services` have added to a host.

No process is stopped. Everything is found by its name or its header comment, so neither the agent nor its state
is needed. A running process stays in its cgroup, which loses its limits.
"""

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path, PurePosixPath

from pinfold.checkpoints.files import FileOps, replace_file
from pinfold.enforcement.cgroups.errors import CgroupBusyError, CgroupGoneError, NoControllerError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.pin_slices import PERSISTENT_PROPERTIES
from pinfold.enforcement.rules.systemd_units import exec_slice, unit_of
from pinfold.isolation import service_drop_ins
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from pinfold.model.cpuset import MAX_CPUS
from pinfold.pins.exec_cgroups import PARENT, ExecCgroups
from pinfold.pins.inhibitor_links import inhibitor_path
from pinfold.pins.services import PIN_MARK, drop_in_path, format_drop_in, list_pinned_services, read_drop_in_slice
from pinfold.policies.pods.host_workloads import uid_of_workload_slice
from pinfold.tools.installation.host import ONLY_THIS_UNIT, UNIT_DIRECTORY, Host, Step, deletions, read_text

_PROPERTY_DIRECTORIES = (PERSISTENT_PROPERTIES, Path("/run/systemd/system.control"))
_NO_LIMITS = ("AllowedCPUs=", "AllowedMemoryNodes=", "CPUQuota=", "CPUWeight=", "MemoryMax=infinity")
_RUNS_EXEC = re.compile(r"^\s*Exec\w+=.*\bpinfold\s+exec\s", re.MULTILINE)


def delete_pin_files(host: Host, manifests: Path, parent: PurePosixPath) -> Iterator[Step]:
    """Yield the steps that delete the drop-ins, the manifests and the saved slice properties of `pinfold pin`."""
    yield from deletions(list_written_by_pin(host.path(UNIT_DIRECTORY), "*.d/*pinfold*.conf"), prune=1)
    yield from deletions(list_written_by_pin(manifests, "pin-*.yaml"))
    for directory in map(host.path, _PROPERTY_DIRECTORIES):
        for stem in dict.fromkeys(exec_slice(each).stem for each in (parent, PARENT)):
            slices = sorted(
                each for each in directory.glob(f"{stem}-pin.*.slice.d") if uid_of_workload_slice(each.stem)
            )
            yield from deletions(slices, prune=1)
            yield from deletions([directory / f"{stem}.slice.d/50-CPUWeight.conf"], prune=2)


def add_inhibitor_checks(host: Host, state_directory: Path) -> bool:
    """Update the drop-ins that lack the check, and return whether there were any. Raises OSError."""
    is_changed = False
    for service in list_pinned_services(host.path(UNIT_DIRECTORY)):
        path = host.path(UNIT_DIRECTORY) / drop_in_path(service)
        slice_name = read_drop_in_slice(path)
        if slice_name and read_text(path) == format_drop_in(slice_name, ""):  # otherwise it is current, or edited
            inhibitor = inhibitor_path(state_directory, uid_of_workload_slice(slice_name))
            replace_file(FileOps(), path, format_drop_in(slice_name, str(inhibitor)).encode(), 0o644)
            is_changed = True
    return is_changed


def list_written_by_pin(directory: Path, pattern: str) -> list[Path]:
    """Return the matching files that have the header comment of `pinfold pin`."""
    return [path for path in sorted(directory.glob(pattern)) if read_text(path).startswith(PIN_MARK)]


def find_host_service_drop_ins(host: Host) -> list[Path]:
    """Return the files that `pinfold host-services --apply` has written."""
    paths = (host.path("/etc/systemd") / name for name in service_drop_ins.every_path())
    return [path for path in paths if read_text(path).startswith(service_drop_ins.MARK)]


def unconfine_host_services(host: Host, hierarchy: Hierarchy, drop_ins: Sequence[Path]) -> Iterator[Step]:
    """Yield the steps that systemd omits when it is reloaded after these drop-ins of `pinfold host-services` were deleted."""
    names = [path.parent.stem for path in drop_ins]
    yield from widen_host_units(host, hierarchy, [name for name in names if name in service_drop_ins.HOST_UNITS])
    if "system.conf" in names and host.runs_systemd:
        yield Step("let new services use all CPUs", partial(_reset_manager_affinity, host))


def widen_host_units(host: Host, hierarchy: Hierarchy, units: Iterable[str]) -> Iterator[Step]:
    """Yield the steps that give top-level units all CPUs, unless they set `AllowedCPUs=`.

    The kernel does not let systemd clear the cpuset of a cgroup with processes.
    """
    for unit in units:
        if hierarchy.version == 2 and hierarchy.exists(PurePosixPath(unit)):
            yield Step(f"let {unit} use all CPUs", partial(_widen_host_unit, host, hierarchy, unit))


def _widen_host_unit(host: Host, hierarchy: Hierarchy, unit: str) -> None:
    with suppress(CgroupGoneError, NoControllerError):
        if hierarchy.observe(PurePosixPath(unit)).cpus and not host.unit_property(unit, "AllowedCPUs"):
            hierarchy.write(PurePosixPath(unit), Settings(cpus=hierarchy.read_effective_cpuset(PurePosixPath())[0]))


def _reset_manager_affinity(host: Host) -> None:
    os.sched_setaffinity(1, range(MAX_CPUS))
    host.reload_systemd()  # applies the administrator's own CPUAffinity=, if there is one


def find_workload_cgroups(hierarchy: Hierarchy, parent: PurePosixPath) -> list[PurePosixPath]:
    """Return the cgroups of `pinfold pin` and `pinfold exec`, parents first. Raises CgroupError."""
    found, top = list(ExecCgroups(hierarchy, parent).find().values()), exec_slice(parent)
    if hierarchy.version == 2 and hierarchy.exists(top):
        found += [top / name for name in hierarchy.children(top) if uid_of_workload_slice(name)]
    return sorted(set(found))


def lift_limits(host: Host, hierarchy: Hierarchy, group: PurePosixPath) -> None:
    """Remove the cpuset, the CPU quota and the memory limit of a workload's cgroup."""
    if (unit := unit_of(group)) and host.is_active(unit):
        host.systemctl("set-property", "--runtime", "--", unit, *_NO_LIMITS)
    # For plain cgroups, and for a cpuset with processes, which the kernel does not let systemd clear.
    with suppress(CgroupGoneError, NoControllerError):
        seen, (cpus, mems) = hierarchy.observe(group), hierarchy.read_effective_cpuset(group.parent)
        settings = Settings(
            cpus=cpus if seen.cpus else None,
            mems=mems if seen.mems else None,
            quota_us=None if seen.quota_us in (None, NO_LIMIT) else NO_LIMIT,
            memory_bytes=None if seen.memory_bytes in (None, NO_LIMIT) else NO_LIMIT,
        )
        hierarchy.write(group, settings)


def stop_slices(host: Host, groups: Sequence[PurePosixPath]) -> None:
    """Stop the slices that have no transient units, such as containers. Their services keep running.

    This must precede the reload that moves the services' configuration out of these slices. Otherwise systemd would disable
    the controllers in the slices, and the services would lose their own limits until they restart.

    groups: parents first.
    """
    for group in reversed(groups):
        if group.suffix == ".slice" and host.is_active(group.name):
            members = filter(host.is_active, host.unit_property(group.name, "RequiredBy").split())
            if not any(each.endswith(".slice") or host.unit_property(each, "Transient") == "yes" for each in members):
                host.systemctl("stop", ONLY_THIS_UNIT, "--", group.name)


def remove_empty_cgroups(host: Host, hierarchy: Hierarchy, groups: Sequence[PurePosixPath]) -> None:
    """Remove the cgroups that have neither processes nor an active unit."""
    for group in reversed(groups):
        with suppress(CgroupBusyError, CgroupGoneError):
            if not hierarchy.list_pids(group) and not (unit_of(group) and host.is_active(group.name)):
                hierarchy.remove(group)


def find_units_that_run_exec(host: Host) -> list[str]:
    """Return the administrator's units whose commands use `pinfold exec`."""
    units = host.path(UNIT_DIRECTORY)
    files = (*units.glob("*.service"), *units.glob("*.service.d/*.conf"))
    names = (path.relative_to(units).parts[0] for path in files if _RUNS_EXEC.search(read_text(path)))
    return sorted({name.removesuffix(".d") for name in names})
