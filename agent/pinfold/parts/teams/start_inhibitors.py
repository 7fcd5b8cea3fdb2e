"""Keeps evicted services from starting, with the links of `pinfold.pins.inhibitor_links`, and reports those that have failed."""

import shlex
from collections.abc import Collection
from functools import partial
from pathlib import Path

from pinfold.checkpoints.files import FileOps
from pinfold.model.problems import Problem
from pinfold.pins.inhibitor_links import inhibitor_path, list_inhibitors, set_inhibitors
from pinfold.support.file_types import is_symlink
from pinfold.support.process.bounded_calls import BoundedCalls


class StartInhibitors:
    """The links in a state directory, each of which keeps the service of one pin from starting.

    recorded: the UIDs of the victims in the file `evictions`.
    """

    def __init__(self, directory: Path, files: FileOps, calls: BoundedCalls, recorded: Collection[str]) -> None:
        self._directory = directory
        self._files = files
        self._calls = calls
        self._lost = sorted(list_inhibitors(directory).difference(recorded))
        self._breaches: dict[str, Problem] = {}  # by UID
        self.may_exist = True

    def set(self, uids: Collection[str]) -> None:
        """Keep the services of these pins from starting, and no others. Raises OSError."""
        self._breaches = {uid: problem for uid, problem in self._breaches.items() if uid in uids}
        if uids or self.may_exist:
            self.may_exist = True
            self._calls.run("holds", partial(set_inhibitors, self._directory, uids, self._files))
            self.may_exist = bool(uids)

    def has_link(self, uid: str) -> bool:
        """Return whether the pin's inhibitor is still in place."""
        return is_symlink(inhibitor_path(self._directory, uid))

    def report_breach(self, uid: str, service: str) -> None:
        """List a problem, until the inhibitor is removed, for a service that has run in spite of it."""
        self._breaches[uid] = _describe(
            uid,
            f"{service} has run although it is evicted",
            f"check that `systemctl cat {shlex.quote(service)}` names "
            f"{inhibitor_path(self._directory, uid)}, and that systemd sees this path, also at boot",
        )

    def problems(self) -> list[Problem]:
        """Return a message for each inhibitor that had no eviction at the agent's start, or that has not worked."""
        hint = "start its service and the units that depend on it yourself, and then restart the agent"
        lost = [_describe(uid, f"the record of the eviction of {uid} is lost", hint) for uid in self._lost]
        return [*lost, *self._breaches.values()]


def _describe(uid: str, message: str, remedy: str) -> Problem:
    return Problem(message, pods=[f"default/{uid.removeprefix('pin.')}"], remedy=remedy)
