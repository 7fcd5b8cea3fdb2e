"""`pinfold occupancy`: shows the node's occupancy report, as a scheduler receives it."""

import os
from pathlib import Path
lazy from dataclasses import replace

import click
lazy import grpc

from pinfold.commands.common.agent_discovery import find_node_socket
from pinfold.commands.common.options import DetectedOption, add_filename_option, add_namespace_option
from pinfold.errors import AgentError
from pinfold.support.output import add_output_option, print_line
lazy from pinfold.client import connect, get_occupancy
lazy from pinfold.commands.common.pod_arguments import format_problems, read_pod_names
lazy from pinfold.commands.occupancy.reports import (
    PodFilter,
    fetch_problems,
    list_pod_names,
    print_report,
    watch_reports,
)
lazy from pinfold.model.problems import select_for_pods
lazy from pinfold.support.process.own_pod import SEE_AGENT_LOG, hint_for_deployment


class NodeServiceError(AgentError):
    """The agent's node service cannot be reached."""


@click.command()
@click.argument("pods", nargs=-1, metavar="[POD]...")
@add_namespace_option
@add_filename_option
@click.option("--queue", metavar="QUEUE", help="Show only pods whose label names this queue.")
@click.option(
    "--socket",
    type=click.Path(path_type=Path, readable=False),
    cls=DetectedOption,
    default=find_node_socket,
    help="The socket of the agent's node service.  [default: auto-detected]",
)
@add_output_option("wide")
@click.option("-w", "--watch", is_flag=True, help="Print the report again after every change, until interrupted.")
def command(
    pods: tuple[str, ...],
    namespace: str | None,
    files: tuple[Path, ...],
    queue: str | None,
    socket: Path,
    output: str,
    watch: bool,
) -> None:
    """Show the desired, allocated, actual and effective sizes of the pods, and the room on each NUMA node.

    POD is NAME, pod/NAME or NAMESPACE/NAME. If it is omitted, all pods are shown. Filters do not change the node's totals.

    Schedulers and queues count the effective size, which is the largest of the other three unless a resize is infeasible.
    `-o wide` adds the containers and what they hold on each NUMA node. `-o json` prints the occupancy report; with --watch,
    each line is a full report. See `pinfold docs occupancy`.

    \b
    Examples:
      pinfold occupancy
      pinfold occupancy db -n prod
      pinfold occupancy --queue research
      pinfold occupancy --watch -o json
    """
    selected = PodFilter([*pods, *read_pod_names(files)], namespace, queue)
    with connect(socket) as node:
        try:
            report = get_occupancy(node)  # unlike a watch, this call fails if the agent is not running
            selected.warn_of_unused_names(report)
            if selected:
                selected = replace(selected, problems=fetch_problems(node))
            if watch:
                watch_reports(node, selected, output)
            else:
                part = selected.apply(report)
                print_report(part, output, is_filtered=bool(selected))
                for line in format_problems(select_for_pods(selected.problems, list_pod_names(part))):
                    print_line(line, err=output in ("json", "yaml"))
        except grpc.RpcError as error:
            raise _convert_rpc_error(socket, error) from error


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
