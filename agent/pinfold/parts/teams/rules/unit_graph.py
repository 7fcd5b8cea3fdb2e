"""What the stop of a pinned workload does to other systemd units, and which of them can be started again.

systemd propagates a stop to the units that depend on a unit, but never a start (systemd.unit(5)).

What stops, and what returns:
* The service, the other services in its slice, and each unit that depends on a stopped one (`Unit.needs`, `Unit.follows`) stop,
  and return if they were running. A unit that also depends on another victim waits for that one.
* A unit with `StopWhenUnneeded=yes` that only stopped units need stops and returns.
* A socket, timer, path or automount that triggers the service stops and returns, except an elapsed timer and a transient unit.
* A running service that wants a stopped unit keeps running. It is started at the return if it has failed, unless someone has
  run `systemctl reset-failed` on it. A client without any declared dependency is not covered.
* A running unit that depends on the service only through an inactive one keeps running, but would not start at a boot. It is
  started at the return if it is inactive.
* A running oneshot job stops and runs again. A finished job, or another inactive unit, is started only if a returning unit
  requires it, or if it is a job that a returning service wants and is ordered after.
* A job with `RemainAfterExit=yes` stops, unless it is the pinned service and has no processes. It runs again if it is inactive.
* A container, or the instance for one connection of a socket with `Accept=yes`, stops and does not return.
* A unit does not return if it was disabled, masked or removed meanwhile, or conflicts with a unit that was started meanwhile.
  The units that stop with it stay stopped too.

A stop is not allowed if it would reach the agent, one of SYSTEM_UNITS, a unit that is transient, masked or removed, or a unit
with `SuccessAction=` or `FailureAction=`. `RefuseManualStop=yes` on the service or a trigger prevents it too. A pin that is not
preemptible also prevents it while that pin is inactive, if it could not start.

A client that keeps running may fail during the eviction. `systemctl stop` does not cancel a unit's return, because the unit is
already stopped. `systemctl disable` does, and for a unit that is not enabled, `systemctl mask --runtime` does until the next
boot.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from pinfold.model.eviction import Eviction, EvictionPhase, SavedUnit, StopEffect
from pinfold.policies.pods.host_workloads import is_template, loadable_unit

# The boot, or every service, depends on these. `default.target` is an alias.
SYSTEM_UNITS = frozenset(
    {
        *("default.target", "graphical.target", "multi-user.target", "basic.target", "sysinit.target"),
        *("local-fs.target", "remote-fs.target", "dbus.service", "dbus.socket", "-.mount"),
    }
)
AGENT_UNIT = "pinfold.service"
type Names = frozenset[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Unit:
    """A systemd unit, as far as its stop and its start are concerned."""

    name: str
    aliases: Names = frozenset()
    is_loaded: bool = True  # False if it is masked, removed or invalid
    is_running: bool = False  # active or about to start, and not about to stop
    is_starting: bool = False  # as a oneshot job is, until it has finished
    has_failed: bool = False
    has_hit_limit: bool = False  # a socket or path that has failed because its unit did not start
    has_finished: bool = False  # active, but its command has exited or its timer has elapsed
    is_enabled: bool = False
    is_transient: bool = False
    refuses_stop: bool = False
    stops_when_unneeded: bool = False
    action: str = ""  # a setting with which its end affects the whole system, such as "SuccessAction=reboot"
    needs: Names = frozenset()  # Requires=, Requisite=, BindsTo=: it stops with them, and cannot start without them
    needed_by: Names = frozenset()
    follows: Names = frozenset()  # PartOf=, StopPropagatedFrom=: it stops with them
    followed_by: Names = frozenset()
    wants: Names = frozenset()  # Wants=, Upholds=
    wanted_by: Names = frozenset()
    triggers: Names = frozenset()
    triggered_by: Names = frozenset()
    after: Names = frozenset()
    conflicts: Names = frozenset()  # Conflicts= on either side: its start stops them
    successors: Names = frozenset()  # OnSuccess=, OnFailure=: its stop can start them
    is_oneshot: bool = False  # known only for an inactive service


class UnitGraph:
    """The units at one moment. Each is read once, when it is first needed.

    systemd unloads an inactive unit, and its dependencies with it. A relation therefore counts if either side shows it.
    """

    def __init__(self, read: Callable[[str], Unit]) -> None:
        self._read = read
        self._units: dict[str, Unit] = {}
        self._needed_by: defaultdict[str, set[str]] = defaultdict(set)
        self._followed_by: defaultdict[str, set[str]] = defaultdict(set)

    def __getitem__(self, name: str) -> Unit:
        if name not in self._units:
            unit = self._units[name] = self._read(name)
            for other in unit.needs:
                self._needed_by[other].add(name)
            for other in unit.follows:
                self._followed_by[other].add(name)
        return self._units[name]

    def read_requirements(self, names: Iterable[str]) -> set[str]:
        """Read these units and all that they stop with or trigger, so that they count even if they are not loaded."""

        def get_requirements(name: str) -> Iterable[str]:
            unit = self[name]
            return filter(_is_ordinary, unit.needs | unit.follows | unit.triggers)

        return _find_closure(names, get_requirements)

    def get_needers(self, name: str) -> Names:
        """Return the units that cannot start without this one."""
        return self[name].needed_by | self._needed_by[name]

    def get_dependents(self, name: str) -> Names:
        """Return the units to which systemd propagates the stop of this one."""
        return self.get_needers(name) | self[name].followed_by | self._followed_by[name]

    def find_dependents(self, names: Iterable[str]) -> set[str]:
        """Return these units and their dependents, also the indirect and the inactive ones."""
        return _find_closure(names, lambda name: () if _is_system(self[name]) else self.get_dependents(name))


@dataclass(frozen=True, slots=True)
class Workload:
    """The units of a pin."""

    pod: str  # "namespace/name"
    service: str = ""  # a template stands for the instances of a socket with Accept=yes; "" for containers
    members: tuple[str, ...] = ()  # the units in its slice
    has_processes: bool = False
    is_assumed_running: bool = False  # for a service that has yet to start


@dataclass(frozen=True, slots=True)
class StopPlan:
    """How to stop a workload, and what to remember for its return."""

    effect: StopEffect = field(default_factory=StopEffect)
    requests: tuple[str, ...] = ()  # the units to ask systemd to stop, in order; it stops the others
    stopped_pins: Names = frozenset()  # those of `effect.pins` that lose a running unit
    stopped: tuple[SavedUnit, ...] = ()  # the units that stop and can be started again
    exposed: tuple[SavedUnit, ...] = ()  # the units that keep running, but would not start at a boot
    limited: tuple[SavedUnit, ...] = ()  # the triggers that have failed at a limit
    idle: tuple[str, ...] = ()  # the inactive units that a start of the others would pull in
    clients: tuple[SavedUnit, ...] = ()  # see `Eviction`


@dataclass(frozen=True, slots=True)
class StartPlan:
    """What becomes of the saved units of the evictions that end now."""

    starts: tuple[str, ...] = ()
    suppressed: tuple[str, ...] = ()  # inactive units that the start must not pull in
    cancelled: tuple[str, ...] = ()  # see CANCEL_REASON
    deferred: tuple[tuple[str, str], ...] = ()  # a unit, and the UID of another victim that it must wait for


def plan_stop(graph: UnitGraph, workload: Workload, pins: Mapping[str, str], own_units: Collection[str]) -> StopPlan:
    """Return what the eviction of a workload stops.

    graph: has read the requirements of the pins' services.
    pins: the "namespace/name" of each pin, by its service and by its slice.
    own_units: the agent's units.
    """
    service = workload.service
    roots = list(dict.fromkeys([*([loadable_unit(service)] if service else []), *workload.members]))
    # A job with RemainAfterExit= uses no CPU, and its start would run it again.
    running = [
        name for name in roots if graph[name].is_running and (workload.has_processes or not graph[name].has_finished)
    ]
    if workload.is_assumed_running:
        running = roots
    triggers, stopped = _follow_stop(graph, roots, running)
    requests = (*triggers, *running)

    blocked = _find_closure([*roots, *triggers], graph.get_needers)
    reached = {name for name in graph.find_dependents([*roots, *stopped]) if graph[name].is_running} | stopped
    untriggered = {*graph[trigger].triggers for trigger in stopped}
    obstacle = _find_obstacle(graph, requests, stopped.difference(roots), reached, own_units)

    def find_pins(names: Iterable[str]) -> Names:
        return frozenset(_find_pin(graph[name], pins) for name in names) - {"", workload.pod}

    def save(names: Iterable[str]) -> tuple[SavedUnit, ...]:
        units = (graph[name] for name in sorted(names, key=lambda name: (name != service, name)))
        return tuple(SavedUnit(unit.name, unit.is_enabled) for unit in units if _can_return(unit))

    exposed = [name for name in reached - stopped if not graph[name].is_starting]
    clients = _find_clients(graph, stopped) - reached
    idle = {name for unit in reached | clients for name in graph[unit].wants if _is_idle(graph, name, graph[unit])}
    return StopPlan(
        effect=StopEffect(
            tuple(sorted(stopped.difference(roots))), find_pins(reached | blocked | untriggered), obstacle
        ),
        requests=requests,
        stopped_pins=find_pins(stopped),
        stopped=save(stopped),
        exposed=save(exposed),
        limited=save({name for unit in blocked for name in graph[unit].triggered_by if graph[name].has_hit_limit}),
        idle=tuple(sorted(idle)),
        clients=save(clients),
    )


def _find_clients(graph: UnitGraph, stopped: Collection[str]) -> set[str]:
    """Return the running services that want a stopped unit, also indirectly. They are not stopped, but may fail."""

    def get_running_wanters(name: str) -> Iterable[str]:
        wanters = (graph[wanter] for wanter in filter(_is_ordinary, graph[name].wanted_by))
        return (unit.name for unit in wanters if unit.is_running and not _is_system(unit))

    return {name for name in _find_closure(stopped, get_running_wanters) if name.endswith(".service")}


def _follow_stop(graph: UnitGraph, roots: Sequence[str], running: Sequence[str]) -> tuple[list[str], set[str]]:
    """Return the triggers to stop with the running roots, and all units that stop then.

    A socket or path whose unit cannot start would fail at its trigger limit. Other triggers stay, because systemd could
    not start a socket again once something else has started its service.
    """

    def get_running_dependents(name: str) -> Iterable[str]:
        dependents = () if _is_system(graph[name]) else graph.get_dependents(name)
        return (dependent for dependent in dependents if graph[dependent].is_running)

    triggers: set[str] = set()
    unneeded: set[str] = set()
    while True:
        stopped = _find_closure([*running, *triggers, *unneeded], get_running_dependents)
        blocked = _find_closure([*roots, *triggers], graph.get_needers)
        unavailable = {*roots, *(name for name in blocked if name in stopped or not graph[name].is_running)}
        new_triggers = {
            trigger
            for name in unavailable
            for trigger in graph[name].triggered_by
            if trigger not in stopped and _can_fire(graph[trigger])
        }
        new_unneeded = {
            other
            for name in stopped
            for other in filter(_is_ordinary, graph[name].needs | graph[name].wants)
            if other not in stopped and _is_unneeded(graph, graph[other], stopped)
        }
        if not new_triggers and not new_unneeded:
            return sorted(triggers), stopped
        triggers |= new_triggers
        unneeded |= new_unneeded


def _can_fire(trigger: Unit) -> bool:
    """Return whether a trigger must be stopped. An elapsed timer would fire again, and a transient one would be lost."""
    return trigger.is_running and not trigger.has_finished and not trigger.is_transient


def _is_unneeded(graph: UnitGraph, unit: Unit, stopped: Collection[str]) -> bool:
    if not unit.is_running or not unit.stops_when_unneeded:
        return False
    return all(name in stopped or not graph[name].is_running for name in unit.needed_by | unit.wanted_by)


def _is_idle(graph: UnitGraph, name: str, wanter: Unit) -> bool:
    """Return whether a wanted unit must stay inactive. A job that prepares each start of the other unit must not."""
    if not _is_ordinary(name) or graph[name].is_running or not graph[name].is_loaded:
        return False
    return not (graph[name].is_oneshot and name in wanter.after and wanter.name.endswith(".service"))


def _can_return(unit: Unit) -> bool:
    return not unit.is_transient and not _is_connection(unit)


def _is_connection(unit: Unit) -> bool:
    """Return whether the unit is the instance that a socket with Accept=yes has started for one connection."""
    prefix, is_instance, _ = unit.name.partition("@")
    return bool(is_instance) and unit.name.endswith(".service") and f"{prefix}.socket" in unit.triggered_by


def _find_pin(unit: Unit, pins: Mapping[str, str]) -> str:
    template = f"{unit.name.partition('@')[0]}@.service" if "@" in unit.name else ""
    slices = (name for name in unit.needs if name.endswith(".slice"))
    return next((pins[name] for name in (unit.name, template, *slices) if name in pins), "")


def _find_obstacle(
    graph: UnitGraph, requests: Sequence[str], others: set[str], reached: set[str], own_units: Collection[str]
) -> str:
    for name in sorted(reached):
        if name in own_units:
            return f"its stop would reach {name}, which runs pinfold"
        if _is_system(graph[name]):
            return f"its stop would reach {name}, which the whole system needs"
    for name in requests:
        if graph[name].refuses_stop:
            return f"{name} sets RefuseManualStop=yes"
    for name in sorted({*requests, *others}):
        unit = graph[name]
        if unit.action:
            return f"{name} would stop, and it sets {unit.action}"
        if name in others and unit.is_transient:
            return f"its stop would reach {name}, which is transient and could not be started again"
        if name in others and not unit.is_loaded:
            return f"its stop would reach {name}, which is masked or removed and could not be started again"
    return ""


def plan_start(graph: UnitGraph, evictions: Sequence[Eviction], held: Mapping[str, str]) -> StartPlan:
    """Return which of the saved units of these evictions to start now.

    held: the service of each other victim that may not run yet, by the victim's UID.
    """
    saved_units = [*eviction.saved_units for eviction in evictions]
    failed = [client for eviction in evictions for client in eviction.clients if graph[client.name].has_failed]
    saved_units += failed
    idle = {*eviction.idle_units for eviction in evictions}
    names = list(dict.fromkeys(saved.name for saved in saved_units))
    required = graph.read_requirements(names)
    retired = {saved.name for saved in saved_units if saved.was_enabled and not graph[saved.name].is_enabled}
    missing = {name for name in required if not graph[name].is_loaded and not graph[name].is_running}
    # Without the eviction, `systemctl disable --now` would have stopped the dependents too. Their start would undo it.
    excluded = graph.find_dependents(name for name in retired if not graph[name].is_running)
    excluded |= graph.find_dependents(_find_displaced(graph, names))
    excluded |= _find_closure(missing, graph.get_needers)
    excluded |= graph.find_dependents(name for name in names if name in missing)
    excluded |= _find_closure((name for name in names if graph[name].triggers & missing), graph.get_needers)
    cancelled = [name for name in names if name in excluded]

    deferred: dict[str, str] = {}
    for uid, service in held.items():
        blocked = _find_blocked(graph, service, names)
        excluded |= blocked
        deferred |= {name: uid for name in names if name in blocked and name not in cancelled}
        # A client that wants this victim too is started now, and may fail again.
        deferred |= {client.name: uid for client in failed if graph[client.name].wants & blocked}

    starts = [name for name in names if name not in excluded]
    # A running unit needs no start, which would pull in all that it wants.
    requests = [name for name in starts if not graph[name].is_running]
    wanted = {*graph[unit].wants for unit in requests}
    unwanted = {name for name in wanted.difference(starts) if name in excluded or name in idle}
    suppressed = [name for name in sorted(unwanted) if _can_suppress(graph, name, starts)]
    return StartPlan(tuple(requests), tuple(suppressed), tuple(cancelled), tuple(deferred.items()))


def hand_over(evictions: Sequence[Eviction], returned: Collection[Eviction], plan: StartPlan) -> tuple[Eviction, ...]:
    """Return the evictions after the start of a plan. A deferred unit then belongs to the victim that it waits for."""
    waits_for = dict(plan.deferred)
    result = []
    for eviction in evictions:
        after = eviction
        if eviction in returned:
            after = replace(eviction, service="", units=(), idle_units=(), clients=())
        elif eviction.phase is not EvictionPhase.FINISHED:
            for source in returned:
                if units := [saved for saved in source.saved_units if waits_for.get(saved.name) == eviction.uid]:
                    after = after.with_units(units, source.idle_units)
                clients = (client for client in source.clients if waits_for.get(client.name) == eviction.uid)
                after = replace(after, clients=tuple(dict.fromkeys((*after.clients, *clients))))
        result.append(after)
    return tuple(result)


def _find_displaced(graph: UnitGraph, names: Sequence[str]) -> list[str]:
    """Return the units whose start would stop a unit that someone has started meanwhile.

    Without the eviction, that start would have stopped them. A target, such as shutdown.target, does not count.
    """
    own = set(names).union(*(graph[name].successors for name in names))

    def is_rival(name: str) -> bool:
        return name not in own and not name.endswith(".target") and graph[name].is_running

    return [name for name in names if any(map(is_rival, graph[name].conflicts))]


def _find_blocked(graph: UnitGraph, service: str, names: Sequence[str]) -> set[str]:
    """Return the units that must stay stopped while a service does."""
    blocked = {loadable_unit(service)}
    if is_template(service):  # its socket lists no instance that does not run
        blocked |= graph[loadable_unit(service)].triggered_by
    while True:
        blocked = graph.find_dependents(blocked)
        triggers = {name for name in names if name not in blocked and graph[name].triggers & blocked}
        if not triggers:
            return blocked
        blocked |= triggers


def _can_suppress(graph: UnitGraph, name: str, starts: Collection[str]) -> bool:
    """Return whether a conflict with this unit, which systemd treats as a stop, affects no unit that must run."""
    return not any(other in starts or graph[other].is_running for other in graph.find_dependents([name]))


def _is_system(unit: Unit) -> bool:
    return unit.name in SYSTEM_UNITS or not SYSTEM_UNITS.isdisjoint(unit.aliases)


def _is_ordinary(name: str) -> bool:
    """Return whether an eviction can stop or start a unit that another one requires."""
    return name not in SYSTEM_UNITS and not name.endswith((".slice", ".device"))


def _find_closure(start: Iterable[str], get_next: Callable[[str], Iterable[str]]) -> set[str]:
    found = set(start)
    pending = sorted(found)
    while pending:
        new = sorted(set(get_next(pending.pop())) - found)
        found.update(new)
        pending += new
    return found
