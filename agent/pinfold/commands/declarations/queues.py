"""The options and the help of `pinfold queues`."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.group import CommandGroup
from pinfold.commands.common.options import add_config_options, require_finite
from pinfold.model.queue import PROFILE_NAMES, SCHEDULER_NAME
from pinfold.support.output import (
    add_output_option,
)
lazy from pinfold.commands.queues.command import run_check_resize, run_reclaim, run_simulate, run_status
lazy from pinfold.commands.queues.serve import run_serve

_RULES = (
    click.argument("files", nargs=-1, metavar="[FILE...]"),
    click.option(
        "-f", "--filename", "more", multiple=True, metavar="FILE", help="Read objects from FILE, as with kubectl -f."
    ),
    click.option(
        "--kubeconfig",
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="Read objects from the cluster in this kubeconfig.",
    ),
    click.option(
        "--shard",
        default="",
        metavar="NAME",
        help="Name of the SchedulingShard to evaluate. If omitted, the default shard is used.",
    ),
    click.option(
        "--total", help="Total cluster capacity, such as cpu=64,memory=512Gi,gpu=8. Defaults to the sum of the nodes."
    ),
    click.option(
        "--profile",
        type=click.Choice(PROFILE_NAMES),
        default="0.18",
        help="The KAI-Scheduler version whose fair-share and reclaim rules apply.",
    ),
    click.option(
        "--k-value",
        type=float,
        callback=require_finite,
        default=1.0,
        help="Weight of past usage in the fair share calculation. Requires --usage.",
    ),
    click.option(
        "--usage",
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="File with past usage by queue (a QueueUsage document).",
    ),
    click.option(
        "--quota-by-priority",
        is_flag=True,
        help="Satisfy queue quotas in priority order if their sum exceeds the cluster capacity. KAI-Scheduler does not, so "
        "predictions can differ from it.",
    ),
    add_output_option("wide"),
)
_RECLAIM = (
    click.option(
        "--in-quota-priority",
        is_flag=True,
        help="Let higher-priority queues reclaim from queues that are within their quota (KAI's queuePriorityInQuotaReclaim).",
    ),
    click.option(
        "--saturation-multiplier",
        type=float,
        callback=require_finite,
        default=1.0,
        help="Multiplier for the saturation (allocation divided by fair share) of the reclaiming queue. "
        "Higher values allow less reclaim (KAI's relcaimerSaturationMultiplier).",
    ),
    click.option(
        "--forbid-take-back",
        is_flag=True,
        help="Prevent reclaim loops: reject a reclaim if the victims could then reclaim the same resources.",
    ),
)


def _add_server_options[F: Callable[..., Any]](function: F) -> F:
    """Add `--server` and its credential options to a command. `parse_server_options` parses them."""
    file = click.Path(path_type=Path)
    decorated: Any = function
    for option in (
        click.option("--token-file", type=file, help="File with a bearer token for an https server."),
        click.option("--client-key", type=file, help="Private key of the client certificate (PEM)."),
        click.option("--client-cert", type=file, help="Client certificate for an https server (PEM)."),
        click.option(
            "--server-ca", type=file, help="CA certificate of an https server (PEM). Defaults to the system CAs."
        ),
        click.option(
            "--server",
            metavar="URL|SOCKET",
            help="Query a running queue accountant (`pinfold queues serve`) instead of reading files. SOCKET is a path or "
            "unix://PATH.",
        ),
    ):
        decorated = option(decorated)
    found: F = decorated
    return found


def _add_common_options[F: Callable[..., Any]](*, reclaim: bool = False) -> Callable[[F], F]:
    """Add the options that all queries share.

    reclaim: also add the options of the reclaim rules.
    """

    def decorate(function: F) -> F:
        function = _add_server_options(function)
        for option in reversed((*_RULES, *(_RECLAIM if reclaim else ()))):
            function = option(function)
        return function

    return decorate


@click.group(cls=CommandGroup)
def command() -> None:
    """Show queue quotas and fair shares, check resizes, and predict reclaim.

    FILE contains KAI-Scheduler Queues and PodGroups, PriorityClasses, Pods and Nodes in YAML or JSON, as written by
    `kubectl get -o yaml`. Use - for standard input. KAI's SchedulingShard and Config objects provide defaults for the
    options. The exit status is 2 if part of the input is invalid. With --server, the commands query a running
    accountant (`pinfold queues serve`) instead. Without FILE, they query that of the local agent.
    See `pinfold docs queues`.

    \b
    Example:
      pinfold queues status cluster.yaml
    """


@command.command()
@add_config_options
@click.option("-v", "--verbose", is_flag=True, help="Enable debug logging.")
def serve(**options: Any) -> int:
    """Run the queue accountant.

    The accountant serves the resize admission webhook, the query API, metrics and the queue page. It reads objects from
    files or the API server, and receives node reports. All settings are in the `queues` section of the configuration.
    Send SIGTERM to stop it. See `pinfold docs accountant`.

    \b
    A configuration for a cluster:
      queues:
        apiserver: true
        objects: [/etc/pinfold/queues]
        stateDirectory: /var/lib/pinfold-queues
        webhook: {port: 9443, certificate: /tls/tls.crt, key: /tls/tls.key}

    \b
    Examples:
      pinfold queues serve --set queues.objects='[/etc/pinfold/queues]'
      pinfold queues serve --config queues.yaml
    """
    return run_serve(**options)


@command.command()
@_add_common_options()
@click.option("--queue", "name", help="Show how the fair share of this queue is derived.")
@click.option(
    "--order", is_flag=True, help="Show the order in which queues are scheduled, and the reason for that order."
)
@_RECLAIM[0]
def status(**options: Any) -> int:
    """Show each queue's allocation, quota, fair share and limit.

    On a terminal, the table omits columns to fit. With -o wide, or in a pipe, it is complete.

    \b
    Examples:
      pinfold queues status cluster.yaml
      pinfold queues status cluster.yaml --queue vision
      pinfold queues status --server http://127.0.0.1:9558
      kubectl get queues,podgroups,priorityclasses,pods,nodes -A -o json | pinfold queues status -
    """
    return run_status(**options)


@command.command("check-resize")
@_add_common_options()
@click.option("--pod", "name", required=True, metavar="[NAMESPACE/]NAME", help="Pod to resize.")
@click.option(
    "--set",
    "sizes",
    multiple=True,
    metavar="CONTAINER.RESOURCE=AMOUNT",
    help="New request for a container. Omit CONTAINER for a pod-level request.",
)
@click.option(
    "--strict",
    is_flag=True,
    help="Reject every upsize in a queue with a finite limit or quota (KAI's blockUpsizeOnBoundedQueues).",
)
@click.option(
    "--scheduler-name",
    default=SCHEDULER_NAME,
    help="Name of the KAI scheduler. With this option, pods of other schedulers are not checked, even if they have a pod group.",
)
def check_resize(**options: Any) -> int:
    """Check whether a pod's queues allow an in-place resize.

    If the resize is rejected, show the queue that rejects it and exit with status 1. A queue's allocation is the sum of the
    requests of its pods in the input. If the input has only the pod to resize, it is at least that in Queue.status.

    \b
    Examples:
      pinfold queues check-resize cluster.yaml --pod prod/web --set main.cpu=4 --set main.memory=8Gi
      kubectl get pod web -n prod -o json | pinfold queues check-resize - --pod prod/web --set main.cpu=4 --server http://127.0.0.1:9558
    """
    return run_check_resize(**options)


@command.command(short_help="Show whether a job is scheduled, and which pods it evicts.")
@_add_common_options(reclaim=True)
@click.option(
    "--job",
    "name",
    required=True,
    metavar="[NAMESPACE/]PODGROUP",
    help="Name of the pod group, its workload or one of its pods.",
)
def reclaim(**options: Any) -> int:
    """Show whether a job is scheduled in the next cycle, and which pods are evicted for it.

    If the job is not scheduled, show the reason and exit with status 1. The command warns if two queues would reclaim from
    each other forever, which --forbid-take-back prevents. `pinfold queues simulate` also detects longer loops.

    For a manifest that is not applied yet, the pod group is derived from these keys of the workload or its pods:

    \b
    Labels:
      kai.scheduler/queue (or project)
      kai.scheduler/preemptibility
      priorityClassName
    Annotations:
      kai.scheduler/preemption-delay
      kai.scheduler/staleness-grace-period
      kai.scheduler/skip-podgrouper
    Annotations, not in a pod template:
      kai.scheduler/batch-min-member
      kai.scheduler/topology
      kai.scheduler/topology-required-placement
      kai.scheduler/topology-preferred-placement

    To use your own PodGroup, name it in the annotation pod-group-name; a workload other than a Pod also needs
    kai.scheduler/skip-podgrouper: "true". If KAI's Config sets defaultPrioritiesConfigMapName, add that ConfigMap to the input.

    \b
    Examples:
      pinfold queues reclaim cluster.yaml --job research/train-7 --in-quota-priority
    """
    return run_reclaim(**options)


@command.command("simulate")
@_add_common_options(reclaim=True)
@click.option("--rounds", type=click.IntRange(1, 10_000), default=100, help="Maximum number of scheduling cycles.")
def simulate_command(**options: Any) -> int:
    """Simulate scheduling cycles until the allocations are stable.

    The exit status is 1 if jobs evict each other in an endless loop.

    \b
    Examples:
      pinfold queues simulate cluster.yaml --in-quota-priority
    """
    return run_simulate(**options)
