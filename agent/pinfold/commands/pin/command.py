"""`pinfold pin` and `pinfold unpin`: manage the pod manifest and systemd drop-in that pin a service or container."""

from __future__ import annotations

import errno
import os
import re
import shlex
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any

import click
import yaml

from pinfold.commands.common.agent_discovery import find_config
from pinfold.commands.common.options import add_socket_option, select_agent_to_change
from pinfold.commands.pin.evictions import describe_eviction, describe_return, give_back_without_agent
from pinfold.commands.pin.result import describe_cpus, describe_memory, describe_next_step, describe_other_services
from pinfold.daemon.control.client import AgentNotRunningError, ControlClient, PinRejectedError
from pinfold.enforcement.affinities import AffinityReader
from pinfold.enforcement.cgroups.pin_slices import UNIT_DIRECTORY
from pinfold.enforcement.cgroups.realtime import forbids_realtime_in_cgroups
from pinfold.enforcement.cgroups.systemd.client import SystemdBus, SystemdError
from pinfold.enforcement.rules.pin_limits import Size
from pinfold.enforcement.rules.write_plan import RECLAIM_IN_PROGRESS
from pinfold.errors import AgentError, BadInputError
from pinfold.model.cpuset import MAX_CPUS, CPUSet
from pinfold.model.pod import CPU, CPU_PREFERENCES, MEMORY, Pod, QOSClass
from pinfold.model.problems import ProblemKind
from pinfold.model.quantity import Quantity, QuantityError
from pinfold.model.queue import Preemptibility
from pinfold.model.status_keys import PodEntry
from pinfold.model.text.byte_sizes import format_bytes
from pinfold.model.text.plurals import format_count, format_numa_nodes
from pinfold.model.text.verdicts import format_cause
from pinfold.pins import drop_in_files, services, stop_guards
from pinfold.pins.formats.unit_files import unit_cgroup
from pinfold.pins.service_affinity import AgentKnowledge, check_own_cpus
from pinfold.pods.formats.manifests import decode_manifests
from pinfold.policies.memorymanager.shortage import count_bytes_to_move, sum_available, sum_on_nodes
from pinfold.policies.pods.cpu_preferences import (
    CPUPreferences,
    InvalidPreferenceError,
    parse_preferences,
)
from pinfold.policies.pods.host_workloads import (
    CONTAINER,
    PIN_COMMAND_SECONDS,
    UNIT_ANNOTATION,
    is_host_workload,
    manifest_name,
    pod_name,
    pod_uid,
    systemd_service_for_pod,
    uid_of_workload_slice,
)
from pinfold.policies.pods.kai import PREEMPTIBILITY_LABEL
from pinfold.policies.pods.pin_commands import format_restart_command
from pinfold.status.formats.status_json import select_problems
from pinfold.support.file_types import exists
from pinfold.support.output import print_line, print_lines
from pinfold.support.process.interruptions import Interruptions

_RECLAIM_SECONDS, _RECLAIM_POLL_SECONDS = 300.0, 0.5  # for a large page cache to be dropped, or victims to stop
# systemd 252 disables the controllers of a slice that no unit is configured to use, even if a service still runs in it.
_KEEPS_LIMITS_VERSION = 257
_MIN_MEMORY_BYTES = 6 << 20  # Docker's minimum memory limit; a smaller value usually lacks its unit suffix
_LABEL_VALUE = re.compile(r"([A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?)?")


@dataclass(frozen=True, slots=True)
class HostClients:
    """The dependencies of `pinfold pin`: clients for the agent and systemd, the host's files and processes, and signals."""

    agent: ControlClient
    systemd: SystemdBus
    units: Path = UNIT_DIRECTORY
    forbids_realtime: Callable[[], bool] = forbids_realtime_in_cgroups
    cgroups: Path = Path("/sys/fs/cgroup")
    affinities: AffinityReader = field(default_factory=AffinityReader)
    interruptions: Interruptions = field(default_factory=Interruptions)


def _parse_quantity(context: click.Context, option: click.Parameter, text: str | None) -> Quantity | None:
    if text is None:
        return None
    if option.name == CPU and re.fullmatch(r"[0-9]+([,-][0-9]+)+", text):
        advice = ""
        with suppress(AgentError):
            count = len(CPUSet.parse(text))
            advice = f"; for {format_count(count, 'CPU')}, write {count}"
        raise click.BadParameter(f"{text}: expected a number of CPUs, not a list of CPU IDs{advice}")
    try:
        amount = Quantity.parse(text)
    except QuantityError as error:
        raise click.BadParameter(str(error)) from error
    if option.name == MEMORY and amount.value() < _MIN_MEMORY_BYTES:
        raise click.BadParameter(f"{text} is less than 6Mi; use a suffix, as in 512Mi or 4Gi")
    if option.name == CPU and amount.number > MAX_CPUS:
        raise click.BadParameter(f"{text} is more CPUs than any machine has; for an amount of memory, use --memory")
    if amount.number <= 0:
        raise click.BadParameter(f"{text} is not positive")
    return amount


def _parse_queue(context: click.Context, option: click.Parameter, text: str | None) -> str | None:
    if text is not None and not _LABEL_VALUE.fullmatch(text):
        raise click.BadParameter(
            f"{text[:80]!r} is not a valid label value; use at most 63 letters, digits, '-', '_' and '.', "
            "and begin and end with a letter or digit"
        )
    return text


def _parse_preferences(
    context: click.Context, option: click.Parameter, texts: tuple[str, ...]
) -> CPUPreferences | None:
    try:
        return parse_preferences(",".join(texts)) if texts else None
    except InvalidPreferenceError as error:
        raise click.BadParameter(error.hint) from error


_container_option = click.option(
    "--container", is_flag=True, help="Treat NAME as a Podman or Docker container instead of a service."
)


@click.command()
@click.argument("name")
@click.option(
    "--cpu",
    metavar="COUNT",
    callback=_parse_quantity,
    help="Number of CPUs. An integer count is allocated as exclusive CPUs.",
)
@click.option(
    "--memory",
    metavar="SIZE",
    callback=_parse_quantity,
    help="Hard memory limit, such as 512Mi or 4Gi. The Static memory policy requires it, and pins that amount to NUMA nodes.",
)
@click.option(
    "--queue", metavar="NAME", callback=_parse_queue, help="The queue to charge. An empty name removes the queue."
)
@click.option(
    "--preemptible/--no-preemptible",
    default=None,
    help="Whether the workload may exceed its queue's quota, and be stopped for another queue. A new pin may not.",
)
@click.option(
    "--prefer",
    "preferences",
    metavar="PREFERENCE,...",
    multiple=True,
    callback=_parse_preferences,
    help="Which CPUs the workload must get: whole-cores, one-thread-per-core, performance-cores, efficiency-cores, one-l3-cache, "
    "one-numa-node, numa-node=ID, or near=DEVICE (a network interface, block device or PCI address). "
    "The list replaces the earlier one, and a "
    "change can move a running workload. An empty list removes it.",
)
@_container_option
@add_socket_option
def pin(
    name: str,
    cpu: Quantity | None,
    memory: Quantity | None,
    queue: str | None,
    preemptible: bool | None,
    preferences: CPUPreferences | None,
    container: bool,
    socket: Path,
) -> int:
    """Pin the systemd service NAME to exclusive CPUs. This takes effect at the service's next start and persists across reboots.

    With --container, allocate the CPUs for a Podman or Docker container, and print the --cgroup-parent option that the
    container needs. To resize a running workload, run the command again. An option that you omit keeps its
    value. The exit status is 1 if the request does not fit. After an error, Ctrl-C, SIGTERM or SIGHUP, all changes are
    rolled back. If that could no longer restore the earlier allocation, an interrupted command finishes instead.
    Requires root, cgroup v2 and systemd.

    \b
    Examples:
      pinfold pin redis-server.service --cpu 2 && systemctl restart redis-server
      pinfold pin redis-server.service --cpu 4 --memory 4Gi
      pinfold pin haproxy.service --cpu 4 --prefer whole-cores,near=eth0
      pinfold pin --container shop --cpu 2 --memory 1Gi
    """
    if container and not name.strip():
        raise click.BadParameter("the container name is empty", param_hint="NAME")
    sizes = {resource: amount for resource, amount in ((CPU, cpu), (MEMORY, memory)) if amount is not None}
    clients = _create_host_clients(select_agent_to_change(socket))
    with clients.interruptions.handling():
        lines = pin_workload(
            clients,
            name,
            sizes,
            container=container,
            queue=queue,
            preemptible=preemptible,
            preferences=preferences,
            announce=print_line,
        )
        _print_outcome(clients, lines)
    return 0


@click.command()
@click.argument("name")
@_container_option
@add_socket_option
def unpin(name: str, container: bool, socket: Path) -> int:
    """Undo `pinfold pin`. A running workload keeps its CPUs until you stop or restart it.

    If the workload is evicted, the units that the eviction has stopped are started. The command also works if the unit
    or the pod's manifest has been deleted.

    \b
    Examples:
      pinfold unpin redis-server.service && systemctl restart redis-server
      pinfold unpin --container shop
    """
    clients = _create_host_clients(select_agent_to_change(socket))
    with clients.interruptions.handling():
        _print_outcome(clients, unpin_workload(clients, name, container=container))
    return 0


def _print_outcome(clients: HostClients, lines: list[str]) -> None:
    """Print what a finished command has changed. The command has succeeded even if its terminal has gone."""
    if clients.interruptions.received is not None:
        lines = [*lines, "Warning: the command was interrupted too late to undo the change"]
    try:
        print_lines(lines)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python writes the lines again when it exits


def _create_host_clients(socket: Path) -> HostClients:
    return HostClients(ControlClient(socket), SystemdBus(timeout_seconds=PIN_COMMAND_SECONDS))


def pin_workload(
    clients: HostClients,
    name: str,
    resource_limits: Mapping[str, Quantity],
    *,
    container: bool,
    queue: str | None = None,
    preemptible: bool | None = None,
    preferences: CPUPreferences | None = None,
    announce: Callable[[str], None] = lambda line: None,
) -> list[str]:
    """Pin or resize a workload, and return the lines to print.

    queue, preemptible, preferences: None keeps the earlier value. An empty queue removes it.
    announce: prints a line before anything is changed.
    Raises AgentError on failure, after rolling back the changed files. A signal rolls them back too.
    """
    clients.agent.call("pin-slice", {"uid": ""})  # fail early if the node does not support pinning
    service = "" if container else services.find_service_to_pin(clients.systemd, name)
    pod = pod_name(service or name)
    answer = clients.agent.call("pin-slice", {"uid": pod_uid(pod)})
    unit, abandoned = str(answer["slice"]), answer["abandoned"]
    if service:
        with clients.systemd.reuse_connection():
            services.check_pinnable(clients.systemd, service)
    path = _resolve_manifest_path(clients, pod)
    before = _read_pinned_pod(path, service)
    if before is None and _fetch_pod_status(clients, pod) is not None:
        _check_manifest_is_readable(path)
    limits_before = before.containers[0].resources.limits if before else {}
    limits = {**limits_before, **resource_limits}
    node_before = clients.agent.fetch_status()
    pins_memory = node_before["policy"]["memoryManagerPolicy"] == "Static"
    is_changed = limits != limits_before or preferences is not None
    _check_required_resources(limits, needs_memory=pins_memory and is_changed)
    if MEMORY in limits and limits[MEMORY].number <= 0:
        raise BadInputError(f"{path} has a memory limit of {limits[MEMORY]}", hint="pass --memory, or correct the file")
    labels = _merge_labels(before.labels if before else {}, queue, preemptible, answer["queueLabel"])
    earlier = before.annotations.get(CPU_PREFERENCES, "") if before else ""
    text = _build_pod_manifest(pod, service, limits, labels, earlier if preferences is None else str(preferences))
    affinities = {int(pid): CPUSet.parse(cpus) for pid, cpus in answer["affinities"].items()}
    knowledge = AgentKnowledge(affinities, pins_memory, CPUSet.parse(answer["isolatedCpus"]))
    has_moved = bool(service) and services.get_service_slice(clients.systemd, service) == unit
    earlier_size = Size.of([before]) if before and has_moved else None
    warnings = _check_settings(clients, service, unit, path, text, knowledge, earlier_size)
    # Pins without a unit make room, but only once the manifest is written.
    holders = (
        {uid: each for uid, each in _fetch_admitted_pods(clients).items() if uid in abandoned} if abandoned else {}
    )
    status_before = _fetch_pod_status(clients, pod)
    is_admitted = status_before is not None
    is_new = not is_admitted and not holders
    needs_preview = is_new or queue or MEMORY in resource_limits
    preview = clients.agent.call("explain", {"manifest": text})["pods"][0]["json"] if needs_preview else {}
    if is_new and not preview["admitted"] and not preview.get("queue", {}).get("victims"):
        hint = "; ".join(filter(None, (preview["hint"], preview.get("queue", {}).get("noReclaim"))))
        raise PinRejectedError(f"pod default/{pod} does not fit: {format_cause(preview['message'])}", hint=hint or None)
    request = {"manifest": text, "given": sorted(resource_limits)}
    prediction = clients.agent.call("pin-nodes", request)
    # Once the manifest is written, the agent may resize the CPUs before it learns what else the command was given.
    if (rejection := prediction.get("rejection")) and not holders:
        raise PinRejectedError(f"pod default/{pod} was rejected: {rejection['message']}", hint=rejection["hint"])
    if MEMORY in limits:
        _check_numa_nodes(clients, service, unit, prediction, limits[MEMORY].value())
    if service and MEMORY in limits and MEMORY not in limits_before:
        for notice in services.describe_oom_policy(clients.systemd, service):
            announce(notice)
    may_fit = not is_admitted or holders or preview.get("admitted", True)  # otherwise the page cache would go in vain
    if MEMORY in limits and may_fit:
        _wait_for_agent(clients, pod, "pin-memory", {"pod": pod, "bytes": limits[MEMORY].value()})
    drop_in = services.format_drop_in(unit, answer["hold"])

    def set_slice(undo: ExitStack) -> bool:
        is_reloaded = bool(service) and _set_service_slice(clients, service, unit, drop_in, undo)
        if is_reloaded:  # that may have loaded settings that were not in effect before
            with clients.systemd.reuse_connection():
                services.check_pinnable(clients.systemd, service)
                _check_settings(clients, service, unit, path, text, knowledge, earlier_size)
        return is_reloaded

    manifest_before = _read_file(path)

    def roll_back_if_interrupted() -> None:
        if clients.interruptions.received and _can_roll_back(clients, pod, manifest_before, status_before):
            clients.interruptions.stop_if_received()

    clients.interruptions.postpone()
    if not is_admitted and (holders or not preview["admitted"]):
        with ExitStack() as trial:  # a rollback cannot undo that other workloads were stopped
            set_slice(trial)
    started = time.time()
    with ExitStack() as undo:
        undo.callback(_request_reconcile, clients)
        # First, because systemd reads a slice's files when it loads the slice.
        guards = stop_guards.list_missing_guards(clients.units, unit_cgroup(unit, "").split("/"))
        undo.callback(stop_guards.remove_guards, guards)
        stop_guards.write_guards(guards)
        # A service must not start in a slice without CPUs, so a new pod is admitted first. Any other is changed last,
        # because a rollback cannot always return its CPUs.
        if not is_admitted:
            _apply_manifest(clients, pod, path, request, undo)
            roll_back_if_interrupted()
        is_reloaded = set_slice(undo)
        if is_admitted:
            _apply_manifest(clients, pod, path, request, undo)
        elif is_reloaded:
            _wait_for_agent(clients, pod, "pin-confirm", request)
        status = _fetch_pod_status(clients, pod)
        if status is None:
            raise AgentError(f"{path} was removed while the command was running", hint="run the command again")
        node = clients.agent.fetch_status()
        conflicts = select_problems(node, ProblemKind.CPU_CONFLICT, f"default/{pod}")
        roll_back_if_interrupted()
        undo.pop_all()
    after = _fetch_admitted_pods(clients) if holders else {}
    displaced = [
        f"Pod default/{each['name']} has no unit, and gave up its allocation; see `pinfold status`"
        for uid, each in holders.items()
        if uid not in after or after[uid]["admittedSeconds"] != each["admittedSeconds"]
    ]
    displaced += [
        f"Evicted {each['pod']}: {each['message']}"
        for each in node.get("evictions", ())
        if each["reclaimer"] == f"default/{pod}" and each["decidedSeconds"] >= started
    ]
    displaced += describe_return(node_before, node, f"default/{pod}")
    if preview.get("queue", {}).get("unchecked"):
        displaced.append(f"Warning: {preview['queue']['message']}")
    if queue and not answer["hasAccountant"]:
        displaced.append(
            f"Warning: queue {queue} only labels the reports, and limits nothing; set queues.enabled or reports.accountant"
        )
    for own in decode_manifests(text.encode(), str(path)).pods:
        displaced += describe_eviction(clients.systemd, own.pod, _read_other_pins(path))
    subject, nodes = service or f"container {name}", _read_memory_nodes(clients, unit)
    return [
        *describe_cpus(subject, status, limits[CPU]),
        *describe_memory(status, limits.get(MEMORY), nodes, node_before, node),
        *describe_other_services(service, status, node),
        describe_next_step(service, unit, status),
        *displaced,
        *conflicts,
        *warnings,
    ]


def _check_required_resources(limits: Mapping[str, Quantity], *, needs_memory: bool) -> None:
    if CPU not in limits:
        raise BadInputError("missing --cpu", hint="the first `pinfold pin` of a workload needs --cpu")
    if MEMORY not in limits and needs_memory:
        hint = "add a limit above the workload's peak usage, such as --memory 4Gi; memoryManagerPolicy Static pins that amount"
        raise BadInputError("missing --memory", hint=hint)


def _check_settings(
    clients: HostClients,
    service: str,
    slice_name: str,
    path: Path,
    manifest: str,
    knowledge: AgentKnowledge,
    earlier_size: Size | None,
) -> list[str]:
    """Raise ServiceError if the workload could not use the allocation that its new manifest requests. Return warnings."""
    warnings = []
    own = [each.pod for each in decode_manifests(manifest.encode(), str(path)).pods]
    others = _read_other_pins(path)
    size, total = Size.of(own), Size.of([*own, *others])
    with clients.systemd.reuse_connection():
        services.check_limits(clients.systemd, service, slice_name, size, total)
        if service:
            warnings = check_own_cpus(
                clients.systemd, service, slice_name, clients.cgroups, clients.affinities, knowledge
            )
            if size.memory_bytes:
                services.check_memory_usage(clients.systemd, service, slice_name, size.memory_bytes, clients.cgroups)
            services.check_realtime_policy(clients.systemd, service, clients.forbids_realtime)
        warnings += services.check_inherited_settings(clients.systemd, service, slice_name, size, total, earlier_size)
    return warnings


def _check_numa_nodes(
    clients: HostClients, service: str, slice_name: str, answer: Mapping[str, Any], limit_bytes: int
) -> None:
    """Raise PinRejectedError if a manifest would move a running workload to NUMA nodes that cannot hold it.

    answer: the agent's response to `pin-nodes`.
    """
    nodes = CPUSet.parse(answer["nodes"]).mask
    if not nodes:
        return
    groups = services.list_service_cgroups(clients.systemd, service) if service else []
    outside = [group for group in groups if group.parent.name != slice_name]
    directories = [clients.cgroups / group for group in (*outside, PurePosixPath(unit_cgroup(slice_name, "")))]
    for resource, usage in services.read_usage_by_node(directories).items():
        needed = count_bytes_to_move(usage, nodes, limit_bytes) if resource == MEMORY else sum_on_nodes(usage, ~nodes)
        free = sum_available(dict(answer["available"]), nodes, resource)
        if free is not None and needed > free:
            raise PinRejectedError(
                f"{format_numa_nodes(nodes)} cannot hold {service or 'the container'}: "
                f"it needs {format_bytes(needed)} more of {resource} there, but {format_bytes(free)} are available",
                hint=f"make more {resource} available there, use less, or choose another node with --prefer numa-node=ID",
            )


def _read_memory_nodes(clients: HostClients, slice_name: str) -> CPUSet:
    """Return the NUMA nodes to which the kernel confines a slice; none if it has no cpuset."""
    with suppress(OSError):
        return CPUSet.parse((clients.cgroups / unit_cgroup(slice_name, "") / "cpuset.mems").read_text())
    return CPUSet()


def _read_other_pins(path: Path) -> list[Pod]:
    """Return the pins whose manifests are beside this one."""
    others = []
    for other in path.parent.glob(manifest_name("*")):
        with suppress(OSError):  # another command has just removed it
            pods = decode_manifests(other.read_bytes(), str(other)).pods if other != path else ()
            others += [each.pod for each in pods if is_host_workload(each.pod.uid)]
    return others


def _apply_manifest(clients: HostClients, pod: str, path: Path, request: Mapping[str, Any], undo: ExitStack) -> None:
    """Write the request's manifest, and wait until the agent has applied it. Raises AgentError if it does not."""
    clients.interruptions.stop_if_received()
    _replace_file_with_rollback(path, request["manifest"], undo)
    _wait_for_agent(clients, pod, "pin-confirm", request)


def _can_roll_back(clients: HostClients, pod: str, manifest: str | None, before: PodEntry | None) -> bool:
    """Return whether the earlier manifest would give a pod exactly its earlier CPUs and memory.

    For example, a pod that has shrunk may have lost its CPUs to a pod that was waiting.

    manifest, before: the pod's manifest and status before the command; None if it had none.
    """
    if before is None:
        return manifest is None  # a pod that was waiting would keep its new allocation
    if manifest is None:  # an unpinned workload keeps its allocation until it stops
        restored: Any = _fetch_pod_status(clients, pod) or before
    else:
        restored = clients.agent.call("explain", {"manifest": manifest})["pods"][0]["json"]
    earlier = [(each["cpus"], each["memory"]) for each in before["containers"]]
    return [(each["cpus"], each["memory"]) for each in restored["containers"]] == earlier


def _wait_for_agent(clients: HostClients, pod: str, method: str, params: Mapping[str, Any]) -> None:
    """Repeat a request for as long as the agent is reclaiming memory or CPUs for the pod. Raises AgentError."""
    deadline = time.monotonic() + _RECLAIM_SECONDS
    while clients.agent.call(method, params)["reclaiming"]:
        clients.interruptions.stop_if_received()
        if time.monotonic() > deadline:
            why = f"{RECLAIM_IN_PROGRESS}, or evicted pods are still stopping"
            raise PinRejectedError(f"pod default/{pod} has not got its resources: {why}", hint="run the command again")
        time.sleep(_RECLAIM_POLL_SECONDS)


def unpin_workload(clients: HostClients, name: str, *, container: bool) -> list[str]:
    """Unpin a workload, with or without a running agent, and return the lines to print. Raises AgentError."""
    service = "" if container else services.normalize_service_name(name)
    if service and clients.systemd.is_listening():
        service = services.resolve_service_alias(clients.systemd, service)
    pod, subject = pod_name(service or name), service or f"container {name}"
    path, drop_in = _resolve_manifest_path(clients, pod), clients.units / services.drop_in_path(service)
    has_drop_in = bool(service) and exists(drop_in)
    has_manifest = _read_pinned_pod(path, service) is not None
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
        _write_or_remove_file(path, None)
        undo.pop_all()
    try:
        clients.agent.call("look", {})
        after = clients.agent.fetch_status()
    except AgentNotRunningError:
        returned = give_back_without_agent(clients.systemd, _read_other_pins(path))
        if returned:
            return [f"{subject} is unpinned", *returned]
    except AgentError as error:
        return [f"{subject} is unpinned", f"Warning: the agent has not confirmed that: {error}; see `pinfold status`"]
    else:
        returned = describe_return(before or after, after, f"default/{pod}")
        if not any(each["uid"] == pod_uid(pod) for each in after["pods"]):
            return [f"{subject} is unpinned, and its CPUs are released", *returned]
        if returned:
            return [f"{subject} is unpinned; its eviction is still stopping it", *returned]
    step = f"run `{format_restart_command(service)}`" if service else "recreate the container without --cgroup-parent"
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
    _replace_file_with_rollback(drop_in, None, undo)
    if is_listening:
        clients.systemd.reload()
        if slice_name and not _is_admitted(clients, pod, default=has_manifest):
            services.remove_slice_limits(clients.systemd, slice_name)


def _try_reload(systemd: SystemdBus) -> None:
    with suppress(SystemdError):  # do not mask the error that caused the rollback
        systemd.reload()


def _is_admitted(clients: HostClients, pod: str, *, default: bool) -> bool:
    """Return whether the pod has an allocation, or `default` if the agent is not running."""
    try:
        return pod_uid(pod) in _fetch_admitted_pods(clients)
    except AgentNotRunningError:
        return default


def _resolve_manifest_path(clients: HostClients, pod: str) -> Path:
    try:
        directory = clients.agent.call("manifests", {})["directory"]
    except AgentNotRunningError:
        from pinfold.config.load import load  # slow to import

        if (source := load(find_config(None)).config.sources.manifests) is None:
            raise
        directory = source.path
    return Path(directory, manifest_name(pod))


def _read_pinned_pod(path: Path, service: str) -> Pod | None:
    """Return the pod from the manifest that `pinfold pin` wrote earlier, or None if there is no such manifest.

    Raises BadInputError if the manifest belongs to another workload.
    """
    pods = decode_manifests(path.read_bytes(), str(path)).pods if exists(path) else ()
    if pods and (owner := systemd_service_for_pod(pods[0].pod)) != service:
        hint = "pass --container for a container and omit it for a service; if both have the same name, rename the container"
        raise BadInputError(f"{path} belongs to {owner or 'a container'}", hint=hint)
    return pods[0].pod if pods else None


def _check_manifest_is_readable(path: Path) -> None:
    """Raise BadInputError if an edit has broken a manifest, because the options that it holds would be lost."""
    if exists(path) and (problems := decode_manifests(path.read_bytes(), str(path)).problems):
        hint = "correct the file, or delete it and run `pinfold pin` with all of the workload's options"
        raise BadInputError(str(problems[0]), hint=hint)


def _merge_labels(
    earlier: Mapping[str, str], queue: str | None, preemptible: bool | None, queue_label: str
) -> dict[str, str]:
    labels = dict(earlier)
    if queue is not None:
        labels[queue_label] = queue
    if preemptible is not None:
        labels[PREEMPTIBILITY_LABEL] = str(
            Preemptibility.PREEMPTIBLE if preemptible else Preemptibility.NON_PREEMPTIBLE
        )
    if labels.get(queue_label):  # KAI treats a pod without this label as preemptible
        labels.setdefault(PREEMPTIBILITY_LABEL, str(Preemptibility.NON_PREEMPTIBLE))
    else:
        labels.pop(queue_label, None)
    return labels


def _build_pod_manifest(
    pod: str, service: str, resource_limits: Mapping[str, Quantity], labels: Mapping[str, str], preferences: str = ""
) -> str:
    values = {key: text for key, text in ((UNIT_ANNOTATION, service), (CPU_PREFERENCES, preferences)) if text}
    annotations = {"annotations": values} if values else {}
    limits = {resource: str(amount) for resource, amount in resource_limits.items()}
    manifest = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": pod, "uid": pod_uid(pod), **({"labels": dict(labels)} if labels else {}), **annotations},
        "spec": {"containers": [{"name": CONTAINER, "image": "none", "resources": {"limits": limits}}]},
        **({} if MEMORY in limits else {"status": {"qosClass": str(QOSClass.GUARANTEED)}}),
    }
    return f"{services.PIN_MARK}\n{yaml.safe_dump(manifest, sort_keys=False)}"


def _fetch_pod_status(clients: HostClients, pod: str) -> PodEntry | None:
    """Return the pod's status, or None if it is not admitted. Raises BadInputError if another pod has the same name."""
    status = clients.agent.fetch_status()
    for each in (*status["pods"], *status["refused"]):
        if (each["namespace"], each["name"]) == ("default", pod) and each["uid"] != pod_uid(pod):
            raise BadInputError(
                f"another pod is named default/{pod}", hint="remove or rename the other pod's manifest first"
            )
    return next((each for each in status["pods"] if each["uid"] == pod_uid(pod)), None)


def _fetch_admitted_pods(clients: HostClients) -> Mapping[str, PodEntry]:
    return {each["uid"]: each for each in clients.agent.fetch_status()["pods"]}


def _set_service_slice(clients: HostClients, service: str, slice_name: str, text: str, undo: ExitStack) -> bool:
    """Configure the service to start in the given systemd slice, and return whether systemd was reloaded for that.

    Raises ServiceError if another drop-in overrides the setting.
    """
    path = clients.units / services.drop_in_path(service)
    is_written = path.is_file() and set(text.splitlines()).issubset(path.read_text(errors="replace").splitlines())
    if is_written and services.get_service_slice(clients.systemd, service) == slice_name:
        return False
    undo.callback(clients.systemd.reload)
    _replace_file_with_rollback(path, text, undo)
    clients.systemd.reload()
    if (actual := services.get_service_slice(clients.systemd, service)) != slice_name:
        hint = f"find the drop-in with `systemctl cat {shlex.quote(service)}`, and remove its Slice= line"
        raise services.ServiceError(
            f"{service}: another drop-in overrides {path.name} and sets Slice={actual}", hint=hint
        )
    return True


def _read_file(path: Path) -> str | None:
    return path.read_text(errors="replace") if exists(path) else None


def _replace_file_with_rollback(path: Path, text: str | None, undo: ExitStack) -> None:
    undo.callback(_write_or_remove_file, path, _read_file(path))  # first, because a write can fail after its rename
    _write_or_remove_file(path, text)


def _write_or_remove_file(path: Path, text: str | None) -> None:
    """Durably write a file, or remove it if `text` is None.

    Raises DropInError on failure, or if the existing file lacks the header comment of `pinfold pin`.
    """
    name = PurePosixPath(path.name)
    changes = drop_in_files.plan_drop_in_changes(
        path.parent, {} if text is None else {name: text}, [name], services.PIN_MARK
    )
    drop_in_files.apply_drop_in_changes(changes, prune=path.suffix == ".conf")  # never remove the manifest directory


def _request_reconcile(clients: HostClients) -> None:
    with suppress(AgentError):  # do not mask the error that caused the rollback
        for _ in range(2):  # an edit other than a resize counts once the agent has read it twice
            clients.agent.call("look", {})
