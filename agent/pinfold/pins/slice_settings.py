"""Reads what a workload inherits from its slices, for `pinfold pin` and the agent (`pinfold.pins.rules.slice_settings`).

A unit's files say which settings it has, because systemd's properties also include measurements. The properties say what
systemd has loaded, in one spelling: `set-property` saves `IPAddressDeny=any` as two networks.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network
from pathlib import Path

from pinfold.enforcement.cgroups.systemd.client import SystemdBus, UnknownPropertyError
from pinfold.enforcement.rules.pin_limits import CPU_QUOTA, Size
from pinfold.errors import AgentError
from pinfold.pins.formats.unit_files import expand_specifiers, unit_cgroup
from pinfold.pins.rules.slice_settings import Line, Move, Unit, family_of, matters, select_effective_lines
from pinfold.policies.pods.host_workloads import is_template, loadable_unit, uid_of_workload_slice
from pinfold.support.parsing.systemd_syntax import decode_lines

_ADDRESS_LISTS = ("IPAddressAllow", "IPAddressDeny")
_UNCONFIGURED_SLICE = "pinfold_defaults.slice"  # it has only what slice.d gives to every slice, including those of pins


class UnitFileError(AgentError):
    """A file of a unit cannot be read."""

    hint = "make the file readable for root, and keep it outside /home, /root and /tmp, which the agent cannot see"


def read_unpinned_slice(bus: SystemdBus, service: str, target_slice: str) -> str:
    """Return the slice that a service has without its pin; "" for the default. Raises SystemdError or UnitFileError."""
    unit, uid = loadable_unit(service), uid_of_workload_slice(target_slice)
    configured = str(bus.get_unit_property(unit, "Service", "Slice"))
    if uid_of_workload_slice(configured) != uid:
        return configured
    names = [line.text for line in _read_lines(bus, unit) if line.name == "Slice" and line.text.endswith(".slice")]
    return next((name for name in reversed(names) if uid_of_workload_slice(name) != uid), "")


def read_move(bus: SystemdBus, service: str, origin: str, target_slice: str, size: Size, total: Size) -> Move:
    """Read the units that decide what a workload inherits with and without its pin. Raises SystemdError or UnitFileError.

    service: "" for a container.
    origin: the workload's slice without the pin; "" for the service's default.
    """
    *parents, _ = unit_cgroup(target_slice, "").split("/")
    *slices, _ = unit_cgroup(service or "container.scope", origin).split("/")
    left = [_read_left_slice(bus, name) for name in slices if name not in parents]
    families = {family_of(name) for unit in left for name in unit.values}

    def read_destination(name: str) -> Unit:
        if not families:  # as on most hosts
            return Unit(name)
        unit = loadable_unit(name)
        lines = _read_lines(bus, unit)
        return Unit(name, lines, _read_values(bus, unit, lines, lambda setting: family_of(setting) in families))

    own_service = read_destination(service) if service else None
    return Move(left, list(map(read_destination, parents)), read_destination(target_slice), own_service, size, total)


def list_running_units(bus: SystemdBus, unit: str) -> list[str]:
    """Return a unit, a template's instances, or a slice and the units in it, if they are active. Raises SystemdError."""
    if is_template(unit):
        return bus.list_active_units(unit.replace("@", "@*"))
    if bus.get_unit_property(unit, "Unit", "ActiveState") not in ("active", "activating", "reloading"):
        return []
    members = bus.get_unit_property(unit, "Unit", "RequiredBy") if unit.endswith(".slice") else []
    below = [*list_running_units(bus, member) for member in sorted(members)]
    return [unit, *below]


def _read_left_slice(bus: SystemdBus, name: str) -> Unit:
    lines = _read_lines(bus, name)
    return Unit(name, lines, _read_values(bus, name, lines, lambda setting: matters(name, setting)))


def _read_values(
    bus: SystemdBus, unit: str, lines: Sequence[Line], is_wanted: Callable[[str], bool]
) -> dict[str, object]:
    """Return the values of each family that differs from the default. A setting without a property has its text."""
    values: dict[str, object] = {}
    changed = set()
    for name, last in {line.name: line for line in lines if is_wanted(line.name)}.items():
        effective = select_effective_lines(lines, name)
        value: object = [line.text for line in effective] if last.text else []
        default: object = []
        if last.section != "Unit":  # those properties include implicit dependencies
            with suppress(UnknownPropertyError):
                value, default = (_read_property(bus, each, name) for each in (unit, _UNCONFIGURED_SLICE))
        # Until its next reload, systemd can list the drop-ins of `set-property` in another order than it has applied them.
        is_set_later = value != default and any("/system.control/" in line.path for line in effective)
        if last.text or is_set_later:
            values[name] = value
            if value != default:
                changed.add(family_of(name))
    return {name: value for name, value in values.items() if family_of(name) in changed}


def _read_property(bus: SystemdBus, unit: str, setting: str) -> object:
    name = "CPUQuotaPerSecUSec" if setting == CPU_QUOTA else setting
    value = bus.get_unit_property(unit, unit.rpartition(".")[2].capitalize(), name)
    return _merge_networks(value) if name in _ADDRESS_LISTS else _without_order(value)


def _merge_networks(entries: Iterable[tuple[int, bytes, int]]) -> object:
    """Return the fewest networks with the same addresses. systemd drops some that others cover when it starts a slice."""
    networks = [ip_network((address, length), strict=False) for _, address, length in entries]
    return (
        *collapse_addresses(each for each in networks if isinstance(each, IPv4Network)),
        *collapse_addresses(each for each in networks if isinstance(each, IPv6Network)),
    )


def _without_order(value: object) -> object:
    """Return a value in which lists are sets. systemd lists addresses and interfaces in the order of a hash table."""
    if isinstance(value, list):
        return frozenset(map(_without_order, value))
    return tuple(map(_without_order, value)) if isinstance(value, tuple) else value


def _read_lines(bus: SystemdBus, unit: str) -> list[Line]:
    """Return the lines of the unit's file and drop-ins."""
    drop_ins = bus.get_unit_property(unit, "Unit", "DropInPaths")
    sections = ("Unit", unit.rpartition(".")[2].capitalize())
    lines = []
    for path in filter(None, (bus.get_unit_property(unit, "Unit", "FragmentPath"), *drop_ins)):
        for section, name, text in decode_lines(_read_file(Path(path))):
            if section in sections:
                lines.append(Line(path, section, name, expand_specifiers(text, unit)))
    return lines


def _read_file(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError as error:
        if isinstance(error, FileNotFoundError) and not path.is_symlink():
            return ""  # removed since the last daemon-reload
        raise UnitFileError(f"{path}: {error.strerror}") from error
