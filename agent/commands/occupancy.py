"""`pinfold occupancy`: shows the node's occupancy report, as a scheduler receives it."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click
import grpc

from agent.client import connect, get_occupancy, watch_occupancy
from agent.commands.agent_discovery import find_node_socket
from agent.commands.output import add_output_option, print_document, print_line, print_result, terminal_width
from agent.errors import AgentError
from agent.formats.occupancy_text import format_occupancy
from agent.process.own_pod import SEE_AGENT_LOG, hint_for_deployment


class NodeServiceError(AgentError):
    """The agent's node service cannot be reached."""


@click.command()
@click.option(
    "--socket",
    type=click.Path(path_type=Path, readable=False),
    default=find_node_socket,
    help="The socket of the agent's node service.  [default: auto-detected]",
)
@add_output_option("wide")
@click.option("-w", "--watch", is_flag=True, help="Print the report again after every change, until interrupted.")
def command(socket: Path, output: str, watch: bool) -> None:
    """Show the desired, allocated, actual and effective sizes of the pods, and the room on each NUMA node.

    Schedulers and queues count the effective size, which is the largest of the other three unless a resize is infeasible.
    `-o wide` adds the containers and what they hold on each NUMA node. `-o json` prints the occupancy report; with --watch,
    each line is a full report. See `pinfold docs occupancy`.

    \b
    Examples:
      pinfold occupancy
      pinfold occupancy --watch -o json
    """
    with connect(socket) as node:
        try:
            report = get_occupancy(node)  # unlike a watch, this call fails if the agent is not running
            if not watch:
                _print_report(report, output)
                return
            with _print_client_warnings():
                for count, report in enumerate(watch_occupancy(node)):
                    _print_watched_report(report, output, is_first=count == 0)
        except grpc.RpcError as error:
            raise _convert_rpc_error(socket, error) from error


def _print_report(report: Mapping[str, Any], output: str) -> None:
    print_result(output, report, format_occupancy(report, wide=output == "wide", width=terminal_width(output)))


def _print_watched_report(report: Mapping[str, Any], output: str, *, is_first: bool) -> None:
    if output == "json":
        print_document(json.dumps(report, separators=(",", ":")))
        return
    if not is_first:
        print_line("---" if output == "yaml" else "")
    _print_report(report, output)


class _WarningPrinter(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print_line(record.getMessage(), err=True)


@contextmanager
def _print_client_warnings() -> Iterator[None]:
    logger, handler = logging.getLogger("pinfold.client"), _WarningPrinter()
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


def _convert_rpc_error(socket: Path, error: grpc.RpcError) -> NodeServiceError:
    details = error.details() or ""
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return NodeServiceError(f"{socket}: the agent does not respond", hint="see the agent's log")
    if "Permission denied" in details:  # gRPC reports every failed connection as UNAVAILABLE, without an errno
        hint = "join the group that owns the socket (nodeService.group), or run as root"
        return NodeServiceError(f"{socket}: permission denied", hint=hint)
    start = "start the agent (systemctl start pinfold), or specify its nodeService.socket with --socket"
    hint = hint_for_deployment(on_host=start, in_pod=SEE_AGENT_LOG)
    if not os.path.lexists(socket):
        return NodeServiceError(f"{socket}: no such socket", hint=hint)
    if "Connection refused" in details:
        return NodeServiceError(f"{socket}: no process is listening", hint=hint)
    hint = "check that the path is the agent's nodeService.socket"
    return NodeServiceError(f"{socket}: {error.code().name}: {details}", hint=hint)
