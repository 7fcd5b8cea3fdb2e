"""Reads systemd's units for `agent.policy.reconcile.unit_graph`, and starts the units that an eviction has stopped."""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from agent.node.cgroups.systemd import SystemdBus, SystemdError, SystemdUnreachableError
from agent.policy.reconcile.unit_graph import AGENT_UNIT, StartPlan, Unit, UnitGraph

_RUNTIME_UNITS = "run/systemd/system"
_RUNNING_STATES = ("active", "activating", "reloading", "refreshing")


def read_unit_graph(bus: SystemdBus) -> UnitGraph:
    """Return the units as they are now. This and each access to the result raise SystemdError."""
    return UnitGraph(partial(_read_unit, bus, bus.list_jobs()))


def is_running(state: str, job: str) -> bool:
    """Return whether a unit with this ActiveState and this type of queued job runs, or is about to."""
    return job != "stop" and (state in _RUNNING_STATES or job in ("start", "restart"))


def list_own_units() -> frozenset[str]:
    """Return the agent's packaged unit, and the service in which this process runs."""
    names = {AGENT_UNIT}
    with suppress(OSError):
        services = [part for part in Path("/proc/self/cgroup").read_text().split("/") if ".service" in part]
        names.update(service.split()[0] for service in services[-1:])
    return frozenset(names)


def _read_unit(bus: SystemdBus, jobs: Mapping[str, str], name: str) -> Unit:
    values = bus.get_unit_properties(name)

    def get_names(*properties: str) -> frozenset[str]:  # versions before 249 lack some of these
        return frozenset(other for key in properties for other in values.get(key, ()))

    state, job = values["ActiveState"], jobs.get(values["Id"], "")
    is_loaded = values["LoadState"] == "loaded" and not _has_runtime_mask(bus, name)
    is_inactive_service = is_loaded and name.endswith(".service") and not is_running(state, job)
    actions = (f"{key}={values[key]}" for key in ("SuccessAction", "FailureAction") if values[key] != "none")
    return Unit(
        name=name,
        aliases=get_names("Names"),
        is_loaded=is_loaded,
        is_running=is_running(state, job),
        is_starting=state != "active",
        has_hit_limit=state == "failed" and _has_hit_limit(bus, name),
        has_finished=values["SubState"] in ("exited", "elapsed"),
        is_enabled=is_loaded and _is_enabled(bus, name, values),
        is_transient=values["Transient"],
        is_oneshot=is_inactive_service and bus.get_unit_property(name, "Service", "Type") == "oneshot",
        refuses_stop=values["RefuseManualStop"],
        stops_when_unneeded=values["StopWhenUnneeded"],
        action=next(actions, ""),
        needs=get_names("Requires", "Requisite", "BindsTo"),
        needed_by=get_names("RequiredBy", "RequisiteOf", "BoundBy"),
        follows=get_names("PartOf", "StopPropagatedFrom"),
        followed_by=get_names("ConsistsOf", "PropagatesStopTo"),
        wants=get_names("Wants", "Upholds"),
        wanted_by=get_names("WantedBy", "UpheldBy"),
        triggers=get_names("Triggers"),
        triggered_by=get_names("TriggeredBy") | _find_accepting_socket(bus, name),
        after=get_names("After"),
    )


def _has_hit_limit(bus: SystemdBus, name: str) -> bool:
    kind = name.rpartition(".")[2].capitalize()
    return kind in ("Socket", "Path") and str(bus.get_unit_property(name, kind, "Result")).endswith("limit-hit")


def _is_enabled(bus: SystemdBus, name: str, values: Mapping[str, Any]) -> bool:
    if values["UnitFileState"] not in ("enabled", "enabled-runtime", "disabled", "linked", "indirect"):
        return False
    try:
        return bus.get_unit_file_state(name).startswith("enabled")
    except SystemdUnreachableError:
        raise
    except SystemdError:  # the file was deleted since the last reload
        return False


def _has_runtime_mask(bus: SystemdBus, name: str) -> bool:
    """Return whether `systemctl mask --runtime` was run. systemd itself ignores that for a unit file in /etc."""
    path = bus.root / _RUNTIME_UNITS / name
    return path.is_symlink() and str(path.readlink()) == os.devnull


def _find_accepting_socket(bus: SystemdBus, name: str) -> frozenset[str]:
    """Return the socket with Accept=yes that starts the instances of a template. TriggeredBy= does not show it."""
    prefix, is_instance, _ = name.partition("@")
    socket = f"{prefix}.socket"
    if is_instance and name.endswith(".service") and bus.get_unit_property(socket, "Socket", "Accept"):
        return frozenset({socket})
    return frozenset()


def start_units(bus: SystemdBus, plan: StartPlan) -> None:
    """Start the units of a plan, whatever start limits they have reached. Raises SystemdError."""
    for name in plan.starts:
        bus.reset_failed(name)
    if plan.starts:
        helper = f"pinfold-return-{secrets.token_hex(4)}.service"
        bus.start_together(helper, "Start the units that pinfold has evicted", plan.starts, plan.suppressed)
