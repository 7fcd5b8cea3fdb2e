"""Reads systemd's units for `pinfold.parts.teams.rules.unit_graph`, and starts the units that an eviction has stopped.

The units return in one transaction of the transient unit `pinfold-return-*.service`, so their order applies, and
`RefuseManualStart=` does not prevent it. Their failures and start limits are reset first. If systemd refuses the transient
unit, they are started one by one, with all that they want. systemd does not start a socket whose service was started
without it meanwhile.
"""

import math
import os
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from pinfold.enforcement.cgroups.systemd.client import (
    NoSuchUnitError,
    SystemdBus,
    SystemdError,
    SystemdPermissionError,
    SystemdUnreachableError,
    UnsupportedCallError,
)
from pinfold.parts.teams.rules.unit_graph import AGENT_UNIT, StartPlan, Unit, UnitGraph
from pinfold.support.file_types import is_symlink

_RUNTIME_UNITS = "run/systemd/system"
_RUNNING_STATES = ("active", "activating", "reloading", "refreshing")
_RETURN_PREFIX = "pinfold-return-"
# The properties that make up each relation of a `Unit`. Versions before 249 lack some of them.
_RELATIONS = frozendict(
    aliases=("Names",),
    needs=("Requires", "Requisite", "BindsTo"),
    needed_by=("RequiredBy", "RequisiteOf", "BoundBy"),
    follows=("PartOf", "StopPropagatedFrom"),
    followed_by=("ConsistsOf", "PropagatesStopTo"),
    wants=("Wants", "Upholds"),
    wanted_by=("WantedBy", "UpheldBy"),
    triggers=("Triggers",),
    triggered_by=("TriggeredBy",),
    after=("After",),
    conflicts=("Conflicts", "ConflictedBy"),
    successors=("OnSuccess", "OnFailure"),
)
_ESSENTIAL = ("Id", "ActiveState", "LoadState", "RequiredBy", "BoundBy", "ConsistsOf")
_ACTIONS = ("SuccessAction", "FailureAction")
_OPTIONAL = ("SubState", "UnitFileState", "Transient", "RefuseManualStop", "StopWhenUnneeded", *_ACTIONS)
_PROPERTIES = sorted({*_ESSENTIAL, *_OPTIONAL}.union(*_RELATIONS.values()))


def read_unit_graph(bus: SystemdBus, max_seconds: float = math.inf) -> UnitGraph:
    """Return the units as they are now. This and each access to the result raise SystemdError.

    max_seconds: after this time, no further unit is read.
    """
    deadline = bus.read_clock() + max_seconds
    jobs = bus.list_jobs()

    def read(name: str) -> Unit:
        if bus.read_clock() > deadline:
            hint = "check the load of systemd, or use --no-preemptible for a pin that thousands of units depend on"
            raise SystemdError("systemd", f"reading the units takes more than {max_seconds:g} s", hint=hint)
        return _read_unit(bus, jobs, name)

    return UnitGraph(read)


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
    values = bus.get_unit_properties(name, _PROPERTIES)
    if missing := [key for key in _ESSENTIAL if key not in values]:
        raise SystemdError(name, f"systemd does not report {', '.join(missing)}")

    def get_names(relation: str) -> frozenset[str]:
        return frozenset[str]().union(*(values.get(key, ()) for key in _RELATIONS[relation]))

    state = values["ActiveState"]
    job = jobs.get(values["Id"], "")
    is_loaded = values["LoadState"] == "loaded" and not _has_runtime_mask(bus, name)
    is_inactive_service = is_loaded and name.endswith(".service") and not is_running(state, job)
    actions = (f"{key}={values[key]}" for key in _ACTIONS if values.get(key, "none") != "none")
    return Unit(
        name=name,
        aliases=get_names("aliases"),
        is_loaded=is_loaded,
        is_running=is_running(state, job),
        is_starting=state != "active",
        has_failed=state == "failed",
        has_hit_limit=state == "failed" and _has_hit_limit(bus, name),
        has_finished=values.get("SubState") in ("exited", "elapsed"),
        is_enabled=is_loaded and _is_enabled(bus, name, values),
        is_transient=values.get("Transient", False),
        is_oneshot=is_inactive_service and bus.get_unit_property(name, "Service", "Type") == "oneshot",
        refuses_stop=values.get("RefuseManualStop", False),
        stops_when_unneeded=values.get("StopWhenUnneeded", False),
        action=next(actions, ""),
        needs=get_names("needs"),
        needed_by=get_names("needed_by"),
        follows=get_names("follows"),
        followed_by=get_names("followed_by"),
        wants=get_names("wants"),
        wanted_by=get_names("wanted_by"),
        triggers=get_names("triggers"),
        triggered_by=get_names("triggered_by") | _find_accepting_socket(bus, name),
        after=get_names("after"),
        conflicts=frozenset(other for other in get_names("conflicts") if not other.startswith(_RETURN_PREFIX)),
        successors=get_names("successors"),
    )


def _has_hit_limit(bus: SystemdBus, name: str) -> bool:
    kind = name.rpartition(".")[2].capitalize()
    return kind in ("Socket", "Path") and str(bus.get_unit_property(name, kind, "Result")).endswith("limit-hit")


def _is_enabled(bus: SystemdBus, name: str, values: Mapping[str, Any]) -> bool:
    if values.get("UnitFileState") not in ("enabled", "enabled-runtime", "disabled", "linked", "indirect"):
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
    return is_symlink(path) and str(path.readlink()) == os.devnull


def _find_accepting_socket(bus: SystemdBus, name: str) -> frozenset[str]:
    """Return the socket with Accept=yes that starts the instances of a template. TriggeredBy= does not show it."""
    prefix, is_instance, _ = name.partition("@")
    socket = f"{prefix}.socket"
    if is_instance and name.endswith(".service") and bus.get_unit_property(socket, "Socket", "Accept"):
        return frozenset({socket})
    return frozenset()


def start_units(bus: SystemdBus, plan: StartPlan) -> None:
    """Start the units of a plan, whatever start limits they have reached. Raises SystemdError."""
    if not plan.starts:
        return
    for name in plan.starts:
        bus.reset_failed(name)
    helper = f"{_RETURN_PREFIX}{secrets.token_hex(4)}.service"
    try:
        bus.start_together(helper, "Start the units that pinfold has evicted", plan.starts, plan.suppressed)
    except SystemdPermissionError, UnsupportedCallError:  # a policy can forbid transient units
        request_for_each(bus.start, plan.starts)


def request_for_each(request: Callable[[str], None], units: Sequence[str]) -> None:
    """Request the start or stop of each unit that exists. Raises the first SystemdError, after all requests."""
    errors = []
    for unit in units:
        try:
            request(unit)
        except NoSuchUnitError:
            pass
        except SystemdError as error:
            errors.append(error)
    if errors:
        raise errors[0]
