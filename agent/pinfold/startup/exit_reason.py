"""Saves why the agent exits, for `pinfold doctor`. It imports none of the agent's parts, so it can report their imports too."""

import errno
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from pinfold.checkpoints.files import is_locked
from pinfold.config.compare import digest_config
from pinfold.config.schema import Config
from pinfold.errors import AgentError
from pinfold.startup.foreign_state import ForeignStateError
from pinfold.startup.last_failure import LastFailure, clear_failure, save_failure
from pinfold.support.servers.connections import DescriptorLimitError
from pinfold.support.servers.sockets import SocketInUseError


@contextmanager
def recording_failure(config: Config) -> Iterator[None]:
    """Save the exception of a block that imports and runs the agent."""
    try:
        yield
    except Exception as error:
        _record_failure(config, error)
        raise


def _record_failure(config: Config, error: Exception) -> None:
    directory, cause = Path(config.state.directory), error.__cause__
    with suppress(OSError):
        if is_locked(directory) or isinstance(error, ForeignStateError):  # the directory is another agent's
            return
        # A wrong setting creates nothing, because `doctor` finds it too. A bug or a limit of this process leaves no other trace.
        if isinstance(error, DescriptorLimitError) or not isinstance(error, AgentError):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if isinstance(error, SocketInUseError) or (isinstance(cause, OSError) and cause.errno == errno.EADDRINUSE):
            clear_failure(directory)  # `doctor` sees whether the address is still in use
        elif isinstance(error, AgentError):
            save_failure(directory, LastFailure(_now(), "; ".join(error.lines), error.hint, digest_config(config)))
        else:
            save_failure(directory, LastFailure(_now(), f"{type(error).__name__}: {error}", hint="", config_digest=""))


def record_start(config: Config) -> None:
    """Save a failure in advance. An agent that is killed cannot save one, and has no socket to leave behind yet."""
    hint = "check the agent's memory limit and its log"
    failure = LastFailure(_now(), "it was killed while it was starting", hint, digest_config(config))
    save_failure(Path(config.state.directory), failure)


def _now() -> str:
    return f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
