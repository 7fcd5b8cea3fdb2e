"""`pinfold run`: runs the agent."""

import gc
import logging
import os
from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.commands.common.options import parse_config_overrides
from pinfold.errors import AgentError
from pinfold.support.file_sizes import FileTooLargeError, read_limited
from pinfold.support.log import configure_logging, log_event
from pinfold.support.process.own_pod import TRY_WITHOUT_ROOT, own_pod_name
lazy from pinfold.commands.run.directory import run_agent_in_directory
lazy from pinfold.config.load import DEFAULT_PATH, LoadedConfig, load
lazy from pinfold.config.yaml_file import MAX_BYTES
lazy from pinfold.startup.exit_reason import recording_failure
lazy from pinfold.startup.run import run


def run_agent(
    config: Path | None,
    flags: tuple[str, ...],
    directory: Path | None,
    sample: bool,
    initial: Path | None,
    fallback: Path | None,
    verbose: bool,
) -> int:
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
