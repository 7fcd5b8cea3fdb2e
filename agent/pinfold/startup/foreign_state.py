"""Detects a state that was written by an agent with a source of Kubernetes pods, such as the chart's agent.

The chart and the systemd service use the same state directory. A service without such a source would drop these allocations.
"""

from contextlib import suppress
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, read_first_bytes
from pinfold.checkpoints.formats.state import MAX_BYTES, decode
from pinfold.checkpoints.mode import Mode, ModeFile
from pinfold.checkpoints.store import NAME
from pinfold.config.load import ConfigError
from pinfold.config.schema import Config
from pinfold.errors import AgentError
from pinfold.model.state import EMPTY_STATE, State
from pinfold.policies.pods.source_kinds import admitted_by_kubelet


class ForeignStateError(ConfigError):
    """The state has Kubernetes pods, but the configuration has no source that lists them."""

    hint = (
        "if the chart manages this node, run `systemctl disable --now pinfold`; otherwise configure a pod source "
        "(see `pinfold docs kubernetes`), or run `pinfold release --apply` to give up these pods"
    )


def read_state_or_empty(directory: Path) -> State:
    """Return the saved state, or an empty one if it is missing or damaged."""
    with suppress(AgentError, OSError):
        return decode(read_first_bytes(FileOps(), directory / NAME, MAX_BYTES + 1))
    return EMPTY_STATE


def has_kubelet_pods(state: State) -> bool:
    """Return whether the state was written by an agent that lists a kubelet's pods."""
    return any(admitted_by_kubelet(record.source) for record in state.pods.values())


def is_state_foreign(config: Config, directory: Path) -> bool:
    """Return whether the state in this directory pins Kubernetes pods that an agent with this configuration cannot see."""
    return (
        not config.sources.has_kubelet_source
        and ModeFile(directory / file_names.MODE).mode is not Mode.RELEASED
        and has_kubelet_pods(read_state_or_empty(directory))
    )


def require_own_state(config: Config) -> None:
    """Raise ForeignStateError if the agent would drop the allocations of Kubernetes pods because it cannot see them."""
    if is_state_foreign(config, Path(config.state.directory)):
        raise ForeignStateError(
            f"{config.state.directory} has Kubernetes pods, but no pod source is configured for them"
        )
