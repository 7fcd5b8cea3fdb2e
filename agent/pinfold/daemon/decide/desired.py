"""Tracks the desired configuration, machine topology and mode until they are applied.

A reload, a hotplug event, `pause` and `release` only change the desired values. The reconcile loop then calls `apply` in
every iteration until they are in effect. While a change is pending, the agent is not ready and makes no allocation decisions.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Protocol

from pinfold.checkpoints.mode import Mode
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.problems import ProblemReporter
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.policies.host_units.avoidance import with_confined_cpus
from pinfold.policies.host_units.conflicts import Confinement


class RulesSource(Protocol):
    """A provider of `NodeRules`: the agent's configuration resolved against the machine topology."""

    def reload(self, hidden_cpus: CPUSet) -> NodeRules:
        """Re-read the configuration and the topology. On error, raise AgentError and keep the previous configuration.

        hidden_cpus: these are omitted from the topology, unless they are reserved.
        """

    def describe_reload(self) -> Mapping[str, Sequence[str]]:
        """Return the keys that the last reload changed (`applied`) or could not change (`needsRestart`), and `remarks`."""

    def rediscover(self, hidden_cpus: CPUSet) -> NodeRules:
        """Re-read the topology and the kubelet's settings.

        Returns the same rules object if nothing has changed. Raises AgentError.
        """

    def has_machine_changed(self) -> bool:
        """Return whether the online CPUs or NUMA nodes have changed. Polled to detect missed hotplug events."""


class ChangePendingError(AgentError):
    """A change was accepted but is not applied yet."""

    hint = (
        "fix the error above; the agent keeps retrying and is not ready until the change is applied. "
        "If the agent restarts before then, check `pinfold status` and repeat the command"
    )


class DesiredSettings:
    """The configuration (`NodeRules`) and mode that the agent should apply. Used only by the reconcile loop.

    source: provides the `NodeRules`; None if they never change.
    find_unusable_cpus: `Enforcement.check_kubepods_cpuset`.
    """

    def __init__(
        self,
        state_manager: StateManager,
        source: RulesSource | None,
        problems: ProblemReporter,
        find_unusable_cpus: Callable[[CPUSet, Collection[str]], CPUSet] = lambda known, uids: CPUSet(),
    ) -> None:
        self._find_unusable_cpus = find_unusable_cpus
        self._hidden_cpus = CPUSet()
        self._state_manager = state_manager
        self._source = source
        self._problems = problems
        self._rules = state_manager.rules
        self._mode = state_manager.mode
        self._machine_stale = False

    def reload(self) -> None:
        """Reload the configuration. On error, keep the previous configuration, report the error and raise AgentError."""
        if self._source is None:
            return
        try:
            with self._problems.notify_reloading():
                self._read_rules(self._source.reload)
                self._problems.clear("configuration")
        except AgentError as error:
            self._problems.report("configuration", error)
            raise

    def describe_reload(self) -> Mapping[str, Sequence[str]]:
        """Return the response to a successful reload; see `RulesSource`."""
        return {} if self._source is None else self._source.describe_reload()

    def invalidate_machine(self) -> None:
        """Mark the machine topology as stale, so that `apply` reads it again."""
        self._machine_stale = self._source is not None

    def poll_machine(self) -> None:
        """Poll for hotplug changes, because kernel uevents are not delivered to every container."""
        if self._source is None:
            return
        unsaved_cpus = self._rules.policy.online - self._state_manager.state.policy.online  # as after a restart
        has_changed = bool(self._hidden_cpus or unsaved_cpus) and self._find_cpus_to_hide() != self._hidden_cpus
        if has_changed or self._source.has_machine_changed():
            self.invalidate_machine()

    def _find_cpus_to_hide(self) -> CPUSet:
        """Return the CPUs that have come online, and stay out of the topology until pods can use them."""
        state = self._state_manager.state
        known = state.policy.online  # empty in a new state, which may adopt pins on any CPU
        return self._find_unusable_cpus(known, state.pods) if known else CPUSet()

    def _read_rules(self, read: Callable[[CPUSet], NodeRules]) -> None:
        hidden_cpus = self._find_cpus_to_hide()
        self._rules = read(hidden_cpus)
        self._hidden_cpus = hidden_cpus  # not after an error, or the next poll would see no change

    def avoid(self, confinements: Iterable[Confinement]) -> None:
        """Make new allocations avoid the CPUs of these host units. Does nothing while another change is pending."""
        managers = with_confined_cpus(self._rules.managers, confinements)
        if managers is not self._rules.managers and not self.has_pending_rules:
            rules = replace(self._rules, managers=managers)
            if self._state_manager.replace_preferences(rules):
                self._rules = rules

    def pause(self) -> None:
        """Set the desired mode to paused, which stops new exclusive allocations. A released node stays released."""
        if self._mode is Mode.RUNNING:
            self._mode = Mode.PAUSED

    def release(self) -> None:
        """Set the desired mode to released, which stops new allocations and unpins every container."""
        self._mode = Mode.RELEASED

    def resume(self) -> None:
        """Set the desired mode to running, which undoes `pause` and `release`."""
        self._mode = Mode.RUNNING

    @property
    def is_mode_pending(self) -> bool:
        """Whether the desired mode (running, paused or released) still has to be saved and applied."""
        return self._mode is not self._state_manager.saved_mode

    @property
    def has_pending_rules(self) -> bool:
        """Whether a configuration or topology change has not been applied yet."""
        return self._machine_stale or self._rules is not self._state_manager.rules

    @property
    def pending_description(self) -> str:
        """A description of the changes that are not applied yet; empty if there are none."""
        rules = ["the new configuration or machine topology"] if self.has_pending_rules else []
        mode = [f"mode {self._mode}"] if self.is_mode_pending else []
        return " and ".join(rules + mode)

    def find_stall(self) -> AgentError | None:
        """Return why the agent decides on no pod now; None if it does. A write that is only slow just delays a decision."""
        manager = self._state_manager
        if manager.is_write_in_progress:
            return None
        if error := manager.frozen or manager.write_error:
            return error
        if pending := self.pending_description:
            return AgentError(f"not applied yet: {pending}", hint="fix the problems that `pinfold status` lists")
        return None

    def build_pending_error(self) -> ChangePendingError:
        """Return the error that tells the client that its change was accepted but is not applied yet."""
        cause = self._state_manager.write_error or "see `pinfold status`"
        return ChangePendingError(f"accepted, but not applied yet: {self.pending_description}: {cause}")

    def apply(self) -> None:
        """Save and apply any pending change of mode, configuration or topology. Raises StateWriteError."""
        if self._machine_stale:
            self._rediscover_machine()
        if self.is_mode_pending:
            self._state_manager.apply_mode(self._mode)
        if self._rules is not self._state_manager.rules:
            self._state_manager.apply_rules(self._rules)

    def _rediscover_machine(self) -> None:
        assert self._source is not None
        try:
            self._read_rules(self._source.rediscover)
        except AgentError as error:
            self._problems.report("machine", error)
        else:
            self._machine_stale = False
            self._problems.clear("machine")
