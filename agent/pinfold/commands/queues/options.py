"""The options that the queries of `pinfold queues` share. A query receives them as one `QueueCommandContext`."""

import gc
from collections.abc import Callable, Iterable, Mapping
from functools import partial, wraps
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from pinfold.commands.common.options import require_finite
from pinfold.model.queue import PROFILE_NAMES
from pinfold.support.output import add_output_option, print_line
from pinfold.support.progress import report_progress
lazy from pinfold.commands.common.agent_discovery import find_accountant
lazy from pinfold.commands.queues.context import QueueCommandContext
lazy from pinfold.parts.queues.accountant.client import QueueClient, ServerAddress
lazy from pinfold.parts.queues.rules.options import Profile, QueueOptions
lazy from pinfold.parts.queues.rules.quantities import parse_total
lazy from pinfold.parts.queues.values import ResourceQuantities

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
in_quota_priority_option = click.option(
    "--in-quota-priority",
    is_flag=True,
    help="Let higher-priority queues reclaim from queues that are within their quota (KAI's queuePriorityInQuotaReclaim).",
)
_RECLAIM = (
    in_quota_priority_option,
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
_FILE = click.Path(path_type=Path)
_SERVER = (
    click.option(
        "--server",
        metavar="URL|SOCKET",
        help="Query a running queue accountant (`pinfold queues serve`) instead of reading files. SOCKET is a path or "
        "unix://PATH.",
    ),
    click.option(
        "--server-ca", type=_FILE, help="CA certificate of an https server (PEM). Defaults to the system CAs."
    ),
    click.option("--client-cert", type=_FILE, help="Client certificate for an https server (PEM)."),
    click.option("--client-key", type=_FILE, help="Private key of the client certificate (PEM)."),
    click.option("--token-file", type=_FILE, help="File with a bearer token for an https server."),
)
_SETTABLE = frozendict(  # parameter name -> QueueOptions field
    k_value="k_value",
    saturation_multiplier="saturation_multiplier",
    in_quota_priority="queue_priority_in_quota_reclaim",
)


def parse_server_options(parameters: Mapping[str, Any]) -> tuple[ServerAddress | None, dict[str, Any]]:
    """Return the `--server` address (None if the option is absent) and the command's remaining parameters."""
    left = dict(parameters)
    server, *files = (left.pop(name) for name in ("server", "server_ca", "client_cert", "client_key", "token_file"))
    if server is None and any(files):
        print_line("warning: the certificate and token options have no effect without --server", err=True)
    return None if server is None else ServerAddress(server, *files), left


def add_query_options(
    local_only_parameters: tuple[str, ...] = ("files",), *, reclaim: bool = False
) -> Callable[[Callable[..., int]], Callable[..., int]]:
    """Add the options that all queries share to a command, as the parameter `context`.

    local_only_parameters: the command's own parameters that cannot be combined with --server.
    reclaim: also add the options of the reclaim rules.
    """
    if "files" in local_only_parameters:
        local_only_parameters = (*local_only_parameters, "more")
    local_only = (*local_only_parameters, "kubeconfig", "total", "profile", "k_value", "saturation_multiplier")
    local_only += ("usage", "quota_by_priority")

    def decorate(function: Callable[..., int]) -> Callable[..., int]:
        @wraps(function)
        def call_with_queue_context(
            *args: Any,
            files: tuple[str, ...],
            total: str | None,
            profile: str,
            k_value: float,
            output: str,
            in_quota_priority: bool = False,
            saturation_multiplier: float = 1.0,
            forbid_take_back: bool = False,
            more: tuple[str, ...] = (),
            kubeconfig: Path | None = None,
            shard: str = "",
            usage: Path | None = None,
            quota_by_priority: bool = False,
            **values: Any,
        ) -> int:
            address, values = parse_server_options(values)
            if address is not None:
                _reject_local_only_options(local_only)
            elif not (files or more or any(map(is_set_on_command_line, local_only))) and (found := find_accountant()):
                address = ServerAddress(found)
            rules = Profile.parse(profile)
            options = QueueOptions(
                k_value,
                saturation_multiplier,
                in_quota_priority,
                rules,
                forbid_take_back,
                quota_by_priority=quota_by_priority,
                k_value_given=is_set_on_command_line("k_value"),
            )
            client = None if address is None else QueueClient(address)
            if client is not None:
                report_progress("waiting for the accountant")
            given = frozenset(_SETTABLE[name] for name in _SETTABLE if is_set_on_command_line(name))
            context = QueueCommandContext(
                (*files, *more), _parse_total_capacity(total), options, output, client, given, shard, kubeconfig, usage
            )
            click.get_current_context().call_on_close(partial(gc.set_threshold, *gc.get_threshold()))
            gc.set_threshold(500_000)  # a cluster has many objects and few cycles; frequent collections cost a fifth
            return function(*args, context=context, **values)

        for option in reversed((*_RULES, *(_RECLAIM if reclaim else ()), *_SERVER)):
            option(call_with_queue_context)
        return call_with_queue_context

    return decorate


def is_set_on_command_line(name: str) -> bool:
    return click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE


def _reject_local_only_options(names: Iterable[str]) -> None:
    context = click.get_current_context()
    for parameter in context.command.params:
        if parameter.name in names and is_set_on_command_line(str(parameter.name)):
            label = parameter.opts[0] if isinstance(parameter, click.Option) else "FILE"
            raise click.UsageError(
                f"{label} cannot be used with --server: the accountant uses its own objects and settings"
            )


def _parse_total_capacity(text: str | None) -> ResourceQuantities | None:
    """Parse a value such as `cpu=64,memory=512Gi,gpu=8` into the scheduler's units."""
    try:
        return None if text is None else parse_total(text)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--total") from error
