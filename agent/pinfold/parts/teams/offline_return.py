"""Ends evictions while no agent runs: for `pinfold unpin`, `pinfold release` and the removal of pinfold."""

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from pinfold.checkpoints.files import FileOps
from pinfold.enforcement.cgroups.systemd.client import SystemdBus
from pinfold.errors import AgentError
from pinfold.model.eviction import Eviction, EvictionPhase
from pinfold.parts.teams.evicted_units import read_unit_graph, start_units
from pinfold.parts.teams.evictions_file import EvictionsFile
from pinfold.parts.teams.rules.unit_graph import StartPlan, hand_over, plan_start
from pinfold.pins.inhibitor_links import set_inhibitors
from pinfold.policies.pods.host_workloads import is_host_workload


@dataclass(frozen=True, slots=True)
class EvictedServices:
    """The evicted pins in a state directory. Methods raise AgentError.

    pins: the service of each pin that stays evicted if it is, by UID; "" for a container. All other victims return.
    """

    directory: Path
    bus: SystemdBus
    pins: Mapping[str, str]

    def list_units(self) -> list[str]:
        """Return the saved units of the victims that return, without asking systemd."""
        returned = self._select_returned(EvictionsFile(self.directory, FileOps()).read())
        return list(dict.fromkeys(unit.name for eviction in returned for unit in eviction.saved_units))

    def plan(self) -> StartPlan:
        """Return what `give_back` would start."""
        return self._plan(EvictionsFile(self.directory, FileOps()).read())

    def give_back(self) -> StartPlan:
        """Remove the start inhibitors, start the units, and save that. The caller has locked the state."""
        file = EvictionsFile(self.directory, FileOps())
        try:
            if not self.pins:  # even if the file is damaged
                set_inhibitors(self.directory, (), FileOps())
            evictions = file.read()
            set_inhibitors(self.directory, self._find_inhibited(evictions), FileOps())
            plan = self._plan(evictions)
            start_units(self.bus, plan)
            if returned := self._select_returned(evictions):
                file.save(hand_over(evictions, returned, plan))
        except OSError as error:
            raise AgentError(f"{self.directory}: {error.strerror}", hint="run the command as root") from error
        return plan

    def _plan(self, evictions: tuple[Eviction, ...]) -> StartPlan:
        if not (returned := self._select_returned(evictions)):
            return StartPlan()
        inhibited = {uid: self.pins[uid] for uid in self._find_inhibited(evictions) if self.pins[uid]}
        return plan_start(read_unit_graph(self.bus), returned, inhibited)

    def _select_returned(self, evictions: Iterable[Eviction]) -> list[Eviction]:
        return [eviction for eviction in evictions if eviction.saved_units and eviction.uid not in self.pins]

    def _find_inhibited(self, evictions: Iterable[Eviction]) -> set[str]:
        uids = {eviction.uid for eviction in evictions if eviction.phase is not EvictionPhase.FINISHED}
        return {uid for uid in uids if is_host_workload(uid) and uid in self.pins}


def format_start_command(units: Iterable[str]) -> str:
    """Return the command with which an administrator starts these units."""
    return f"systemctl start {shlex.join(units)}"
