"""Reports configuration files that differ from the running configuration, and the settings in them that are ignored.

Nothing is applied here: only a reload or a restart changes the running configuration.

The agent checks for edits every `enforcement.periodSeconds`. It does not report edits of comments or of the kubelet's
configuration.
"""

import logging
import stat
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pinfold.config.compare import find_differing_keys
from pinfold.config.files import find_config_files
from pinfold.config.kubelet.keys import KUBELET_KEYS
from pinfold.config.load import DEFAULT_PATH, LoadedConfig, load
from pinfold.config.resolve.ignored import find_ignored_settings
from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import ConfiguredRules, is_reloadable
from pinfold.errors import AgentError
from pinfold.model.problems import CONFIG_DIFFERS, Problem, ProblemKind
from pinfold.model.text.plurals import join_names
from pinfold.model.text.safe_text import visible
from pinfold.startup.preflight import setting_warnings
from pinfold.support.log import log_event
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.process.own_pod import hint_for_deployment

_log = logging.getLogger("pinfold")
_MAX_KEYS = 10
_IN_POD = "wait for the rollout, or apply the change with Helm or `kubectl apply -k`"


@dataclass(frozen=True, slots=True)
class _Reading:
    """The result of reading the configuration files."""

    loaded: LoadedConfig  # the last valid configuration
    error: str = ""  # why the files are invalid now
    stamp: tuple[object, ...] | None = None  # the files' metadata before they were read; None to read them again


class ConfigWatch:
    """The agent's configuration files, and the rules that were built from them. Used only by the reconcile loop.

    loaded: the configuration at startup, which may come from another file than `path`.
    path, flags: the configuration file and the command-line flags.
    apply_defaults: see `ConfiguredRules`.
    """

    def __init__(
        self,
        loaded: LoadedConfig,
        path: Path | None,
        flags: Mapping[str, Any],
        apply_defaults: Callable[[Config], Config] = lambda config: config,
    ) -> None:
        self._path, self._flags, self._apply_defaults = path, flags, apply_defaults
        self._applied = self._offered = loaded  # a reload can still reject what it has read
        self.rules = ConfiguredRules(
            loaded.config,
            self._load_for_reload,
            apply_defaults,
            self._list_remarks,
            lambda: self._offered.locating_errors(),  # noqa: PLW0108 - a reload replaces _offered
        )
        self._reading = _Reading(loaded)
        self._compared: tuple[object, object] = (None, None)  # the reading and the rules that `_problems` describes
        self._problems: tuple[Problem, ...] = ()

    def check(self, calls: BoundedCalls) -> None:
        """Read the files if they have changed. While the disk hangs, the previous result is kept."""
        with suppress(TimeoutError):
            self._reading = calls.run("configuration", self._read_if_changed)

    def problems(self) -> tuple[Problem, ...]:
        """Return the problems as of the last check or reload, and log the new ones."""
        if self._compared[0] is not self._reading or self._compared[1] is not self.rules.rules:
            self._compared = self._reading, self.rules.rules
            if self._offered.config is self.rules.loaded:
                self._applied = self._offered
            before = self._problems
            messages = (self._describe_difference(), *find_ignored_settings(self._reading.loaded))
            self._problems = tuple(filter(None, messages))
            for problem in self._problems:
                if problem not in before:
                    log_event(_log, logging.WARNING, "configuration", problem=problem)
        return self._problems

    def _load_for_reload(self) -> Config:
        self._offered = load(self._path, self._flags)
        self._reading = _Reading(self._offered)
        return self._offered.config

    def _list_remarks(self) -> list[str]:
        """Return what the user should know about the files that were last reloaded.

        This runs in the loop's thread, so it reads no queue objects or manifests. Their mistakes are problems of the agent.
        """
        warnings = [f"warning: {warning}" for warning in setting_warnings(self._offered)]
        return [*warnings, *(f"note: {note}" for note in self._offered.overridden)]

    def _read_if_changed(self) -> _Reading:
        """Runs in another thread, and changes nothing."""
        last = self._reading
        try:
            stamp = _stamp_files(self._path)
            return last if stamp in (None, last.stamp) else _Reading(load(self._path, self._flags), stamp=stamp)
        except (AgentError, OSError) as error:  # without a stamp: the cause may be outside the files
            text = "; ".join(str(error).splitlines())
            return last if text == last.error else _Reading(last.loaded, text)

    def _describe_difference(self) -> Problem | None:
        if error := self._reading.error:
            advice = hint_for_deployment(
                on_host="correct the files, and verify them with `pinfold config check`", in_pod=_IN_POD
            )
            return Problem(
                visible(f"{CONFIG_DIFFERS}: they are invalid: {error}"),
                ProblemKind.CONFIGURATION,
                files=self._reading.loaded.files,
                remedy=advice,
            )
        wanted = self._reading.loaded
        inherited = set(KUBELET_KEYS) - wanted.own - self._applied.own
        keys = find_differing_keys(self.rules.running_config(), self._apply_defaults(wanted.config))
        return _format_difference([key for key in keys if key not in inherited], wanted.files)


def _stamp_files(path: Path | None) -> tuple[object, ...] | None:
    """Return a value that changes with the configuration files, or None if one is a pipe, which can be read only once."""
    files = find_config_files(path, DEFAULT_PATH)
    stats = [each.stat() for each in files.read]
    if any(stat.S_ISFIFO(each.st_mode) or stat.S_ISCHR(each.st_mode) for each in stats):
        return None
    return files, *((each.st_ino, each.st_size, each.st_mtime_ns, each.st_ctime_ns) for each in stats)


def _format_difference(keys: Sequence[str], files: Sequence[Path]) -> Problem | None:
    if not keys:
        return None
    names = join_names(keys, _MAX_KEYS)
    on_host = (
        "run `pinfold config reload`"
        if all(map(is_reloadable, keys))
        else "restart the agent, for example with `systemctl restart pinfold`"
    )
    remedy = hint_for_deployment(on_host=on_host, in_pod=_IN_POD)
    return Problem(f"{CONFIG_DIFFERS}: {names}", ProblemKind.CONFIGURATION, files=files, remedy=remedy)
