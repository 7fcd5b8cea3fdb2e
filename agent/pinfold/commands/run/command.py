"""`pinfold run`: runs the agent."""

import gc
import os
from pathlib import Path
from typing import Any
lazy import logging

import click

from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.commands.common.options import add_config_options, parse_config_overrides
from pinfold.errors import AgentError
lazy from pinfold.commands.run.directory import run_agent_in_directory
lazy from pinfold.config.load import DEFAULT_PATH, LoadedConfig, load
lazy from pinfold.config.yaml_file import MAX_BYTES
lazy from pinfold.startup.exit_reason import recording_failure
lazy from pinfold.startup.run import run
lazy from pinfold.support.file_sizes import FileTooLargeError, read_limited
lazy from pinfold.support.log import configure_logging, log_event
lazy from pinfold.support.process.own_pod import TRY_WITHOUT_ROOT, own_pod_name


@click.command()
@add_config_options
@click.option(
    "--directory",
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory for the configuration, manifests, state and sockets of a trial run. Created if it does not exist.",
)
@click.option(
    "--sample",
    is_flag=True,
    help="With --directory, simulate a sample machine with 32 CPUs in two NUMA nodes. No process is pinned.",
)
@click.option(
    "--initial-config",
    "initial",
    type=click.Path(path_type=Path, dir_okay=False),
    help="The configuration file to start with instead of the main one, unless it is missing or empty. "
    "The main file's drop-ins still apply, and a reload reads the main file.",
)
@click.option(
    "--fallback-config",
    "fallback",
    type=click.Path(path_type=Path, dir_okay=False),
    help="The configuration file to use if the agent cannot start with the main one. An empty fallback file is ignored.",
)
@click.option("-v", "--verbose", is_flag=True, help="Also log debug messages, including those of libraries.")
def command(
    config: Path | None,
    flags: tuple[str, ...],
    directory: Path | None,
    sample: bool,
    initial: Path | None,
    fallback: Path | None,
    verbose: bool,
) -> int:
    """Run the agent in the foreground.

    SIGTERM stops the agent; containers stay pinned. SIGHUP reloads the configuration.

    The log goes to standard error. It is text on a terminal and in the journal, and one JSON object per line everywhere else.
    To pass -v to the service or the chart, see `pinfold docs troubleshooting`.

    With --directory, the agent does not need root and manages only its own cgroup. The other commands find it automatically,
    unless an installed agent is running. Among several such agents, they choose the one that started last. A command that
    changes such an agent names it on standard error.

    \b
    Examples:
      pinfold run
      pinfold run --config ./config.yaml --set state.directory=/tmp/pinfold
      pinfold run --directory ./try --sample
    """
    if directory is not None and initial is not None:
        raise click.UsageError("--initial-config cannot be combined with --directory; use --config")
    if sample and directory is None:
        raise click.UsageError("--sample requires --directory, as in `pinfold run --directory ./try --sample`")
    run_until_stopped()
    configure_logging(verbose=verbose)
    values = parse_config_overrides(flags)
    if directory is None:
        # Disable garbage collection during startup: it took a fifth of the startup time, and almost all objects are
        # long-lived.
        gc.disable()
        try:
            _run_agent_with_fallback_config(config, values, initial, fallback)
        except AgentError as error:
            if isinstance(error.__cause__, PermissionError) and os.geteuid() != 0 and own_pod_name() is None:
                error.hint = "; ".join(filter(None, (error.hint, TRY_WITHOUT_ROOT)))
            raise
        finally:
            gc.enable()
    else:
        run_agent_in_directory(directory.resolve(), config, values, sample=sample)
    return 0


def _run_agent_with_fallback_config(
    config: Path | None, overrides: dict[str, Any], initial: Path | None, fallback: Path | None
) -> None:

    def run_with(loaded: LoadedConfig) -> None:
        with recording_failure(loaded.config):
            run(loaded, config, overrides, on_started=_resume_garbage_collection)

    if initial is not None and not _read_file_or_empty(initial):
        initial = None
    try:
        run_with(load(config, overrides, substitute=initial))
    except AgentError as error:
        has_started = gc.isenabled()
        if (
            has_started
            or fallback is None
            or _read_file_or_empty(fallback) in (b"", _read_file_or_empty(initial or config or DEFAULT_PATH))
        ):
            raise
        log_event(
            logging.getLogger("pinfold"),
            logging.ERROR,
            "starting with the fallback configuration",
            file=fallback,
            why=error,
            hint=error.hint,
        )
        run_with(load(fallback, overrides))


def _read_file_or_empty(path: Path) -> bytes:
    try:
        return read_limited(path, MAX_BYTES).strip()
    except FileTooLargeError:
        return os.fsencode(path)  # not empty, so that loading it reports the error
    except OSError:
        return b""


def _resume_garbage_collection() -> None:
    gc.freeze()
    gc.enable()
