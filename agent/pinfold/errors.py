"""The base class of all errors that an operator can act on."""

from typing import Self


class AgentError(Exception):
    """An error that an operator can act on. `str(error)` describes what happened and where, and `hint` what to do."""

    hint: str = ""
    exit_status: int = 3  # 3: environment error; 1 is for a negative result, and 2 for a usage or input error
    is_multiline: bool = False  # the message has one escaped line per fault; otherwise a newline is part of a name
    config_keys: tuple[str, ...] = ()  # the keys that may be at fault, most likely first; see `LoadedConfig.locate`

    def __init__(self, message: str, *, hint: str | None = None) -> None:
        super().__init__(message)
        if hint is not None:
            self.hint = hint

    def for_keys(self, *config_keys: str) -> Self:
        """Set `config_keys`, and return the error."""
        self.config_keys = config_keys
        return self

    @property
    def lines(self) -> list[str]:
        """The lines of the message."""
        return str(self).split("\n") if self.is_multiline else [str(self)]


class BadInputError(AgentError):
    """An input file, flag or record is invalid."""

    exit_status = 2
