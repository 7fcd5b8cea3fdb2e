"""`pinfold exec`: runs a command on the CPUs and memory of a container."""

import os
import re
import signal
import time
from collections.abc import Sequence
from pathlib import Path
lazy import resource

import click

from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.commands.common.options import add_socket_option
from pinfold.errors import AgentError
from pinfold.support.output import format_hint, print_line
lazy from pinfold.daemon.control.client import (
    FINISHED,
    PREPARE,
    AgentNotRunningError,
    ControlClient,
    ControlSocketError,
    ExecFinished,
    ExecGrant,
    ExecRequest,
    RemoteError,
)
lazy from pinfold.enforcement.cgroups import realtime
lazy from pinfold.enforcement.processes import Process
lazy from pinfold.pins.exec_process import ExitStatus, run_in_cgroups
lazy from pinfold.policies.pods.host_workloads import detect_container_engine

REPORT_SECONDS = 60.0  # how long to retry reporting an init container's exit while the agent restarts
SYSTEMD_SECONDS = 90.0  # how long to wait for a busy systemd; its own default timeout for the start of a unit
RETRY_SECONDS = 0.5


@click.command(context_settings={"allow_interspersed_args": False})
@click.argument("pod")
@click.argument("container", metavar="[CONTAINER]")
@click.argument("cmd", nargs=-1, required=True, type=click.UNPROCESSED)
@add_socket_option
@click.option("-v", "--verbose", is_flag=True, help="Print the command's CPUs and memory nodes to standard error.")
def command(pod: str, container: str, cmd: tuple[str, ...], socket: Path, verbose: bool) -> int:
    """Run CMD as a container of a manifest pod, with that container's CPUs, memory nodes and limits.

    POD is NAME or NAMESPACE/NAME. If it has only one app container, `--` can take the place of CONTAINER.
    The command's exit status and signals are passed through. CMD keeps running if the agent
    stops or restarts. If `pinfold exec` is terminated or killed, CMD and all its descendants are terminated. An init
    container is complete when its command exits with status 0. For systemd services and Podman or Docker containers, use
    `pinfold pin` instead.

    If CMD exits on its own, its background processes can keep running. To use a real-time policy, set it inside the pod, as
    with `chrt -f 1 COMMAND`.

    The command's scope refuses `systemctl stop`, so use `systemctl kill` to end it.

    \b
    Examples:
      pinfold exec web app -- ./server --port 8080
      pinfold exec -v batch/job main -- sh -c 'grep allowed_list /proc/self/status'
    """
    argv = cmd[1:] if cmd[0] == "--" else cmd  # click keeps "--" because option parsing stops at POD
    container = "" if container == "--" else container
    if not argv:
        raise click.UsageError("no command given after --")
    if engine := detect_container_engine(argv):
        print_line(f"pinfold: warning: only the {engine} client is pinned, not its container", err=True)
        print_line(
            format_hint("run `pinfold pin --container NAME` and start the container with the printed option"),
            err=True,
        )
    client = ControlClient(socket, any_version=True)  # a service may start or end during an upgrade
    granted: list[ExecGrant] = []

    def request_container_cgroups(pid: int) -> Sequence[Path]:
        request = ExecRequest(pod, container, pid, Process.from_pid(pid).started)
        granted.append(request_cgroups(client, request))
        if verbose:
            _print_allocation(request, granted[0])
        return granted[0].cgroups

    run_until_stopped()
    ended = run_in_cgroups(request_container_cgroups, argv)
    _report_exit(client, granted[0], ended)
    if ended.exit_code and re.search(r"\bchrt\b", " ".join(argv)) and realtime.forbids_realtime_in_cgroups():
        print_line(f"pinfold: warning: chrt cannot set a real-time policy: {realtime.CAUSE}", err=True)
        print_line(format_hint(realtime.REMEDY), err=True)
    return _propagate_exit_status(ended)


def request_cgroups(client: ControlClient, request: ExecRequest) -> ExecGrant:
    """Ask the agent for the container's cgroups, and repeat the request while systemd is busy. Raises AgentError.

    After one timeout, as during a slow daemon-reload, the agent suspends its calls to systemd so that its loop keeps running.
    """
    deadline = time.monotonic() + SYSTEMD_SECONDS
    has_warned = False
    while True:
        try:
            return ExecGrant.decode(client.call(PREPARE, request.encode()))
        except RemoteError as error:
            if error.kind != "SystemdUnreachableError" or time.monotonic() > deadline:
                raise
            if not has_warned:
                print_line(f"pinfold: warning: {error}; retrying for up to {SYSTEMD_SECONDS:g} s", err=True)
                has_warned = True
        time.sleep(RETRY_SECONDS)


def _print_allocation(request: ExecRequest, grant: ExecGrant) -> None:
    kind = "exclusive" if grant.exclusive else "shared"
    cpus, memory = grant.cpus or "inherited", grant.mems or "any"
    print_line(f"pinfold: {request.pod} {grant.container}: {kind} CPUs {cpus}, memory {memory}", err=True)


def _report_exit(client: ControlClient, grant: ExecGrant, exit_status: ExitStatus) -> None:
    """Report the command's exit to the agent.

    For an init container the report is retried, because the pod's next container cannot start until the agent receives it.
    """
    finished = ExecFinished(grant.uid, grant.container, exit_status.exit_code, exit_status.signal).encode()
    deadline = time.monotonic() + (REPORT_SECONDS if grant.must_report else 0.0)
    while True:
        try:
            client.call(FINISHED, finished)
            return
        except (AgentNotRunningError, ControlSocketError) as error:
            if time.monotonic() < deadline:
                time.sleep(RETRY_SECONDS)
                continue
            if grant.must_report:
                print_line(
                    f"pinfold: error: cannot notify the agent that {grant.container} has exited: {error}", err=True
                )
                print_line(format_hint("start the agent, then run this init container's command again"), err=True)
            return
        except AgentError as error:
            print_line(f"pinfold: error: {error}", err=True)
            return


def _propagate_exit_status(exit_status: ExitStatus) -> int:
    if exit_status.signal is None:
        return exit_status.exit_code or 0
    # Terminate with the same signal as the command, so that the calling shell or service manager sees it. Do not dump
    # core.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if exit_status.signal != signal.SIGKILL:  # SIGKILL has no handler to reset
        signal.signal(exit_status.signal, signal.SIG_DFL)
    os.kill(os.getpid(), exit_status.signal)
    return 128 + exit_status.signal
