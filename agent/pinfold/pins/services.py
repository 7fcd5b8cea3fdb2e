"""Checks whether `pinfold pin` can pin a systemd service, and locates the drop-in that sets the service's slice."""

import os
import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups import realtime
from pinfold.enforcement.cgroups.files import KernelCgroupFiles, cgroup_and_descendants, parse_counters
from pinfold.enforcement.cgroups.limits import describe_unit_remedy, read_unit_limits
from pinfold.enforcement.cgroups.pin_slices import delete_properties
from pinfold.enforcement.cgroups.systemd.client import SystemdBus, SystemdError
from pinfold.enforcement.cgroups.usage import read_resident_memory
from pinfold.enforcement.rules.memory_reclaim import subtract_cache
from pinfold.enforcement.rules.pin_limits import (
    MEMORY_HIGH,
    MEMORY_LIMIT,
    MEMORY_MAX,
    Size,
    format_limits,
    lower_limits,
)
from pinfold.enforcement.rules.systemd_units import NO_SETS, properties_of
from pinfold.errors import BadInputError
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from pinfold.model.pod import MEMORY, Pod
from pinfold.model.problems import Problem, advise
from pinfold.pins.formats.unit_files import unit_cgroup
from pinfold.policies.go_text import print_bytes
from pinfold.policies.pods.host_workloads import (
    detect_container_engine,
    is_template,
    loadable_unit,
    systemd_service_for_pod,
    uid_of_workload_slice,
)
from pinfold.topology.discovery import hugepages_name
lazy from pinfold.pins.rules.slice_copies import advise_on_loss
lazy from pinfold.pins.rules.slice_settings import (
    Move,
    SettingGroup,
    find_lost,
    format_settings,
    grows_beyond_limit,
    list_inherited,
)
lazy from pinfold.pins.slice_settings import UnitFileError, list_running_units, read_move, read_unpinned_slice

PIN_MARK = "# Written by `pinfold pin`; `pinfold unpin` removes it."  # the first line of its files
_NAME = re.compile(r"[A-Za-z0-9:_.\\-]+(?:@[A-Za-z0-9:_.@\\-]*)?\.service", re.ASCII)  # systemd.unit(5)
_MAX_NAME = 255
_OTHER_TYPES = (".socket", ".timer", ".target", ".slice", ".mount", ".automount", ".path", ".swap", ".device")
_TRIGGERS = (".socket", ".timer", ".path")
_OWN_PLACEMENT = ("CPUAffinity", "AllowedCPUs", "AllowedMemoryNodes", "NUMAMask")
_ENGINE_SLICES = frozendict(
    {"system.slice": "Docker or systemd-run", "machine.slice": "Podman, libvirt or systemd-nspawn"}
)
_REALTIME_POLICIES = frozendict({os.SCHED_FIFO: "fifo", os.SCHED_RR: "rr"})
_LISTED_INSTANCES = 3
_MIB = 1 << 20
_HUGE_MAPPING = re.compile(r"^(\w+) .* file=(\S+) huge( .*) kernelpagesize_kB=(\d+)$", re.MULTILINE)  # numa(7)
_FILES = KernelCgroupFiles()
_DROP_IN = "zz-pinfold.conf"  # drop-ins apply in lexical order, and `systemctl edit` writes override.conf


class ServiceError(BadInputError):
    """The systemd unit cannot be pinned."""


def normalize_service_name(text: str) -> str:
    """Return the full name of a service or template; as with systemctl, ".service" is optional. Raises ServiceError."""
    if text.endswith(".scope"):
        raise ServiceError(f"{text} is a scope, which cannot move to another slice", hint=_hint_for_scope(text))
    if text.endswith(_OTHER_TYPES):
        raise ServiceError(f"{text} is not a service", hint="specify the .service unit that runs the program")
    name = text if text.endswith(".service") else f"{text}.service"
    if len(name) > _MAX_NAME or not _NAME.fullmatch(name):
        hint = "copy the name from `systemctl list-units --all`, and quote it if it contains a backslash"
        raise ServiceError(f"{text[:_MAX_NAME]!r} is not a valid unit name", hint=hint)
    return name


def _hint_for_scope(scope: str) -> str:
    if re.match(r"machine-(qemu|lxc|ch)", scope):
        return (
            "for a libvirt guest, run `pinfold pin --container NAME`, add "
            "<resource><partition>/pinfold/pin.NAME</partition></resource> with `virsh edit`, "
            "then shut down and start the guest; see `pinfold docs systemd`"
        )
    return (
        "run `pinfold pin --container NAME`, and start the workload again in the slice that it prints: "
        "with --cgroup-parent for Podman or Docker, or with --slice for systemd-run or systemd-nspawn"
    )


def resolve_service_alias(bus: SystemdBus, name: str) -> str:
    """Resolve a service name or alias to the service's primary name. Raises SystemdError."""
    primary = str(bus.get_unit_property(loadable_unit(name), "Unit", "Id"))
    return f"{primary.partition('@')[0]}@.service" if is_template(name) else primary


def find_service_to_pin(bus: SystemdBus, text: str) -> str:
    """Return the primary name of the service that the user has named. Raises ServiceError or SystemdError.

    The result is a template only if a socket starts an instance for every connection (`Accept=yes`).
    """
    stem = text.rpartition(".")[0]
    if text.endswith(_TRIGGERS) and _NAME.fullmatch(f"{stem}.service") and not stem.endswith("@"):
        started = (
            [f"{stem}@.service"]
            if text.endswith(".socket") and _accepts_connections(bus, stem)
            else bus.get_unit_property(text, "Unit", "Triggers")
        )
        if started:
            raise ServiceError(f"{text} is not a service", hint=f"pin the service that it starts: {started[0]}")
    service = resolve_service_alias(bus, normalize_service_name(text))
    prefix, is_instance, _ = service.partition("@")
    per_connection = bool(is_instance) and _accepts_connections(bus, prefix)
    if is_template(service) and not per_connection:
        running = bus.list_active_units(f"{prefix}@*.service")
        example = ", ".join(running[:_LISTED_INSTANCES]) or f"{prefix}@NAME.service"
        raise ServiceError(f"{service} is a template", hint=f"specify an instance, such as {example}")
    if per_connection and not is_template(service):
        raise ServiceError(
            f"{prefix}.socket starts a new instance for every connection (Accept=yes)",
            hint=f"pin {prefix}@.service, so that all instances share the allocation",
        )
    return service


def _accepts_connections(bus: SystemdBus, prefix: str) -> bool:
    """Return whether PREFIX.socket starts an instance of PREFIX@.service for every connection."""
    return "@" not in prefix and bool(bus.get_unit_property(f"{prefix}.socket", "Socket", "Accept"))


def check_pinnable(bus: SystemdBus, service: str) -> None:
    """Raise ServiceError if the service does not exist, or has settings that conflict with pinning."""
    quoted, unit = shlex.quote(service), loadable_unit(service)
    if (state := bus.get_unit_property(unit, "Unit", "LoadState")) == "not-found":
        hint = "see `systemctl list-unit-files --type=service`; for a Podman or Docker container, add --container"
        raise ServiceError(f"unit {service} not found", hint=hint)
    if state != "loaded":
        raise ServiceError(f"unit {service} is not loaded: {state}", hint=f"see `systemctl status {quoted}`")
    if bus.get_unit_property(unit, "Unit", "Transient"):
        hint = "run `pinfold pin --container NAME`, and pass the slice that it prints to `systemd-run --slice`"
        raise ServiceError(f"{service} is a transient unit", hint=hint)
    parts = sorted(each for each in bus.get_unit_property(unit, "Unit", "ConsistsOf") if each.endswith(".service"))
    if parts and bus.get_unit_property(unit, "Service", "Type") == "oneshot":
        raise ServiceError(
            f"{service} only groups other services", hint=f"pin these services instead: {', '.join(parts)}"
        )
    for setting in _OWN_PLACEMENT:
        if any(bus.get_unit_property(unit, "Service", setting)):
            hint = f"to reset the setting, add an empty `{setting}=` under [Service] with `systemctl edit {quoted}`"
            raise ServiceError(f"{service} sets {setting}=, which conflicts with pinning", hint=hint)
    for _, arguments, *_ in bus.get_unit_property(unit, "Service", "ExecStart"):
        if engine := detect_container_engine(arguments):
            hint = "run `pinfold pin --container NAME`, and add the option that it prints to the unit's command"
            raise ServiceError(f"{service} runs {engine}, whose containers run outside the service", hint=hint)


def list_service_cgroups(bus: SystemdBus, service: str) -> list[PurePosixPath]:
    """Return the cgroup of a running service, or those of a template's instances. Raises SystemdError."""
    units = bus.list_active_units(service.replace("@", "@*")) if is_template(service) else [service]
    paths = (bus.get_unit_property(unit, "Service", "ControlGroup").lstrip("/") for unit in units)
    return [PurePosixPath(path) for path in paths if path]


def list_cgroup_tree(directory: Path) -> list[Path]:
    """Return the directories of a cgroup and of all cgroups below it."""
    return [Path(each) for each in cgroup_and_descendants(str(directory), _FILES)]


def check_memory_usage(bus: SystemdBus, service: str, target_slice: str, limit_bytes: int, mount: Path) -> None:
    """Raise ServiceError if a service that has yet to move into its slice needs more memory than the slice's limit.

    The agent checks the usage of the slice itself, as for any resize.
    """
    outside = (group for group in list_service_cgroups(bus, service) if group.parent.name != target_slice)
    if (usage := sum(_read_usage_without_cache(mount / group) for group in outside)) > limit_bytes:
        raise ServiceError(
            f"{service} uses {print_bytes(-(-usage // _MIB) * _MIB)} of memory without its page cache, "
            f"so the kernel would kill it at a limit of {print_bytes(limit_bytes)}",
            hint="raise --memory above the service's peak usage, or omit it from the first `pinfold pin`",
        )


def read_usage_by_node(directories: Iterable[Path], proc: Path = Path("/proc")) -> Mapping[str, Mapping[int, int]]:
    """Return the memory and the hugepages that these cgroups use, in bytes by resource and NUMA node.

    systemd does not enable the hugetlb controller, so the hugepages are those that the processes have mapped.
    """
    usage: dict[str, Counter[int]] = {MEMORY: Counter()}
    mappings: dict[tuple[str, str, int], Counter[int]] = {}  # a mapping that several processes share counts once
    for directory in directories:
        usage[MEMORY].update(read_resident_memory(str(directory)))
        for address, file, counts, page_kib in _list_huge_mappings(directory, proc):
            pages = mappings.setdefault((address, file, int(page_kib)), Counter())
            pages |= Counter({int(node): int(count) for node, count in re.findall(r" N(\d+)=(\d+)", counts)})
    for (_, _, kib), pages in mappings.items():
        usage.setdefault(hugepages_name(kib), Counter()).update(
            {node: count * kib << 10 for node, count in pages.items()}
        )
    return usage


def _list_huge_mappings(directory: Path, proc: Path) -> Iterator[tuple[str, str, str, str]]:
    for group in list_cgroup_tree(directory):
        with suppress(OSError):
            for pid in _FILES.read(f"{group}/cgroup.procs").split():
                with suppress(OSError):
                    for address, file, counts, kib in _HUGE_MAPPING.findall(
                        (proc / pid / "numa_maps").read_text(errors="replace")
                    ):
                        yield address, file if "mapmax=" in counts else pid, counts, kib


def _read_usage_without_cache(directory: Path) -> int:
    try:
        stat = parse_counters(_FILES.read(f"{directory}/memory.stat"))
        return subtract_cache(int(_FILES.read(f"{directory}/memory.current")), stat)
    except OSError:  # the unit has no memory accounting
        return sum(*_read_process_memory(group) for group in list_cgroup_tree(directory))


def _read_process_memory(directory: Path) -> Iterator[int]:
    """Yield each process's share of anonymous and shared memory, in bytes."""
    with suppress(OSError):
        for pid in _FILES.read(f"{directory}/cgroup.procs").split():
            with suppress(OSError):
                sizes = re.findall(
                    r"^Pss_(?:Anon|Shmem): +(\d+) kB", _FILES.read(f"/proc/{pid}/smaps_rollup"), re.MULTILINE
                )
                yield sum(map(int, sizes)) << 10


def check_realtime_policy(bus: SystemdBus, service: str, forbids_realtime: Callable[[], bool]) -> None:
    """Raise ServiceError if the service would fail to start in a slice because of its scheduling policy."""
    policy = bus.get_unit_property(loadable_unit(service), "Service", "CPUSchedulingPolicy")
    if policy in _REALTIME_POLICIES and forbids_realtime():
        raise ServiceError(
            f"{service} sets CPUSchedulingPolicy={_REALTIME_POLICIES[policy]}, and would fail to start: {realtime.CAUSE}",
            hint=realtime.REMEDY,
        )


def describe_oom_policy(bus: SystemdBus, service: str) -> Iterator[str]:
    """Yield a notice if one OOM kill would end all processes of the service (systemd.service(5)). Raises SystemdError."""
    policy = bus.get_unit_property(loadable_unit(service), "Service", "OOMPolicy")
    if policy in ("stop", "kill"):
        yield (
            f"Note: {service} has OOMPolicy={policy}, so one OOM kill at the memory limit stops the whole service; to keep its "
            f"other processes running, add OOMPolicy=continue under [Service] with `systemctl edit {shlex.quote(service)}`"
        )


def check_limits(bus: SystemdBus, service: str, target_slice: str, size: Size, total: Size) -> None:
    """Raise ServiceError if a limit would keep the workload below its allocation.

    service: "" for a container.
    total: the allocations of all pins, including this one. They share the limits of the parent slices.
    """
    for parent in unit_cgroup(target_slice, "").split("/")[:-1]:
        if lower := lower_limits(read_unit_limits(bus, parent), total):
            raise ServiceError(
                f"{parent} sets {format_limits(lower)}, but the pins in it would need {total}",
                hint=describe_unit_remedy(bus, parent, lower),
            )
    if not service:
        return
    unit = loadable_unit(service)
    limits = read_unit_limits(bus, unit)
    lower = lower_limits(limits, size)
    # systemd ignores MemoryLimit= while one of its successors is set
    if lower and not (lower.keys() == {MEMORY_LIMIT} and limits.keys() & {MEMORY_MAX, MEMORY_HIGH}):
        remedy = describe_unit_remedy(bus, unit, lower, is_template=is_template(service))
        raise ServiceError(
            f"{service} sets {format_limits(lower)}, so it could not use {size}", hint=f"request less, or {remedy}"
        )


def check_inherited_settings(
    bus: SystemdBus, service: str, target_slice: str, size: Size, total: Size, earlier: Size | None
) -> list[str]:
    """Raise ServiceError if a service would lose a setting of a slice that it leaves. Return the lines to print.

    service: "" for a container. Only its engine knows the slice that it leaves, so a loss is a warning.
    earlier: the size of the pin if the service has left its slices already. A resize then takes nothing more away.
    """
    if not service:
        return list(_describe_losses_of_container(bus, target_slice, size, total))
    move = read_move(bus, service, read_unpinned_slice(bus, service, target_slice), target_slice, size, total)
    if lost := find_lost(move):
        remedy = _advise_on_loss(bus, move, lost)
        if earlier is None or grows_beyond_limit(lost, earlier, size):
            raise ServiceError(f"with this pin, {service} would lose {format_settings(lost)}", hint=remedy)
        return [f"Warning: with its pin, {service} loses {format_settings(lost)}; {remedy}"]
    if shared := [group for group in list_inherited(move) if group.maximum is not None]:
        return [
            f"Note: {service} stays within {format_settings(shared)}, but no longer counts toward that slice's total"
        ]
    return []


def find_lost_settings(bus: SystemdBus, pod: Pod, target_slice: str, total: Size) -> Problem | None:
    """Return the problem of a pin whose service lacks a setting of the slices that it has left, or why that is unknown."""
    service, pods = systemd_service_for_pod(pod), [pod.namespaced_name]
    try:
        move = read_move(
            bus, service, read_unpinned_slice(bus, service, target_slice), target_slice, Size.of([pod]), total
        )
        if not (lost := find_lost(move)):
            return None
        remedy = _advise_on_loss(bus, move, lost)
    except (SystemdError, UnitFileError) as error:
        return advise(f"the settings that {service} inherits are not checked: {error}", error.hint, pods=pods)
    files = dict.fromkeys(line.path for group in lost for line in group.lines)
    return advise(f"with its pin, {service} loses {format_settings(lost)}", remedy, pods=pods, files=files)


def _advise_on_loss(bus: SystemdBus, move: Move, lost: Sequence[SettingGroup]) -> str:
    return advise_on_loss(move, lost, {unit.name: list_running_units(bus, unit.name) for unit in move.destinations})


def _describe_losses_of_container(bus: SystemdBus, target_slice: str, size: Size, total: Size) -> Iterator[str]:
    for origin, engines in _ENGINE_SLICES.items():
        if lost := find_lost(move := read_move(bus, "", origin, target_slice, size, total)):
            remedy = _advise_on_loss(bus, move, lost)
            yield f"Warning: in this pin, a workload of {engines} loses {format_settings(lost)}; {remedy}"


def remove_slice_limits(bus: SystemdBus, slice_name: str, properties: Path) -> None:
    """Remove the settings of a slice that no longer has a pod, without stopping its processes. Raises CgroupError.

    properties: the directory in which systemd saves them.
    """
    if bus.get_unit_property(slice_name, "Unit", "ActiveState") == "active":
        bus.set_properties(slice_name, (*NO_SETS, *properties_of(Settings(quota_us=NO_LIMIT, memory_bytes=NO_LIMIT))))
    delete_properties(properties, slice_name)


def list_pinned_services(unit_directory: Path) -> list[str]:
    """Return the services that have the drop-in of `pinfold pin`."""
    return sorted(path.parent.stem for path in unit_directory.glob(f"*.service.d/{_DROP_IN}"))


def format_drop_in(slice_name: str, inhibitor: str) -> str:
    """Return the drop-in of a pinned service.

    inhibitor: the path that exists while the service is evicted; "" if the agent has none.
    """
    # Unlike a condition, an assertion fails `systemctl start` and the start of the units that require the service.
    lines = (
        ["[Unit]", f"AssertPathExists=!{inhibitor.replace('%', '%%')}"] if inhibitor and inhibitor.isprintable() else []
    )
    return "\n".join([PIN_MARK, *lines, "[Service]", f"Slice={slice_name}", ""])


def lacks_inhibitor_check(path: Path, inhibitor: Path) -> bool:
    """Return whether a drop-in of `pinfold pin` would let its service start while it is evicted."""
    slice_name = read_drop_in_slice(path)
    with suppress(OSError):
        lines = path.read_text(errors="replace").splitlines()
        return bool(slice_name) and not set(format_drop_in(slice_name, str(inhibitor)).splitlines()[1:]).issubset(lines)
    return False


def read_drop_in_slice(path: Path) -> str:
    """Return the slice that a drop-in of `pinfold pin` sets; "" if the file is missing or sets another slice."""
    try:
        name = path.read_text(errors="replace").rpartition("Slice=")[2].strip()
    except OSError:
        return ""
    return name if uid_of_workload_slice(name) else ""


def get_service_slice(bus: SystemdBus, service: str) -> str:
    """Return the systemd slice that the service will use at its next start. Raises SystemdError."""
    return str(bus.get_unit_property(loadable_unit(service), "Service", "Slice"))


def drop_in_path(service: str) -> PurePosixPath:
    """Return the path of the service's drop-in, relative to /etc/systemd/system."""
    return PurePosixPath(f"{service}.d", _DROP_IN)
