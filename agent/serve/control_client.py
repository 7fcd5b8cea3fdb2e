"""The commands' side of the control socket (`agent.serve.control`), and the values of the two methods of `pinfold exec`.

exec-prepare: an ExecRequest, answered by an ExecGrant: the cgroups exist, and the grant is in force. Clients that systemd
cannot move leave out `pid` and `started`. exec-finished: an ExecFinished, answered by {}: the command has ended.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from agent.errors import AgentError
from agent.own_pod import SEE_AGENT_LOG, advice

CONTROL_SOCKET = Path("/run/pinfold/control.sock")
MAX_ANSWER_BYTES = 64 * 1024 * 1024  # the status of a full node is far below


class AgentNotRunningError(AgentError):
    """No agent answers on the control socket."""

    hint = advice(
        on_host="start the agent (systemctl start pinfold, or pinfold run), or name its socket with --socket",
        in_pod=SEE_AGENT_LOG,
    )


class ControlSocketError(AgentError):
    """The control socket cannot be used, or its answer cannot be read."""


class PinRejectedError(AgentError):
    """The node has no room for a request of `pinfold pin`."""

    exit_status = 1
    hint = "request less, or see `pinfold status` for what is free"


class RemoteError(AgentError):
    """The agent's own error, as it would have been shown there. kind: its type's name."""

    def __init__(self, kind: str, message: str, hint: str, exit_status: int) -> None:
        super().__init__(message, hint=hint)
        self.kind = kind
        self.exit_status = exit_status


class ControlClient:
    """Calls the agent at `path`. timeout_seconds: for each call as a whole step of the connection."""

    def __init__(self, path: Path = CONTROL_SOCKET, *, timeout_seconds: float = 30.0) -> None:
        self._path = path
        self._timeout_seconds = timeout_seconds

    def call(self, method: str, params: Mapping[str, Any]) -> Mapping[str, Any]:
        """The method's result. Raises RemoteError where the agent refuses, AgentNotRunningError, ControlSocketError."""
        request = json.dumps({"method": method, "params": params}, separators=(",", ":")).encode() + b"\n"
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
                connection.settimeout(self._timeout_seconds)
                connection.connect(os.fspath(self._path))
                with contextlib.suppress(BrokenPipeError):  # refused before it was read: the answer says why
                    connection.sendall(request)
                with connection.makefile("rb") as answers:
                    answer = answers.readline(MAX_ANSWER_BYTES)
        except (FileNotFoundError, ConnectionRefusedError) as error:
            raise AgentNotRunningError(f"{self._path}: no agent answers") from error
        except PermissionError as error:
            raise ControlSocketError(f"{self._path}: not permitted", hint="run the command as root") from error
        except OSError as error:
            raise ControlSocketError(
                f"{self._path}: {error}", hint="see whether the agent hangs or has just ended"
            ) from error
        return self._result(answer)

    def _result(self, answer: bytes) -> Mapping[str, Any]:
        try:
            decoded = json.loads(answer)
            if "error" not in decoded:
                result: Mapping[str, Any] = decoded["result"]
                return result
            told = decoded["error"]
            remote = RemoteError(str(told["kind"]), str(told["message"]), str(told["hint"]), int(told["exit_status"]))
        except (ValueError, KeyError, TypeError) as error:
            hint = "the agent ended meanwhile, or something else listens there"
            raise ControlSocketError(f"{self._path}: the answer is cut off or not ours", hint=hint) from error
        raise remote


PREPARE = "exec-prepare"
FINISHED = "exec-finished"


class ExecGrantError(AgentError):
    """The agent's answer does not say where to run."""

    hint = "agent and command are of different versions: restart the agent"


@dataclass(frozen=True, slots=True)
class ExecRequest:
    """Asks where a command may run."""

    pod: str  # [NAMESPACE/]NAME
    container: str
    pid: int = 0  # the process that waits to become the command, 0 for none
    started: int = 0  # when it began, in ticks after the boot (proc(5), /proc/PID/stat): no later process has both

    def encode(self) -> dict[str, Any]:
        """The parameters of exec-prepare."""
        return {"pod": self.pod, "container": self.container, "pid": self.pid, "started": self.started}

    @classmethod
    def decode(cls, params: Mapping[str, Any]) -> Self:
        """Read the parameters of exec-prepare. Raises ExecGrantError."""
        pid, started = params.get("pid", 0), params.get("started", 0)
        if type(pid) is not int or type(started) is not int or pid < 0:
            raise ExecGrantError("exec-prepare wants pid and started as numbers")
        return cls(str(params.get("pod", "")), str(params.get("container", "")), pid, started)


@dataclass(frozen=True, slots=True)
class ExecGrant:
    """Where a command runs."""

    uid: str
    container: str
    cgroups: tuple[Path, ...]  # directories to join, each by its cgroup.procs
    cpus: str = ""  # a list as in the kernel, for people; so is mems
    mems: str = ""
    exclusive: bool = False  # the CPUs are this container's alone
    must_report: bool = False  # the pod waits for the end of this command (an init container)

    def encode(self) -> dict[str, Any]:
        """The result of exec-prepare."""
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
        """Read a result of exec-prepare; unknown fields are left out. Raises ExecGrantError."""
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
            raise ExecGrantError("the agent's answer to exec-prepare lacks a field") from error
        if not all(path.is_absolute() for path in grant.cgroups):
            raise ExecGrantError("the agent's answer to exec-prepare names a relative cgroup directory")
        return grant


@dataclass(frozen=True, slots=True)
class ExecFinished:
    """How a command ended: with an exit code, or by a signal; the other is None."""

    uid: str
    container: str
    exit_code: int | None
    signal: int | None = None

    def encode(self) -> dict[str, Any]:
        """The parameters of exec-finished."""
        return {"uid": self.uid, "container": self.container, "exit_code": self.exit_code, "signal": self.signal}

    @classmethod
    def decode(cls, params: Mapping[str, Any]) -> Self:
        """Read the parameters of exec-finished. Raises ExecGrantError."""
        uid, container = params.get("uid"), params.get("container")
        code, number = params.get("exit_code"), params.get("signal")
        if not isinstance(uid, str) or not isinstance(container, str):
            raise ExecGrantError("exec-finished without uid and container")
        if (code is None) == (number is None) or type(code if number is None else number) is not int:  # no bool
            raise ExecGrantError("exec-finished needs exactly one of exit_code and signal, as a number")
        return cls(uid, container, code, number)
