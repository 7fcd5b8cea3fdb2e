"""An agent from its configuration: everything made, started in order, and taken down again.

What is off by configuration is not imported either, here and in `agent.daemon.servers`, `report`, `source_settings` and
`backends`: the function that makes such a part imports it.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from agent.config.load import LoadedConfig, load
from agent.config.schema import Config
from agent.daemon.backends import Backend, observe_only
from agent.daemon.descriptors import agent_listeners, reserve_descriptors
from agent.daemon.enforcement import Enforcement
from agent.daemon.first_state import resume
from agent.daemon.loop import Daemon, Periods
from agent.daemon.observe import DeviceWatch, PodSources
from agent.daemon.preflight import config_warnings, gated, prepare
from agent.daemon.publish import Publisher
from agent.daemon.report import announcer, reporter, senders_of
from agent.daemon.rules import read_machine, rules_of
from agent.daemon.server_settings import page_address, sockets
from agent.daemon.servers import Serving, bound_http
from agent.daemon.settings import free_hugepages_now, refusing_hugepages
from agent.daemon.state import NodeRules, StateManager
from agent.kube.sources.manifests import ManifestDirectory
from agent.log import say
from agent.node.machine.hotplug import Hotplug, HotplugError, KernelEvents
from agent.node.other_managers import other_managers
from agent.node.service_manager import from_environment
from agent.node.signals import act_on
from agent.node.state.decision_log import DecisionLog
from agent.node.state.kubelet_files import KubeletFiles
from agent.node.state.store import StateStore
from agent.policy.managers import why_nothing_is_pinned
from agent.policy.podresources import Shape
from agent.policy.reconcile.beside_kubelet import KUBELET_SOURCES
from agent.serve.health import Check, HealthChecks
from agent.serve.loop import ServingLoop
from agent.serve.series import Counters
from agent.serve.sockets import refuse_taken

if TYPE_CHECKING:
    from agent.accountant.server import QueueServer

_log = logging.getLogger("pinfold")
RESTART_SECTIONS = ("node", "state", "reports", "podResources", "nodeService", "http", "control", "queues")
_LIVE = {"periodSeconds": 1.0, "podQuota": "kubelet"}  # what of `enforcement` a reload applies


def manifests(config: Config, *, pod_level: bool) -> ManifestDirectory | None:
    """The manifests source, if configured."""
    source = config.sources.manifests
    return None if source is None else ManifestDirectory(Path(source.path), pod_level)


def periods(config: Config) -> Periods:
    """How often the loop polls the sources and checks the cgroups."""
    source = config.sources.manifests.periodSeconds if config.sources.manifests is not None else 3600.0
    return Periods(source, config.enforcement.periodSeconds)


def rediscover(daemon: Daemon, config: Config) -> None:
    """Go on under the machine as it is now. Raises AgentError; then everything stays as it was."""
    machine = read_machine(config)
    if machine != daemon.state_manager.managers.machine:
        daemon.state_manager.under(rules_of(machine, config))


def reconfigure(daemon: Daemon, running: Config, path: Path | None, flags: dict[str, Any]) -> None:
    """Apply what can change live, and say what needs a restart. Raises AgentError; then everything stays as it was."""
    config = load(path, flags).config
    rules = rules_of(read_machine(config), config)
    daemon.state_manager.under(rules)
    source, current = manifests(config, pod_level=rules.managers.gates.pod_level_resources), daemon.observer.manifests
    if source is None or current is None or source.path != current.path:
        daemon.observer.manifests = source
    daemon.observer.hugepages = lambda: free_hugepages_now(config)
    daemon.periods = periods(config)
    daemon.rediscover = lambda daemon: rediscover(daemon, config)
    daemon.enforcement.strict_pod_quota = config.enforcement.podQuota == "strict"
    for section in _stale(config, running):
        say(_log, logging.WARNING, "needs a restart", section=section)


def _stale(config: Config, running: Config) -> list[str]:
    """Sections that say something else than what runs, and are not read while it runs."""
    stale = [name for name in RESTART_SECTIONS if getattr(config, name) != getattr(running, name)]
    if config.enforcement.model_copy(update=_LIVE) != running.enforcement.model_copy(update=_LIVE):
        stale.append("enforcement")
    if any(getattr(config.sources, name) != getattr(running.sources, name) for name in KUBELET_SOURCES):
        stale.append("sources")
    return stale


@dataclass(frozen=True, slots=True)
class _Node:
    """What the agent decides about and writes to. newer: the state is of a newer program. decides: false if it only observes."""

    state_manager: StateManager
    enforcement: Enforcement
    newer: bool
    decides: bool


def run(
    loaded: LoadedConfig, path: Path | None, flags: dict[str, Any], started: Callable[[], None] = lambda: None
) -> None:
    """Wire everything up, serve until SIGTERM or SIGINT, and take it down again. path, flags: for a reload.

    started: called once all sockets answer.
    """
    config = loaded.config
    hung_up = threading.Event()
    # by default it would end the start, and systemd would not try again
    signal.signal(signal.SIGHUP, lambda *_: hung_up.set())
    rules = rules_of(read_machine(config), config)
    counters, health_checks = Counters(), HealthChecks()
    with ExitStack() as stack:
        loop = stack.enter_context(ServingLoop(reserve_descriptors(agent_listeners(config))))
        feeds, backend = prepare(config, loop, stack)
        for warning in config_warnings(loaded):
            say(_log, logging.WARNING, "configuration", oddity=warning)
        if backend.enforcement.hierarchy is not None:
            for other in other_managers(Path(config.node.root) / "proc", own=(os.getpid(),)):
                say(_log, logging.WARNING, "another program pins containers here", who=other, hint=other.hint)
        sources = PodSources(feeds, health_checks)
        store = stack.enter_context(StateStore(Path(config.state.directory)))
        # first of all: an agent that cannot serve must not touch the pods of another
        refuse_taken(access.path for access in sockets(config))
        listening = bound_http(config, stack)
        node = _node(store, rules, counters, health_checks, backend)
        serving = Serving(config, loop, node.state_manager, counters, health_checks, lambda: daemon.reconcile())  # noqa: PLW0108 - made below
        queues = _queue_server(config, loop, stack)
        announce = announcer(config, stack)
        evictions = None  # an agent that only observes evicts no pod
        if node.decides and config.enforcement.eviction is not None:
            from agent.daemon.evictions import evictions_of

            evictions = evictions_of(config, counters, announce, lambda: daemon.reconcile(), stack)  # noqa: PLW0108 - made below
        senders = senders_of(config, counters)
        publisher = Publisher(
            node.state_manager,
            health_checks,
            serving.shown,
            serving.resources.publish,
            shape=_shape(config),
            upstream=serving.devices,
            reporter=reporter(config, node.state_manager, counters, senders, queues),
            observes=bool(backend.conflicts),
            hugepages=lambda: refusing_hugepages(config),
        )
        daemon = Daemon(
            node.state_manager,
            manifests(config, pod_level=rules.managers.gates.pod_level_resources),
            node.enforcement,
            publisher,
            health_checks,
            counters,
            from_environment(),
            periods=periods(config),
            reconfigure=lambda daemon: reconfigure(daemon, config, path, flags),
            hugepages=lambda: free_hugepages_now(config),
            rediscover=lambda daemon: rediscover(daemon, config),
            kubelet_files=_kubelet_files(config) if not node.newer else None,
            decision_log=_decision_log(config),
            sources=sources,
            announce=announce,
            devices=_device_watch(config, node.state_manager, serving),
            evictions=evictions,
            page=page_address(config),
        )
        if queues is not None:
            daemon.observer.refuse_growth = queues.service.refuse_growth
        _listen(daemon, sources, stack)
        if hung_up.is_set():
            daemon.reload()
        for target in senders:
            target.sender.worker.start()
            stack.callback(target.sender.worker.stop)
        serving.start(daemon, listening, stack)
        if node.decides and gated(config):
            _hold_starts(config, daemon, counters, stack)
        _say_started(config, rules)
        started()
        daemon.run()
    say(_log, logging.INFO, "stopped; all pins stay")


def _node(
    store: StateStore, rules: NodeRules, counters: Counters, health_checks: HealthChecks, backend: Backend
) -> _Node:
    """The state in force and the cgroups. Only observes if a kubelet pins here too, or a newer pinfold wrote the state."""
    state_manager = resume(
        store, rules, lambda seconds: counters.observe("pinfold_state_write_duration_seconds", seconds)
    )
    newer = state_manager.frozen is not None
    decides = not newer and not backend.conflicts
    pinned = "; ".join(map(str, backend.conflicts))
    enforcement = backend.open() if decides else observe_only(pinned)
    if backend.conflicts:
        health_checks.set("kubelet", Check(True, f"only observing: {pinned}"))
        say(_log, logging.WARNING, "only observing", why=pinned)
    return _Node(state_manager, enforcement, newer, decides)


def _queue_server(config: Config, loop: ServingLoop, stack: ExitStack) -> QueueServer | None:
    """The accountant in this process, started; None where none is wanted."""
    if not config.queues.enabled:
        return None
    from agent.accountant.server import QueueServer

    return stack.enter_context(QueueServer(config.queues, loop))


def _listen(daemon: Daemon, sources: PodSources, stack: ExitStack) -> None:
    """Have the kernel, the pod sources and signals wake the daemon."""
    try:
        hotplug = Hotplug(KernelEvents(), daemon.machine_changed)
    except HotplugError as error:
        say(_log, logging.WARNING, "hotplug is not watched", error=error, hint=error.hint)
    else:
        hotplug.start()
        stack.callback(hotplug.stop)
    sources.start(daemon.reconcile)
    stack.callback(sources.stop)
    act_on({signal.SIGTERM: daemon.stop, signal.SIGINT: daemon.stop, signal.SIGHUP: daemon.reload})


def _hold_starts(config: Config, daemon: Daemon, counters: Counters, stack: ExitStack) -> None:
    """Have the runtime hold containers back until they are pinned. Last of all: before, the loop could not answer."""
    from agent.daemon.gate import StartGate

    section = config.enforcement
    assert section.nri is not None
    gate = StartGate(
        Path(section.nri.socket),
        section.nri.waitSeconds,
        daemon.state_manager,
        daemon.enforcement,
        counters,
        daemon.hold_start,
        daemon.containers_changed,
        in_creation=section.backend == "cri",
    )
    daemon.gate = gate
    daemon.observer.started = lambda: gate.instances
    gate.start()
    stack.callback(gate.stop)


def _device_watch(config: Config, state_manager: StateManager, serving: Serving) -> DeviceWatch:
    section = config.podResources.upstream
    return DeviceWatch(state_manager, serving.devices, section.waitSeconds if section is not None else 0.0)


def _kubelet_files(config: Config) -> KubeletFiles | None:
    """The kubelet's files beside the state, where they are wanted."""
    return KubeletFiles(Path(config.state.directory)) if config.state.kubeletFiles else None


def _shape(config: Config) -> Shape:
    """The release whose PodResources answers are given: pod-level CPUs are shown as 1.37 does unless configured otherwise."""
    return Shape(config.podResources.shape or Shape.V1_37)


def _decision_log(config: Config) -> DecisionLog | None:
    """Where decisions are kept for later, if anywhere."""
    section = config.state
    return DecisionLog(Path(section.directory), section.decisionBytes) if section.decisionBytes else None


def _say_started(config: Config, rules: NodeRules) -> None:
    say(
        _log,
        logging.INFO,
        "started",
        cpu_policy=config.cpuManagerPolicy,
        memory_policy=config.memoryManagerPolicy,
        topology_policy=config.topologyManagerPolicy,
        pod_level_managers=rules.managers.gates.pod_level_resource_managers,
        podresources=config.podResources.socket,
        control=config.control.socket,
        page=page_address(config),
    )
    if why := why_nothing_is_pinned(rules.managers):
        say(_log, logging.WARNING, "nothing is pinned", why=why)
