"""Checks whether `pinfold pin` can pin a systemd service, and locates the drop-in that sets the service's slice."""

from __future__ import annotations

import re
import shlex
from pathlib import PurePosixPath

from agent.errors import BadInputError
from agent.node.cgroups.systemd import SystemdBus
from agent.policy.pods.host_workloads import detect_container_engine

_NAME = re.compile(r"[A-Za-z0-9:_.\\-]+(?:@[A-Za-z0-9:_.@\\-]*)?\.service", re.ASCII)  # systemd.unit(5)
_MAX_NAME = 255
_OTHER_TYPES = (".socket", ".timer", ".target", ".slice", ".scope", ".mount", ".automount", ".path", ".swap", ".device")
_OWN_PLACEMENT = ("CPUAffinity", "AllowedCPUs", "AllowedMemoryNodes", "NUMAMask")
_DROP_IN = "zz-pinfold.conf"  # drop-ins apply in lexical order, and `systemctl edit` writes override.conf


class ServiceError(BadInputError):
    """The systemd unit cannot be pinned."""


def normalize_service_name(text: str) -> str:
    """Return the full name of a service; as with systemctl, ".service" is optional. Raises ServiceError."""
    if text.endswith(_OTHER_TYPES):
        raise ServiceError(f"{text} is not a service", hint="specify the .service unit that runs the program")
    name = text if text.endswith(".service") else f"{text}.service"
    if len(name) > _MAX_NAME or not _NAME.fullmatch(name):
        hint = "copy the name from `systemctl list-units --all`, and quote it if it contains a backslash"
        raise ServiceError(f"{text[:_MAX_NAME]!r} is not a valid unit name", hint=hint)
    if name.partition("@")[2] == ".service":
        raise ServiceError(f"{name} is a template", hint=f"specify an instance, such as {name.replace('@', '@main')}")
    return name


def resolve_service_alias(bus: SystemdBus, name: str) -> str:
    """Resolve a service name or alias to the service's primary name. Raises SystemdError."""
    return str(bus.get_unit_property(name, "Unit", "Id"))


def check_pinnable(bus: SystemdBus, service: str, target_slice: str) -> None:
    """Raise ServiceError if the service does not exist, or has settings that conflict with pinning."""
    quoted = shlex.quote(service)
    if (state := bus.get_unit_property(service, "Unit", "LoadState")) == "not-found":
        hint = "see `systemctl list-unit-files --type=service`; for a Podman or Docker container, add --container"
        raise ServiceError(f"unit {service} not found", hint=hint)
    if state != "loaded":
        raise ServiceError(f"unit {service} is not loaded: {state}", hint=f"see `systemctl status {quoted}`")
    if bus.get_unit_property(service, "Unit", "Transient"):
        hint = "run `pinfold pin --container NAME`, and pass the slice that it prints to `systemd-run --slice`"
        raise ServiceError(f"{service} is a transient unit", hint=hint)
    parts = sorted(each for each in bus.get_unit_property(service, "Unit", "ConsistsOf") if each.endswith(".service"))
    if parts and bus.get_unit_property(service, "Service", "Type") == "oneshot":
        raise ServiceError(
            f"{service} only groups other services", hint=f"pin these services instead: {', '.join(parts)}"
        )
    for setting in _OWN_PLACEMENT:
        if any(bus.get_unit_property(service, "Service", setting)):
            hint = f"to reset the setting, add an empty `{setting}=` under [Service] with `systemctl edit {quoted}`"
            raise ServiceError(f"{service} sets {setting}=, which conflicts with pinning", hint=hint)
    if (own := get_service_slice(bus, service)) not in ("system.slice", _default_template_slice(service), target_slice):
        hint = f"to move the service out of its slice, add `Slice=system.slice` under [Service] with `systemctl edit {quoted}`"
        raise ServiceError(
            f"{service} sets Slice={own}; pinning would move the service out of that slice and bypass the slice's limits",
            hint=hint,
        )
    for _, arguments, *_ in bus.get_unit_property(service, "Service", "ExecStart"):
        if engine := detect_container_engine(arguments):
            hint = "run `pinfold pin --container NAME`, and add the option that it prints to the unit's command"
            raise ServiceError(f"{service} runs {engine}, whose containers run outside the service", hint=hint)


def get_service_slice(bus: SystemdBus, service: str) -> str:
    """Return the systemd slice that the service will use at its next start. Raises SystemdError."""
    return str(bus.get_unit_property(service, "Service", "Slice"))


def drop_in_path(service: str) -> PurePosixPath:
    """Return the path of the service's drop-in, relative to /etc/systemd/system."""
    return PurePosixPath(f"{service}.d", _DROP_IN)


def _default_template_slice(service: str) -> str:
    """Return the default slice of a service that is instantiated from a template, or "" for any other service.

    See "Default Dependencies" in systemd.service(5).
    """
    prefix, is_instance, _ = service.partition("@")
    escaped = re.sub(r"^\.|[\\-]", lambda found: f"\\x{ord(found[0]):02x}", prefix)
    return f"system-{escaped}.slice" if is_instance else ""
