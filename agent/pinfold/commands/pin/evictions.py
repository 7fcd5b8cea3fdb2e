"""What `pinfold pin` says about the eviction of a pin, and how `pinfold unpin` ends one."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from pinfold.commands.common.agent_discovery import find_config
from pinfold.enforcement.cgroups.systemd.client import SystemdBus, SystemdError
from pinfold.errors import AgentError
from pinfold.model.eviction import CANCEL_REASON
from pinfold.model.pod import Pod
from pinfold.parts.teams.evicted_units import read_unit_graph
from pinfold.parts.teams.offline_return import EvictedServices, format_start_command
from pinfold.parts.teams.rules.unit_graph import AGENT_UNIT, Workload, plan_stop
from pinfold.policies.pods.host_workloads import loadable_unit, may_be_evicted, systemd_service_for_pod
lazy from pinfold.checkpoints.store import StateStore
lazy from pinfold.config.load import load

type Status = Mapping[str, Any]


def describe_eviction(bus: SystemdBus, pod: Pod, others: Sequence[Pod]) -> list[str]:
    """Return the lines that say what an eviction of a preemptible service would do, as the units are now."""
    service = systemd_service_for_pod(pod)
    if not service or not may_be_evicted(pod):
        return []
    pins = {systemd_service_for_pod(other): other for other in others if systemd_service_for_pod(other)}
    try:
        graph = read_unit_graph(bus)
        graph.read_requirements(map(loadable_unit, pins))
        names = {unit: other.namespaced_name for unit, other in pins.items()}
        plan = plan_stop(graph, Workload(pod.namespaced_name, service, is_assumed_running=True), names, [AGENT_UNIT])
        effect = plan.effect
        dependents = graph.find_dependents([loadable_unit(service)]) - {loadable_unit(service), *effect.units}
    except SystemdError as error:
        return [f"Warning: the units that depend on {service} are unknown: {error}"]
    reached = sorted(unit for unit, other in pins.items() if other.namespaced_name in effect.pins)
    protected = [unit for unit in reached if not may_be_evicted(pins[unit])]
    if effect.obstacle:
        return [f"Warning: {service} cannot be evicted: {effect.obstacle}"]
    if protected:
        return [
            f"Warning: {service} cannot be evicted: its stop would reach {', '.join(protected)}, which is not preemptible"
        ]
    lines = [f"An eviction also stops {', '.join(effect.units)}, until the service returns"] if effect.units else []
    if dependents:
        lines.append(f"These units depend on it too, and stop with it if they run: {', '.join(sorted(dependents))}")
    if plan.clients:
        clients = ", ".join(client.name for client in plan.clients)
        lines.append(f"These services want it, and are started at its return if they fail without it: {clients}")
    if reached:
        lines.append(f"It is evicted only while these pins are preemptible too: {', '.join(reached)}")
    return lines


def list_saved_units(status: Status, pod: str = "") -> dict[str, bool]:
    """Return whether each unit that an eviction has stopped will be started. With `pod`, only for that victim."""
    units: dict[str, bool] = {}
    for eviction in status.get("evictions", ()):
        if eviction["phase"] != "finished" and pod in ("", eviction["pod"]):
            units |= {unit["name"]: not unit["cancelled"] for unit in eviction["units"]}
    return units


def describe_return(before: Status, after: Status, pod: str = "") -> list[str]:
    """Return the lines that say what the agent has done with the units of a victim, or of all victims."""
    units, remaining = list_saved_units(before, pod), list_saved_units(after)
    wanted = [name for name, is_wanted in units.items() if is_wanted]
    started = [name for name in wanted if name not in remaining]
    later = [name for name in wanted if name in remaining]
    return _describe(started, later, [name for name in units if name not in wanted])


def give_back_without_agent(bus: SystemdBus, pins: Sequence[Pod]) -> list[str]:
    """End the evictions of all victims except these pins, and return the lines to print."""

    # slow to import
    directory = Path(load(find_config(None)).config.state.directory)
    services = EvictedServices(directory, bus, {pin.uid: systemd_service_for_pod(pin) for pin in pins})
    units: list[str] = []
    try:
        if not (units := services.list_units()):
            return []
        with StateStore(directory):
            plan = services.give_back()
    except AgentError as error:
        step = f"run `{format_start_command(units)}`" if units else error.hint
        return [f"Warning: the units that an eviction has stopped were not started: {error}; {step}"]
    return _describe(plan.starts, list(dict(plan.deferred)), plan.cancelled)


def _describe(started: Sequence[str], later: Sequence[str], cancelled: Sequence[str]) -> list[str]:
    lines = []
    if started:
        lines.append(f"Started the units that the eviction had stopped: {', '.join(started)}")
    if later:
        lines.append(f"Not started yet: {', '.join(later)}; `pinfold status` shows the eviction that they wait for")
    if cancelled:
        lines.append(f"Not started, because {CANCEL_REASON}: {', '.join(cancelled)}")
    return lines
