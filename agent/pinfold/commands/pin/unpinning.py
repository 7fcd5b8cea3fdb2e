"""The steps of `pinfold unpin`, which also work while no agent runs."""

from contextlib import ExitStack, suppress
from pathlib import Path

from pinfold.commands.pin.clients import (
    HostClients,
    fetch_admitted_pods,
)
from pinfold.commands.pin.evictions import describe_return, give_back_without_agent
from pinfold.commands.pin.files import replace_file_with_rollback, write_or_remove_file
from pinfold.commands.pin.manifest import (
    read_other_pins,
    read_pinned_pod,
    resolve_manifest_path,
)
from pinfold.daemon.control.client import AgentNotRunningError
from pinfold.enforcement.cgroups.pin_slices import PERSISTENT_PROPERTIES
from pinfold.enforcement.cgroups.systemd.client import SystemdBus, SystemdError
from pinfold.errors import AgentError, BadInputError
from pinfold.pins import services, stop_guards
from pinfold.policies.pods.host_workloads import (
    pod_name,
    pod_uid,
    uid_of_workload_slice,
)
from pinfold.policies.pods.pin_commands import format_restart_command
from pinfold.support.file_types import exists

# systemd 252 disables the controllers of a slice that no unit is configured to use, even if a service still runs in it.
_KEEPS_LIMITS_VERSION = 257


def unpin_workload(clients: HostClients, name: str, *, container: bool) -> list[str]:
    """Unpin a workload, with or without a running agent, and return the lines to print. Raises AgentError."""
    service = "" if container else services.normalize_service_name(name)
    if service and clients.systemd.is_listening():
        service = services.resolve_service_alias(clients.systemd, service)
    pod, subject = pod_name(service or name), service or f"container {name}"
    path, drop_in = resolve_manifest_path(clients, pod), clients.units / services.drop_in_path(service)
    has_drop_in = bool(service) and exists(drop_in)
    has_manifest = read_pinned_pod(path, service) is not None
    if not has_manifest and not has_drop_in:
        raise BadInputError(
            f"{subject} is not pinned",
            hint="run `pinfold status` to list the pinned workloads; for a container, add --container",
        )
    before = None
    with suppress(AgentNotRunningError):
        before = clients.agent.fetch_status()
    clients.interruptions.postpone()  # to the end, because another pod may get the CPUs at once
    with ExitStack() as undo:
        guards = [
            each for each in stop_guards.list_guards(clients.units) if uid_of_workload_slice(each.name) == pod_uid(pod)
        ]
        undo.callback(stop_guards.write_guards, guards)
        stop_guards.remove_guards(guards)
        if service:  # first, because the service must not start in the slice once its CPUs are released
            _remove_drop_in(clients, pod, drop_in, undo, has_manifest=has_manifest)
        write_or_remove_file(path, None)
        undo.pop_all()
    step = f"run `{format_restart_command(service)}`" if service else "recreate the container without --cgroup-parent"
    try:
        clients.agent.call("look", {})
        after = clients.agent.fetch_status()
    except AgentNotRunningError:
        return [
            f"{subject} is unpinned, but its CPUs stay allocated, because the agent is not running",
            f"To release the CPUs, run `systemctl start pinfold`, and if the workload still runs, {step}",
            *give_back_without_agent(clients.systemd, read_other_pins(path)),
        ]
    except AgentError as error:
        return [f"{subject} is unpinned", f"Warning: the agent has not confirmed that: {error}; see `pinfold status`"]
    returned = describe_return(before or after, after, f"default/{pod}")
    if not any(each["uid"] == pod_uid(pod) for each in after["pods"]):
        return [f"{subject} is unpinned, and its CPUs are released", *returned]
    if returned:
        return [f"{subject} is unpinned; its eviction is still stopping it", *returned]
    lines = [f"{subject} is unpinned; its CPUs stay allocated until it stops", f"To release the CPUs, {step}"]
    with suppress(SystemdError):
        if service and clients.systemd.version() < _KEEPS_LIMITS_VERSION:
            lines.append("Until then, systemd may not apply the service's own limits, such as TasksMax=")
    return lines


def _remove_drop_in(clients: HostClients, pod: str, drop_in: Path, undo: ExitStack, *, has_manifest: bool) -> None:
    """Let the service start outside its slice, and remove the limits of a slice that has no allocation."""
    slice_name = services.read_drop_in_slice(drop_in)
    is_listening = clients.systemd.is_listening()
    if is_listening:
        undo.callback(_try_reload, clients.systemd)
    replace_file_with_rollback(drop_in, None, undo)
    if is_listening:
        clients.systemd.reload()
        if slice_name and not _is_admitted(clients, pod, default=has_manifest):
            properties = clients.units.with_name(PERSISTENT_PROPERTIES.name)
            services.remove_slice_limits(clients.systemd, slice_name, properties)


def _try_reload(systemd: SystemdBus) -> None:
    with suppress(SystemdError):  # do not mask the error that caused the rollback
        systemd.reload()


def _is_admitted(clients: HostClients, pod: str, *, default: bool) -> bool:
    """Return whether the pod has an allocation, or `default` if the agent is not running."""
    try:
        return pod_uid(pod) in fetch_admitted_pods(clients)
    except AgentNotRunningError:
        return default
