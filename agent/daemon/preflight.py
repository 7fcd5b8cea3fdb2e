"""What `run` would refuse on this host, found without changing anything: the same checks for `config check` and the start.

What only a start can tell is not here: whether a socket, a port or the state directory is in use. `config check` runs beside
the agent that uses them.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from agent.config.kubelet.merged import FLAG
from agent.config.load import ConfigError, LoadedConfig
from agent.config.schema import Config
from agent.daemon.backends import Backend, assemble
from agent.daemon.server_settings import http_tls, sockets
from agent.daemon.source_settings import access, apiserver_access
from agent.daemon.source_settings import sources as pod_sources
from agent.errors import AgentError
from agent.node.state.store import check_directory
from agent.policy.cpumanager.options import ALIGN_BY_SOCKET
from agent.policy.feature_gates import known_gates
from agent.serve.loop import ServingLoop
from agent.serve.sockets import SocketFile

if TYPE_CHECKING:
    from agent.formats.nri import NRIError
    from agent.kube.sources.pods_api import EventLoop
    from agent.kube.sources.source import Feed


def prepare(
    config: Config, loop: EventLoop, stack: ExitStack, on_late_write: Callable[[], None]
) -> tuple[Sequence[Feed], Backend]:
    """Make the pod sources (the one that knows best first) and the backend, and do every other check.

    loop: for the sources. stack: closes what they hold open.
    Raises the first error that `config_errors` would give.
    """
    feeds, backend = pod_sources(config, loop), assemble(config, stack, on_late_write)
    for check in _checks(config):
        check()
    return feeds, backend


def config_errors(config: Config) -> Iterator[AgentError]:
    """Everything that the agent would not start with, one for each subject."""
    with ServingLoop() as loop, ExitStack() as stack:
        for check in (lambda: pod_sources(config, loop), lambda: assemble(config, stack), *_checks(config)):
            try:
                check()
            except AgentError as error:
                yield error


def _checks(config: Config) -> Iterator[Callable[[], object]]:
    """Those that make nothing."""
    for check in (_state, _reports, _eviction, _certificate, _queues, _sockets_apart):
        yield partial(check, config)
    for socket in sockets(config):
        yield SocketFile(socket).check


def config_warnings(loaded: LoadedConfig) -> Iterator[str]:
    """Warnings about settings that are probably mistakes, one sentence each; the agent starts with them.

    Gates that decide nothing here: a kubelet refuses a name that it does not know ("unrecognized feature gate"), and which names
    it knows differs from release to release. Those of the kubelet's own file are its business.
    """
    yield from loaded.warnings
    ours = known_gates()
    paths = (path for path in (loaded.config.kubeletConfig, loaded.config.kubeletConfigDir) if path is not None)
    theirs = tuple(f"{path.rstrip('/')}{end}" for path in paths for end in ":/")
    for name in sorted(loaded.config.featureGates.keys() - ours):
        origin = loaded.origin(f"featureGates.{name}")
        if origin.startswith((*theirs, FLAG)):
            continue
        yield f"{origin}: featureGates.{name} decides nothing here{_meant(name, ours)}"
    key = f"cpuManagerPolicyOptions.{ALIGN_BY_SOCKET}"
    align_by_socket = loaded.config.cpuManagerPolicyOptions.get(ALIGN_BY_SOCKET, "")
    if align_by_socket.lower() in ("true", "t", "1") and loaded.config.topologyManagerPolicy == "none":
        yield f"{loaded.origin(key)}: {key} has no effect with topologyManagerPolicy: none"
    if loaded.config.topologyManagerScope == "pod" and loaded.config.topologyManagerPolicy == "none":
        key = "topologyManagerScope"
        yield f"{loaded.origin(key)}: {key}: pod has no effect with topologyManagerPolicy: none"


def gated(config: Config) -> bool:
    """Whether containers shall wait for their CPUs: those of a kubelet, where the agent writes cgroups at all."""
    section = config.enforcement
    return section.nri is not None and section.traits.enforces and config.sources.of_kubelet


def nri_problem(config: Config) -> NRIError | None:
    """Why containers would not wait for their CPUs although they shall. The agent starts all the same."""
    if config.enforcement.nri is None or not gated(config):
        return None
    from agent.node.nri import check_socket

    return check_socket(Path(config.enforcement.nri.socket))


def _meant(name: str, known: Iterable[str]) -> str:
    lower = {each.lower(): each for each in known}
    near = difflib.get_close_matches(name.lower(), lower, n=1, cutoff=0.85)
    return f", did you mean {lower[near[0]]}?" if near else ""


def _state(config: Config) -> None:
    check_directory(Path(config.state.directory))


def _reports(config: Config) -> None:
    if config.reports.kubernetes is not None:
        apiserver_access(config)
    if config.reports.accountant is not None:
        access(config.reports.accountant)


def _eviction(config: Config) -> None:
    if config.enforcement.eviction is not None:
        apiserver_access(config)


def _certificate(config: Config) -> None:
    if config.http.port and (tls := http_tls(config)) is not None:
        tls.context()


def _queues(config: Config) -> None:
    if config.queues.enabled:
        from agent.accountant.server import (
            total_of,  # the accountant's rules are much of a start, and most agents have none
        )

        total_of(config.queues)


def _sockets_apart(config: Config) -> None:
    """Two at one path: the second would find it in use, by ourselves."""
    paths = [access.path for access in sockets(config)]
    for path in paths:
        if paths.count(path) > 1:
            raise ConfigError(
                f"{path}: two of the configured sockets are there",
                hint="give podResources, its clients, nodeService, control and queues a path each",
            )
