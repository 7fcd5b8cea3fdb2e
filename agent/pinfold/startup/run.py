"""Builds the agent from its configuration, starts its components in order, and shuts them down.

Optional components are imported lazily, so disabled ones are never loaded. The modules `servers`, `report`,
`source_settings` and `backends` do the same.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

from pinfold.checkpoints import file_names
from pinfold.checkpoints.kubelet_copies import KubeletFiles
from pinfold.checkpoints.mode import Mode
from pinfold.checkpoints.store import StateStore
from pinfold.config.kubelet.locate import Kubelet
from pinfold.config.load import LoadedConfig
from pinfold.config.resolve.cgroups import parse_parent_cgroup_path
from pinfold.config.resolve.kubelet.policy import is_kubelet_pinning_disabled
from pinfold.config.resolve.kubelet.reservation import check_kubelet_reservation
from pinfold.config.resolve.kubelet.settings import (
    KubeletWatch,
    apply_kubelet_defaults,
    discover_kubelet,
    inherits_kubelet_settings,
    kubelet_cgroup_root_setting,
    with_kubelet_defaults,
)
from pinfold.config.resolve.servers import configured_sockets, status_page_url
from pinfold.config.resolve.sources import node_name
from pinfold.config.schema import Config
from pinfold.daemon.decide.state import NodeRules, Snapshot, StateManager
from pinfold.daemon.enforce.host_isolation import HostIsolation, build_isolator, runs_in_installed_unit
from pinfold.daemon.enforce.memory_holder import start_memory_holder
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.features import Feature
from pinfold.daemon.gate.late_starts import start_restart_worker
from pinfold.daemon.inbox import ChangedInput, Inbox
from pinfold.daemon.initial_state import load_saved_state
from pinfold.daemon.loop import Daemon
from pinfold.daemon.loop_io import LoopInputs, LoopOutputs
from pinfold.daemon.observe.devices import DeviceOptions, DeviceWatch
from pinfold.daemon.observe.interference import InterferenceMeter
from pinfold.daemon.observe.node_version import NodeVersion
from pinfold.daemon.observe.observer import PodSources
from pinfold.daemon.pins.confined_units import ConfinedUnits
from pinfold.daemon.pins.exec_kills import ExecKillWatch
from pinfold.daemon.pins.host_workloads import PinWatch
from pinfold.daemon.publish.decision_log import DecisionLog
from pinfold.daemon.publish.publisher import Publisher
from pinfold.daemon.publish.taint_readiness import StartupTaint
from pinfold.daemon.release_cleanup import (
    CgroupAccess,
    connect_to_runtime,
    widen_stored_cpusets,
    withdraw_pod_annotations,
)
from pinfold.enforcement.cgroups.files import KernelCgroupFiles
from pinfold.explain.rules.eviction_decision import describe_replacement_without_eviction
from pinfold.isolation.rules.cpus import workload_cgroups
from pinfold.model.state import PodRecord, State
from pinfold.podresources.view import Shape
from pinfold.policies.managers import why_nothing_is_pinned
from pinfold.startup.backends import Backend, build_no_op_enforcement
from pinfold.startup.config_watch import ConfigWatch
from pinfold.startup.descriptors import agent_connection_limits, reserve_descriptors
from pinfold.startup.exit_reason import record_start
from pinfold.startup.kubelet_devices import NOT_READ, kubelet_topology
from pinfold.startup.last_failure import clear_failure
from pinfold.startup.other_managers import find_conflicting_programs
from pinfold.startup.preflight import (
    build_sources_and_backend,
    check_ports,
    check_state_owner,
    is_start_gate_enabled,
    setting_warnings,
)
from pinfold.startup.reports import build_remote_sinks, build_reporter, show_pods_to_writer, start_event_writer
from pinfold.startup.servers import AgentServers
from pinfold.status.node_view import NodeSnapshots
from pinfold.status.series import Counters
from pinfold.support.log import log_event
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.process.own_pod import own_pod_name
from pinfold.support.process.service_manager import from_environment
from pinfold.support.process.signals import handle_signals
from pinfold.support.servers.health import HealthCheckResult, HealthChecks
from pinfold.support.servers.loop import SWITCH_SECONDS, ServingLoop
from pinfold.support.servers.sockets import check_sockets_not_in_use
from pinfold.topology.sysfs.hotplug import HotplugError, HotplugWatcher, KernelEventSource

if TYPE_CHECKING:
    from pinfold.daemon.gate.plugin import StartGate
    from pinfold.parts.queues.accountant.server import QueueServer

_log = logging.getLogger("pinfold")


def run(
    loaded: LoadedConfig, path: Path | None, flags: dict[str, Any], on_started: Callable[[], None] = lambda: None
) -> None:
    """Build and start the agent, serve until SIGTERM or SIGINT, and shut it down.

    path, flags: the configuration file and command-line flags, which are read again on reload.
    on_started: called once all sockets are listening.
    """
    config, inbox = loaded.config, Inbox()
    sys.setswitchinterval(SWITCH_SECONDS)
    # the default action of SIGHUP would terminate the agent during startup, and systemd would not restart it
    signal.signal(signal.SIGHUP, lambda *_: inbox.notify(ChangedInput.CONFIGURATION))
    found = (
        discover_kubelet(config)
        if inherits_kubelet_settings(config) or config.enforcement.backend_traits.enforces_allocations
        else Kubelet(Path())
    )
    check_state_owner(config, lambda: found)

    def on_kubelet_changed() -> None:
        inbox.notify(ChangedInput.MACHINE)
        if backend.conflicts and own_pod_name() is not None and is_kubelet_pinning_disabled(watch.kubelet):
            log_event(_log, logging.INFO, "the kubelet no longer pins; restarting to take over")
            inbox.stop()

    def on_source_recovered() -> None:
        watch.refresh()
        version.refresh()

    watch = KubeletWatch(config, found, on_kubelet_changed)
    version = NodeVersion(config, partial(inbox.notify, ChangedInput.MACHINE))
    files = ConfigWatch(loaded, path, flags, lambda each: version.apply(apply_kubelet_defaults(each, watch.kubelet)))
    rules = files.rules
    counters, health_checks = Counters(), HealthChecks()
    with ExitStack() as stack:
        loop = stack.enter_context(ServingLoop(reserve_descriptors(agent_connection_limits(config))))
        on_cgroups_changed = partial(inbox.notify, ChangedInput.CGROUPS)
        feeds, backend = build_sources_and_backend(config, loop, stack, on_cgroups_changed, lambda: watch.kubelet)
        _log_warnings(with_kubelet_defaults(loaded, found), backend, rules.rules, found)
        sources = PodSources(feeds, health_checks, on_recovered=on_source_recovered)
        # Observe-only allocations differ from the kubelet's. If saved, they would move containers after migration.
        store = stack.enter_context(StateStore(Path(config.state.directory), read_only=bool(backend.conflicts)))
        # check before any write: an agent that cannot serve must not touch another agent's pods
        check_sockets_not_in_use(access.path for access in configured_sockets(config))
        check_ports(config)
        if not backend.conflicts:
            record_start(config)
        observe_write = partial(counters.observe, "pinfold_state_write_duration_seconds")
        state_manager = load_saved_state(
            store, rules.rules, observe_write, BoundedCalls(on_late_completion=inbox.notify)
        )

        def get_snapshot() -> Snapshot:
            return state_manager.snapshot

        enforces = state_manager.frozen is None and not backend.conflicts
        enforcement = backend.open() if enforces else _build_observe_only_backend(backend, health_checks)
        memory_holder = start_memory_holder(config, enforcement, KernelCgroupFiles(), stack)
        host, units = _build_host_isolation(config, enforcement, watch, stack)
        gate = (
            build_start_gate(config, state_manager, counters, inbox, sources, enforcement, host)
            if enforces and is_start_gate_enabled(config)
            else None
        )
        if gate is not None and memory_holder is not None:
            gate.check_updates(memory_holder.check_update)
        taint = StartupTaint(config, get_snapshot, health_checks, gate, inbox.notify)
        serving = AgentServers(
            config, loop, get_snapshot, counters, health_checks, inbox, gate, lambda: watch.kubelet, taint.is_present
        )
        queues = _start_queue_server(config, loop, get_snapshot, serving.views, inbox, stack)
        events = None if backend.conflicts else start_event_writer(config, stack)
        announce = events.enqueue if events is not None else lambda event: None
        restart_endpoint = _find_restart_endpoint(config, found, state_manager) if gate is not None else ""
        senders = build_remote_sinks(config, counters, health_checks, inbox.notify)
        show_pods_to_writer(feeds, senders)
        reporter = build_reporter(config, counters, senders, queues, inbox.notify)
        stack.callback(_withdraw_annotations_if_released, config, state_manager)  # once the senders have stopped

        def get_starting_pods() -> frozenset[str]:
            return gate.reported.created if gate is not None else frozenset()

        def complete_release(state: State) -> Sequence[str]:
            if not (enforces and config.sources.has_kubelet_source):
                return ()
            still_held = memory_holder.lift_all() if memory_holder is not None else ()
            with connect_to_runtime(config, watch.kubelet) as runtime:
                return [*still_held, *widen_stored_cpusets(config, state, runtime, CgroupAccess())]

        evictions = None
        if enforces and config.enforcement.eviction is not None:
            from pinfold.daemon.evictions.unplaced_pods import start_evictions

            evictions = start_evictions(
                config, state_manager, counters, announce, inbox.notify, health_checks.is_ready, stack
            )

        def describe_replacement(record: PodRecord) -> str:
            if evictions is None:
                return describe_replacement_without_eviction(record)
            return evictions.describe(record.pod.uid)

        def start_features() -> Iterator[Feature]:
            """Yield the configured features, in the order in which the loop calls them."""
            if config.sources.has_kubelet_source:
                from pinfold.daemon.enforce.sandbox_updater import start_sandbox_updater
                from pinfold.daemon.observe.claim_watch import ClaimWatch

                claims = ClaimWatch(config, inbox.notify, get_starting_pods)
                stack.callback(claims.stop)
                yield claims
                if enforces and (sandboxes := start_sandbox_updater(config.enforcement, on_cgroups_changed, stack)):
                    yield sandboxes
            if memory_holder is not None:
                yield memory_holder
            if evictions is not None:
                yield evictions
            yield serving.tokens
            yield PinWatch(state_manager, enforcement)
            yield ExecKillWatch(enforcement)
            access = None
            if state_manager.rules.options.has_accountant:
                from pinfold.parts.teams.accountant_connection import build_queue_access

                access = build_queue_access(
                    config, queues, senders, reporter, state_manager, is_read_only=bool(backend.conflicts)
                )
                yield access
            if enforces and (config.queues.reclaim or _has_saved_evictions(state_manager.directory)):
                from pinfold.parts.teams.reclaim import HostReclaim

                yield HostReclaim(state_manager, enforcement, counters, access)

        features = tuple(start_features())
        inputs = LoopInputs(
            sources=sources,
            rules=rules,
            check_config=files.check,
            devices=_build_device_watch(config, state_manager, serving, watch, get_starting_pods),
            gate=gate,
            units=units if enforcement.hierarchy is not None else None,
            meter=InterferenceMeter(enforcement, Path(config.node.root), Path(config.enforcement.cgroupRoot)),
        )
        outputs = LoopOutputs(
            publisher=Publisher(
                state_manager,
                health_checks,
                serving.views,
                serving.resources.publish,
                shape=_podresources_response_shape(config),
                upstream=serving.devices,
                reporter=reporter,
                observe_only=bool(backend.conflicts),
            ),
            health_checks=health_checks,
            counters=counters,
            service=from_environment(),
            kubelet_files=_build_kubelet_files_writer(config) if enforces else None,
            decision_log=_build_decision_log(config),
            announce=announce,
            describe_replacement=describe_replacement,
            host=host if state_manager.frozen is None else None,
            restart=start_restart_worker(restart_endpoint, stack) if restart_endpoint else None,
            restarts_all=bool(config.enforcement.restartUnpinned),
            after_release=complete_release,
            recreate_sockets=serving.recreate_sockets,
            problem_sources={
                "startup taint": taint.problems,
                "servers": serving.problems,
                "queue servers": queues.port_problems if queues is not None else tuple,
                "reports": reporter.problems,
                "events": events.problems if events is not None else tuple,
                "configuration check": files.problems,
            },
            page=status_page_url(config),
        )
        daemon = Daemon(inbox, state_manager, enforcement, inputs, outputs, features)
        version.start(stack, may_save=state_manager.frozen is None)
        _connect_event_sources_to_inbox(inbox, sources, stack)
        if inherits_kubelet_settings(config):
            watch.worker.start()
            stack.callback(watch.worker.stop)
        for target in senders:
            for worker in target.workers:
                worker.start()
                stack.callback(worker.stop)
        serving.start(daemon, stack)
        clear_failure(state_manager.directory)
        if gate is not None:  # started after the servers, because container starts now wait for the reconcile loop
            gate.start()
            stack.callback(gate.stop)
        elif backend.conflicts and is_start_gate_enabled(config):
            _start_passive_plugin(config, stack)
        taint.start(stack)
        _log_started(config, state_manager.rules)
        on_started()
        daemon.run()
    log_event(_log, logging.INFO, "stopped; all pins stay")


def _withdraw_annotations_if_released(config: Config, state_manager: StateManager) -> None:
    """An agent that is stopped right after a release may not have rewritten the annotations of its pods yet."""
    if state_manager.mode is Mode.RELEASED:
        for warning in withdraw_pod_annotations(config):
            log_event(_log, logging.WARNING, "report not delivered", target="kubernetes", error=warning)


def _find_restart_endpoint(config: Config, kubelet: Kubelet, state_manager: StateManager) -> str:
    """Return the runtime's socket if this agent may restart containers. By default, only the first one after a reboot may."""
    may_restart = config.enforcement.restartUnpinned
    if may_restart is None:
        may_restart = state_manager.rules.has_rebooted_since(state_manager.state)
    return (config.enforcement.runtimeEndpoint or kubelet.runtime_endpoint) if may_restart else ""


def _log_warnings(loaded: LoadedConfig, backend: Backend, rules: NodeRules, kubelet: Kubelet) -> None:
    for warning in setting_warnings(loaded):
        log_event(_log, logging.WARNING, "configuration", oddity=warning)
    if backend.enforcement.hierarchy is not None:
        for other in find_conflicting_programs(Path(loaded.config.node.root) / "proc", agent_pids=(os.getpid(),)):
            log_event(_log, logging.WARNING, "another program pins containers here", who=other, hint=other.hint)
        if (error := check_kubelet_reservation(loaded.config, rules.managers, kubelet)) is not None:
            log_event(_log, logging.WARNING, "the scheduler may overfill this node", why=error, hint=error.hint)


def _build_observe_only_backend(backend: Backend, health_checks: HealthChecks) -> Enforcement:
    """Return a backend that writes no cgroups.

    It is used if a kubelet policy conflicts with pinfold, or if a newer pinfold version wrote the state file.
    """
    conflicts = "; ".join(map(str, backend.conflicts))
    if conflicts:
        health_checks.set("kubelet", HealthCheckResult(True, f"observe-only mode: {conflicts}"))
        log_event(_log, logging.WARNING, "only observing", why=conflicts)
    return replace(build_no_op_enforcement(conflicts), is_simulated=backend.enforcement.is_simulated)


def _build_host_isolation(
    config: Config, enforcement: Enforcement, watch: KubeletWatch, stack: ExitStack
) -> tuple[HostIsolation, ConfinedUnits]:
    """Build the host isolation component, even if host isolation is disabled, and the reader of the host's units.

    The component is always needed, because a reload may enable isolation, or earlier host changes may need reverting.
    """

    def find_workload_cgroups() -> frozenset[PurePosixPath]:
        roots = (config.enforcement.kubeletCgroupRoot, kubelet_cgroup_root_setting(watch.kubelet))
        found = enforcement.kubelet.top if enforcement.kubelet is not None else None
        expected = workload_cgroups(parse_parent_cgroup_path(config.enforcement.parent), roots)
        return expected if found is None else expected | {found.path}

    isolator = build_isolator(config)
    host = HostIsolation(
        isolator,
        find_workload_cgroups,
        enforces=enforcement.hierarchy is not None,
        get_slice=enforcement.slices.slice_path if enforcement.slices is not None else None,
        is_installed=runs_in_installed_unit(),
    )
    stack.callback(host.stop)
    return host, ConfinedUnits(isolator, find_workload_cgroups, host.confinements)


def _has_saved_evictions(state_directory: Path) -> bool:
    """Return whether an earlier run may have left evictions to finish, or services that must be allowed to start again."""
    names = (file_names.EVICTIONS, file_names.INHIBITORS, file_names.INHIBITOR_ANCHOR)
    return any(os.path.lexists(state_directory / name) for name in names)


def _start_queue_server(
    config: Config,
    loop: ServingLoop,
    get_snapshot: Callable[[], Snapshot],
    views: NodeSnapshots,
    inbox: Inbox,
    stack: ExitStack,
) -> QueueServer | None:
    """Start the accountant inside the agent's process, if `queues.enabled` is set."""
    if not config.queues.enabled:
        return None
    from pinfold.parts.queues.accountant.server import QueueServer
    from pinfold.policies.resize.queue_check import find_local_pod

    return stack.enter_context(
        QueueServer(
            config.queues,
            loop,
            find_local_pod=lambda name: find_local_pod(get_snapshot().state, name),
            find_local_wait=views.describe_wait,
            local_node=node_name(config),
            node_page=status_page_url(config),
            get_evictions=views.list_evictions,
            on_objects_changed=inbox.notify,
            waits_for_ports=True,
        )
    )


def _connect_event_sources_to_inbox(inbox: Inbox, sources: PodSources, stack: ExitStack) -> None:
    """Make hotplug events, pod sources and signals wake the reconcile loop."""

    def on_hotplug(events: str) -> None:
        log_event(_log, logging.INFO, "hotplug", events=events)
        inbox.notify(ChangedInput.MACHINE)

    try:
        hotplug = HotplugWatcher(KernelEventSource(), on_hotplug)
    except HotplugError as error:
        log_event(_log, logging.WARNING, "hotplug is not watched", error=error, hint=error.hint)
    else:
        hotplug.start()
        stack.callback(hotplug.stop)
    sources.start(inbox.notify, partial(inbox.notify, ChangedInput.SHARED_PODS))
    stack.callback(sources.stop)
    reload = partial(inbox.notify, ChangedInput.CONFIGURATION)
    handle_signals({signal.SIGTERM: inbox.stop, signal.SIGINT: inbox.stop, signal.SIGHUP: reload})


def build_start_gate(
    config: Config,
    state_manager: StateManager,
    counters: Counters,
    inbox: Inbox,
    sources: PodSources,
    enforcement: Enforcement,
    host: HostIsolation,
) -> StartGate:
    """Build the NRI plugin that delays containers until they are pinned."""
    from pinfold.daemon.gate.plugin import StartGate
    from pinfold.daemon.gate.specs import GateOptions
    from pinfold.daemon.gate.waits import LoopAccess

    def on_containers_changed() -> None:
        sources.refresh()
        inbox.notify()

    section = config.enforcement
    assert section.nri is not None
    options = GateOptions(
        socket=Path(section.nri.socket),
        wait_seconds=section.nri.waitSeconds,
        startup_seconds=section.nri.startupSeconds,
        required=section.nri.required,
        unplaced=section.unplaced,
        in_creation=section.backend_traits.through_runtime,
        after_update=enforcement.units is not None and section.backend_traits.writes_directly,
        sandboxed_handlers=tuple(section.sandboxedHandlers),
        updates_sandboxes=bool(section.runtimeEndpoint),
    )
    loop = LoopAccess(
        get_snapshot=lambda: state_manager.snapshot,
        progress=enforcement.progress,
        writer=enforcement.build_start_writer(),
        submit=inbox.submit,
        wake=on_containers_changed,
        poll=sources.refresh,
        follow_resize=sources.follow_resize,
        find_pod=sources.find_pod,
        wait_for_host=host.wait_until_applied,
        describe_save_delay=state_manager.describe_save_delay,
    )
    return StartGate(options, loop, counters)


def _start_passive_plugin(config: Config, stack: ExitStack) -> None:
    """Register with NRI, so that the runtime starts the containers that require pinfold."""
    from pinfold.daemon.gate.nri_connection import PassivePlugin
    from pinfold.enforcement.runtime.nri import NRIClient

    assert config.enforcement.nri is not None
    client = NRIClient(Path(config.enforcement.nri.socket), PassivePlugin())
    client.start()
    stack.callback(client.stop)


def _build_device_watch(
    config: Config,
    state_manager: StateManager,
    servers: AgentServers,
    watch: KubeletWatch,
    get_starting_pods: Callable[[], frozenset[str]],
) -> DeviceWatch:
    section = config.upstream
    options = DeviceOptions(
        wait_seconds=section.waitSeconds if section is not None else 0.0,
        has_tokens=config.devicePlugin is not None,
        why_not_read=NOT_READ if section is None and config.sources.has_kubelet_source else "",
        get_kubelet_topology=lambda: kubelet_topology(watch.kubelet),
        get_starting_pods=get_starting_pods,
    )
    return DeviceWatch(state_manager, servers.devices, options)


def _build_kubelet_files_writer(config: Config) -> KubeletFiles | None:
    """Return the writer of the kubelet's state files, if enabled."""
    return KubeletFiles(Path(config.state.directory)) if config.state.kubeletFiles else None


def _podresources_response_shape(config: Config) -> Shape:
    """Return the Kubernetes version whose PodResources response format the agent uses (1.37 by default)."""
    return Shape(config.podResources.shape or Shape.V1_37)


def _build_decision_log(config: Config) -> DecisionLog | None:
    """Return the decision log, if enabled."""
    section = config.state
    return DecisionLog(Path(section.directory), section.decisionBytes) if section.decisionBytes else None


def _log_started(config: Config, rules: NodeRules) -> None:
    log_event(
        _log,
        logging.INFO,
        "started",
        cpu_policy=config.cpuManagerPolicy,
        memory_policy=config.memoryManagerPolicy,
        topology_policy=config.topologyManagerPolicy,
        pod_level_managers=rules.managers.gates.pod_level_resource_managers,
        podresources=config.podResources.socket,
        control=config.control.socket,
        page=status_page_url(config),
    )
    if why := why_nothing_is_pinned(rules.managers):
        log_event(_log, logging.WARNING, "nothing is pinned", why=why)
