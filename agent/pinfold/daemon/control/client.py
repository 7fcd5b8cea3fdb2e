"""The CLI's client for the control socket (`pinfold.daemon.control.server`), with the request types that `pinfold exec` uses.

exec-prepare takes an ExecRequest and returns an ExecGrant once the cgroups exist and the allocation is applied.

exec-finished takes an ExecFinished after the command has exited, and returns {}.
"""

import contextlib
import json
import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, cast

from pinfold import __version__
from pinfold.errors import AgentError
from pinfold.support.process.own_pod import SEE_AGENT_LOG, TRY_WITHOUT_ROOT, hint_for_deployment
lazy from pinfold.model.status_keys import Status

REFRESH = "refresh"  # the request that only waits for one iteration of the loop


CONTROL_SOCKET = Path("/run/pinfold/control.sock")
MAX_ANSWER_BYTES = 64 * 1024 * 1024  # far more than the status of a full node
_START_SHARE = 2 / 3  # of the timeout; a request that begins by then has time to finish


class AgentNotRunningError(AgentError):
    """No agent is listening on the control socket."""


class ControlSocketError(AgentError):
    """The connection to the control socket failed, or the response is invalid."""


class AgentVersionError(AgentError):
    """The running agent has another version than this command, as between an upgrade and the agent's restart."""

    def __init__(self, version: object) -> None:
        running = "an earlier version" if version is None else f"version {version}"
        hint = hint_for_deployment(
            on_host="restart the agent (`systemctl restart pinfold`), or run the pinfold command that was installed with it; "
            "for a DaemonSet, that command is in the agent's pod",
            in_pod="run this command in the pod of the running agent, or delete that pod to restart the agent",
        )
        super().__init__(f"the running agent is {running}, but this command is version {__version__}", hint=hint)


class PinRejectedError(AgentError):
    """The node does not have enough free resources for a `pinfold pin` request."""

    exit_status = 1
    hint = "request fewer resources; `pinfold status` shows what is free"


class RemoteError(AgentError):
    """An error that the agent returned over the control socket.

    kind: the name of the exception class in the agent.
    """

    def __init__(self, kind: str, message: str, hint: str, exit_status: int) -> None:
        super().__init__(message, hint=hint)
        self.kind = kind
        self.is_multiline = kind == "ConfigError"
        self.exit_status = exit_status


class ControlClient:
    """A client for the agent's control socket at `path`.

    timeout_seconds: the timeout of each socket operation.
    option: the option with which the calling command selects an agent, for hints.
    any_version: accept an agent of another version. That is for the requests that start workloads, end the pinning or collect
        evidence, which must work in the middle of an upgrade. Their format must not change.

    The agent's version arrives with its response, so a command must send a query before a request that changes something.
    """

    def __init__(
        self,
        path: Path = CONTROL_SOCKET,
        *,
        timeout_seconds: float = 30.0,
        option: str = "--socket",
        any_version: bool = False,
    ) -> None:
        self._any_version = any_version
        self._option = option
        self._path = path
        self._timeout_seconds = timeout_seconds

    def call(self, method: str, params: Mapping[str, Any], *, extra_seconds: float = 0.0) -> Mapping[str, Any]:
        """Call a control method and return its result.

        extra_seconds: how much longer than usual the agent may work on the request.

        Raises RemoteError if the agent returns an error, AgentNotRunningError, AgentVersionError or ControlSocketError.
        """
        fields = {"method": method, "params": params, "startWithinSeconds": self._timeout_seconds * _START_SHARE}
        request = json.dumps(fields, separators=(",", ":")).encode() + b"\n"
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
                connection.settimeout(self._timeout_seconds)
                connection.connect(os.fspath(self._path))
                # the agent rejected the connection before reading; its response has the reason
                with contextlib.suppress(BrokenPipeError):
                    connection.sendall(request)
                connection.settimeout(self._timeout_seconds + extra_seconds)
                with connection.makefile("rb") as responses:
                    response = responses.readline(MAX_ANSWER_BYTES)
        except (FileNotFoundError, ConnectionRefusedError) as error:
            hint = hint_for_deployment(
                on_host=f"start the agent (`systemctl start pinfold`), or select it with {self._option}; {TRY_WITHOUT_ROOT}",
                in_pod=SEE_AGENT_LOG,
            )
            raise AgentNotRunningError(f"{self._path}: no agent is listening", hint=hint) from error
        except PermissionError as error:
            raise ControlSocketError(f"{self._path}: permission denied", hint="run the command as root") from error
        except TimeoutError as error:
            hint = "check whether the agent is hung; the request is cancelled unless the agent had already begun it"
            raise ControlSocketError(f"{self._path}: {error}", hint=hint) from error
        except OSError as error:
            raise ControlSocketError(
                f"{self._path}: {error}", hint="check whether the agent is hung or has just exited"
            ) from error
        return self._parse_response(response)

    def fetch_status(self, *, cached: bool = False) -> Status:
        """Return the node's status. Raises the errors of `call`.

        cached: do not wait for the reconcile loop to refresh it.
        """
        return cast("Status", self.call("status", {"cached": True} if cached else {}))

    def _parse_response(self, response: bytes) -> Mapping[str, Any]:
        try:
            decoded = json.loads(response)
            remote: RemoteError | None = None
            if "error" in decoded:
                details = decoded["error"]
                remote = RemoteError(
                    str(details["kind"]), str(details["message"]), str(details["hint"]), int(details["exit_status"])
                )
            else:
                result: Mapping[str, Any] = decoded["result"]
        except (ValueError, KeyError, TypeError) as error:
            hint = "the agent exited during the request, or another program is listening on that socket"
            raise ControlSocketError(f"{self._path}: truncated or invalid response", hint=hint) from error
        if decoded.get("version") != __version__ and not self._any_version:
            raise AgentVersionError(decoded.get("version"))
        if remote is not None:
            raise remote
        return result


PREPARE = "exec-prepare"
FINISHED = "exec-finished"


class ExecGrantError(AgentError):
    """A `pinfold exec` request or response on the control socket is invalid."""

    hint = "the agent and the pinfold command have different versions; restart the agent"


@dataclass(frozen=True, slots=True)
class ExecRequest:
    """A request to prepare a container's cgroups for `pinfold exec`."""

    pod: str  # [NAMESPACE/]NAME
    container: str
    pid: int = 0  # the process that will exec the command; 0 for none
    started: int = 0  # its start time in clock ticks since boot (proc(5), /proc/PID/stat); guards against PID reuse

    def encode(self) -> dict[str, Any]:
        """Encode this request as the parameters of the exec-prepare control method."""
        return {"pod": self.pod, "container": self.container, "pid": self.pid, "started": self.started}

    @classmethod
    def decode(cls, params: Mapping[str, Any]) -> Self:
        """Parse the parameters of exec-prepare. Raises ExecGrantError."""
        pid, started = params.get("pid", 0), params.get("started", 0)
        if type(pid) is not int or type(started) is not int or pid < 0:
            raise ExecGrantError("exec-prepare requires pid and started to be integers")
        return cls(str(params.get("pod", "")), str(params.get("container", "")), pid, started)


@dataclass(frozen=True, slots=True)
class ExecGrant:
    """The cgroups, CPUs and memory nodes in which `pinfold exec` runs a command."""

    uid: str
    container: str
    cgroups: tuple[Path, ...]  # directories to join by writing to cgroup.procs
    cpus: str = ""  # in cpuset list format, for display only; likewise `mems`
    mems: str = ""
    exclusive: bool = False  # whether the CPUs are exclusive to this container
    must_report: bool = False  # whether the pod waits for this command to exit (an init container)

    def encode(self) -> dict[str, Any]:
        """Encode this allocation as the result of the exec-prepare control method."""
        return {
            "uid": self.uid,
            "container": self.container,
            "cgroups": [str(path) for path in self.cgroups],
            "cpus": self.cpus,
            "mems": self.mems,
            "exclusive": self.exclusive,
            "must_report": self.must_report,
        }

    @classmethod
    def decode(cls, result: Mapping[str, Any]) -> Self:
        """Parse the result of exec-prepare, ignoring unknown fields. Raises ExecGrantError."""
        try:
            grant = cls(
                uid=str(result["uid"]),
                container=str(result["container"]),
                cgroups=tuple(Path(path) for path in result["cgroups"]),
                cpus=str(result["cpus"]),
                mems=str(result["mems"]),
                exclusive=bool(result["exclusive"]),
                must_report=bool(result["must_report"]),
            )
        except (KeyError, TypeError) as error:
            raise ExecGrantError("the agent's response to exec-prepare is missing a field") from error
        if not all(path.is_absolute() for path in grant.cgroups):
            raise ExecGrantError("the agent's response to exec-prepare contains a relative cgroup directory")
        return grant


@dataclass(frozen=True, slots=True)
class ExecFinished:
    """The exit status of a command. Exactly one of `exit_code` and `signal` is set."""

    uid: str
    container: str
    exit_code: int | None
    signal: int | None = None

    def encode(self) -> dict[str, Any]:
        """Encode this exit status as the parameters of the exec-finished control method."""
        return {"uid": self.uid, "container": self.container, "exit_code": self.exit_code, "signal": self.signal}

    @classmethod
    def decode(cls, params: Mapping[str, Any]) -> Self:
        """Parse the parameters of exec-finished. Raises ExecGrantError."""
        uid, container = params.get("uid"), params.get("container")
        code, number = params.get("exit_code"), params.get("signal")
        if not isinstance(uid, str) or not isinstance(container, str):
            raise ExecGrantError("exec-finished requires uid and container")
        if (code is None) == (number is None) or type(code if number is None else number) is not int:  # no bool
            raise ExecGrantError("exec-finished requires exactly one of exit_code and signal, as an integer")
        return cls(uid, container, code, number)
