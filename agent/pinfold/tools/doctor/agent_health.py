"""The check of `pinfold doctor` on whether the agent responds, hangs, has crashed or was stopped.

Without systemd, a failed agent looks stopped in three cases:
* It was killed before it locked its state directory, or all its sockets have been deleted since, as by a reboot.
* It hangs before it has that lock, and was started with --set, with --directory or without a configuration file.
* Its first start failed on a file that the caller can read, but the agent's user cannot.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from pinfold.checkpoints.direct_access import read_state
from pinfold.checkpoints.files import is_locked
from pinfold.checkpoints.formats.state import NewerStateError
from pinfold.checkpoints.store import NAME, PID_NAME, lock_holder_pid
from pinfold.config.compare import digest_config
from pinfold.config.load import LoadedConfig
from pinfold.config.resolve.servers import configured_sockets
from pinfold.config.schema import Config
from pinfold.daemon.control.client import REFRESH, AgentNotRunningError, AgentVersionError, ControlClient, RemoteError
from pinfold.daemon.control.server import ControlDeniedError
from pinfold.enforcement.cgroups.systemd.client import SystemdBus
from pinfold.errors import AgentError
from pinfold.model.status_keys import Status
from pinfold.parts.teams.rules.unit_graph import AGENT_UNIT
from pinfold.startup.last_failure import LastFailure, read_failure
from pinfold.startup.other_managers import find_agents_with_config
from pinfold.support.process.own_pod import hint_for_deployment, own_pod_name
from pinfold.support.servers.sockets import SocketInUseError, SocketPathError, check_sockets_not_in_use
from pinfold.tools.doctor.node_requirements import CheckResult, Severity
from pinfold.tools.installation.settings import parse_config_path
lazy from pinfold.daemon.inbox import RequestCancelledError
lazy from pinfold.explain.rules.snapshot import NodeSnapshot
lazy from pinfold.explain.snapshot_encoding import decode_snapshot

TIMEOUT_SECONDS = 20.0  # as long as the liveness probe tolerates a blocked loop
NOT_RUNNING = CheckResult("agent", Severity.OK, "no agent is running")
_NOT_LISTENING = "it is still starting, hangs, or has another control.socket"
_RESTART = hint_for_deployment(
    on_host="read the agent's log (`journalctl -u pinfold`), then restart it (`systemctl restart pinfold`)",
    in_pod="run `kubectl logs` for this pod, then delete the pod to restart the agent",
)


@dataclass(frozen=True, slots=True)
class AgentProbe:
    """What is known about the agent's process."""

    findings: tuple[CheckResult, ...]
    status: Status | None = None  # None unless the agent responds
    snapshot: Mapping[str, Any] | AgentError | None = None  # its encoded state, or why that cannot be read

    def decode_node(self) -> NodeSnapshot | AgentError:
        """Return the running agent's state, or why it cannot be read."""
        if self.snapshot is None:
            return AgentError("no agent is responding", hint="start the agent, and run this command again")
        if isinstance(self.snapshot, AgentError):
            return self.snapshot

        try:
            return decode_snapshot(self.snapshot)
        except AgentError as error:
            return error


def probe_agent(loaded: LoadedConfig) -> AgentProbe:
    """Ask the agent for its status. If it does not respond, find out why."""
    config = loaded.config
    client = ControlClient(Path(config.control.socket), timeout_seconds=TIMEOUT_SECONDS, option="--config")
    try:
        # Another thread answers `status`, so that request succeeds while the loop is blocked.
        if client.fetch_status(cached=True)["ready"] and not _does_loop_respond(client):
            return AgentProbe((_fail(f"{_name_agent(config)} hangs: its reconcile loop does not respond"),))
        return _probe_running_agent(client, config)
    except AgentNotRunningError as error:
        findings = [_explain_absence(loaded)]
        if findings[0].level is Severity.WARNING:
            findings.append(NOT_RUNNING)
        if os.path.lexists(Path(config.state.directory, NAME)):  # otherwise, no agent has ever run here
            if NOT_RUNNING in findings:
                findings += _check_checkpoint(Path(config.state.directory))
            findings.append(_skip_containers(error))
        return AgentProbe(tuple(findings))
    except AgentVersionError as error:
        return AgentProbe(tuple(_check_other_version(error, config)), snapshot=error)
    except AgentError as error:
        if _is_denied(error):
            return AgentProbe((_skip_containers(error),))
        verb = "hangs" if isinstance(error.__cause__, TimeoutError | BlockingIOError) else "does not respond correctly"
        return AgentProbe((_fail(f"{_name_agent(config)} {verb}: {error}"),))


def _does_loop_respond(client: ControlClient) -> bool:
    try:
        client.call(REFRESH, {})
    except RemoteError as error:
        if error.kind != RequestCancelledError.__name__:
            raise
        return False
    return True


def _probe_running_agent(client: ControlClient, config: Config) -> AgentProbe:
    """Name the agent's version and readiness. `check_agent_problems` reports an agent that is not ready."""
    status, findings = client.fetch_status(), list(_check_sockets(config))
    try:
        answer = client.call("snapshot", {})
    except AgentError as error:
        unknown = CheckResult("agent", Severity.WARNING, f"cannot read the agent's state: {error}", error.hint)
        return AgentProbe((unknown, *findings), status, error)
    if status["ready"]:
        findings.insert(0, CheckResult("agent", Severity.OK, f"version {answer['version']} is running and ready"))
    return AgentProbe(tuple(findings), status, answer["snapshot"])


def _check_other_version(mismatch: AgentVersionError, config: Config) -> Iterator[CheckResult]:
    """Report an agent of another version. Only its readiness can be checked."""
    yield CheckResult("agent", Severity.WARNING, str(mismatch), mismatch.hint)
    client = ControlClient(Path(config.control.socket), timeout_seconds=TIMEOUT_SECONDS, any_version=True)
    try:
        if not client.fetch_status(cached=True)["ready"]:
            yield _fail(f"{_name_agent(config)} is not ready")
    except AgentError as error:
        if not _is_denied(error):
            yield _fail(f"{_name_agent(config)} does not respond correctly: {error}")
    yield CheckResult("containers", Severity.WARNING, "not checked: the running agent is another version")


def _check_sockets(config: Config) -> Iterator[CheckResult]:
    """Check that no program has replaced a socket of the running agent. The agent itself recreates a missing one."""
    for access in configured_sockets(config):
        with suppress(SocketPathError, OSError):  # see `config_errors`
            listener = _describe_listener(access.path)
            if access.path.is_socket() and listener != _describe_listener(Path(config.control.socket)):
                text = f"{access.path} is not the agent's socket: {listener} listens on it"
                hint = "stop the program that has created the file, and restart the agent"
                yield CheckResult("agent", Severity.FAILURE, text, hint)


def _describe_listener(path: Path) -> str:
    try:
        check_sockets_not_in_use([path])
    except SocketInUseError as error:
        return error.owner
    return "no process"


def _is_denied(error: AgentError) -> bool:
    return isinstance(error.__cause__, PermissionError) or (
        isinstance(error, RemoteError) and error.kind == ControlDeniedError.__name__
    )


def _explain_absence(loaded: LoadedConfig) -> CheckResult:
    """Return why no agent listens on the control socket."""
    config = loaded.config
    directory, socket = Path(config.state.directory), Path(config.control.socket)
    with suppress(OSError):  # the check of the directories reports that
        if is_locked(directory):
            text = f"{_name_agent(config)} has locked {directory}, but does not listen on {socket}"
            return _fail(f"{text}: {_NOT_LISTENING}")
    failure = read_failure(directory)
    finding = NOT_RUNNING if failure is None else _describe_failure(failure, config)
    if finding.level is Severity.FAILURE:
        return finding
    with suppress(AgentError):  # there is no systemd, or this user cannot ask it
        if fault := _describe_unit_fault(SystemdBus(Path(config.node.root)), loaded.path):
            return _fail(fault)
    if pids := find_agent_processes(loaded):
        return _fail(f"the agent (process {pids[0]}) does not listen on {socket}: {_NOT_LISTENING}")
    if left := _find_abandoned_socket(config):
        return _fail(f"the agent has crashed or was killed: it has left {left} behind")
    return finding


def find_agent_processes(loaded: LoadedConfig) -> list[int]:
    """Return the PIDs of the agents with this configuration, also of one that has not locked its state directory yet."""
    if loaded.find_key_origin("control.socket") == "flag":
        return []  # the file alone describes another agent
    return find_agents_with_config(Path(loaded.config.node.root, "proc"), loaded.path)


def _find_abandoned_socket(config: Config) -> Path | None:
    """Return a socket that the last agent would have removed if it had stopped cleanly."""
    control = Path(config.control.socket)
    if control.is_socket():
        return control
    pid_file = Path(config.state.directory, PID_NAME)
    for access in configured_sockets(config):
        with suppress(SocketInUseError, SocketPathError, OSError):  # see `config_errors`
            # A socket from before the agent's start is another program's.
            if access.path.is_socket() and access.path.stat().st_mtime_ns > pid_file.stat().st_mtime_ns:
                check_sockets_not_in_use([access.path])
                return access.path
    return None


def _describe_unit_fault(bus: SystemdBus, config_file: Path) -> str:
    """Return what systemd knows about an agent that could not save its failure, or "". Raises SystemdError."""
    if own_pod_name() is not None:
        return ""  # the host's unit is another agent, although its configuration has the same path
    read = partial(bus.get_unit_property, AGENT_UNIT)
    state = read("Unit", "SubState")
    if state not in ("failed", "auto-restart", "auto-restart-queued", "start"):
        return ""
    commands = [" ".join(arguments) for _, arguments, *_ in read("Service", "ExecStart")]
    if not commands:
        return ""  # systemd remembers the failure of a unit that has been removed or masked
    if os.path.realpath(parse_config_path(" ".join(commands))) != os.path.realpath(config_file):
        return ""  # the unit is another agent
    if state == "start":
        return f"{AGENT_UNIT} is still starting, or hangs"
    verb = "has failed" if state == "failed" else "has failed and is being restarted"
    return f"{AGENT_UNIT} {verb} (result {read('Service', 'Result')}, status {read('Service', 'ExecMainStatus')})"


def _describe_failure(failure: LastFailure, config: Config) -> CheckResult:
    if not failure.config_digest:
        return _fail(f"the agent crashed at {failure.time}: {failure.message}")
    text = f"the agent could not start at {failure.time}"
    if failure.config_digest != digest_config(config):
        text += f", with a different configuration: {failure.message}"
        return CheckResult("agent", Severity.WARNING, text, "start the agent again")
    hint = f"{failure.hint or 'fix the cause'}; then start the agent, which clears this failure"
    return CheckResult("agent", Severity.FAILURE, f"{text}: {failure.message}", hint)


def _check_checkpoint(directory: Path) -> Iterator[CheckResult]:
    """Check that the next agent can use the checkpoint."""
    if not (directory / NAME).is_file():  # opening a FIFO would block
        return
    try:
        read_state(directory)
    except AgentError as error:
        if isinstance(error.__cause__, NewerStateError | PermissionError):
            yield CheckResult("agent", Severity.FAILURE, str(error), error.hint)
        else:
            yield CheckResult("agent", Severity.WARNING, str(error), "start the agent, which recovers the allocations")


def _name_agent(config: Config) -> str:
    pid = lock_holder_pid(Path(config.state.directory))
    return f"the agent (process {pid})" if pid else "the agent"


def _fail(text: str) -> CheckResult:
    return CheckResult("agent", Severity.FAILURE, text, _RESTART)


def _skip_containers(error: AgentError) -> CheckResult:
    return CheckResult("containers", Severity.WARNING, f"not checked: {error}", error.hint)
