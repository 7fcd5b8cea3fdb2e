"""Applies host isolation: reads the host's CPU settings, saves their original values, writes new ones and verifies them.

Applying an empty `DesiredIsolation` restores the original values.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from agent.errors import AgentError
from agent.model.cpuset import CPUSet
from agent.node.host.irqbalance import IrqbalanceClient
from agent.node.host.settings import HostSettingError, HostSettings, NoCpusetError, UnmovableIRQError
from agent.node.state.host_record import DamagedHostRecordError, HostRecordError, HostRecordFile
from agent.policy.host_isolation import (
    AffinitySetting,
    AffinityWrite,
    DesiredIsolation,
    IsolationTarget,
    Key,
    OriginalHostAffinities,
    affinity_setting_name,
    plan_affinity_writes,
)

IRQBALANCE, RECORD = "irqbalance", "record"  # the keys of failures that concern no single setting or host part


@dataclass(slots=True)
class TargetIsolationResult:
    """The isolation status of the host's services, IRQs or workqueues after their CPU settings were written."""

    isolated: list[AffinitySetting] = field(default_factory=list)  # the settings without exclusive CPUs
    # the settings that include exclusive CPUs, but are unmovable or belong to pods
    exempt: list[AffinitySetting] = field(default_factory=list)
    failed: dict[str, AgentError] = field(default_factory=dict)  # by subject


@dataclass(frozen=True, slots=True)
class IsolationResult:
    """The outcome of one host isolation pass."""

    parts: Mapping[IsolationTarget, TargetIsolationResult] = field(
        default_factory=dict
    )  # the parts that were isolated or restored
    written: Sequence[AffinityWrite] = ()
    record_error: HostRecordError | None = None


class Isolator:
    """Keeps host tasks off exclusive CPUs. Not thread-safe; the caller must hold the state directory's lock."""

    def __init__(self, settings: HostSettings, record_file: HostRecordFile) -> None:
        self.settings = settings
        self.file = record_file
        self.irqbalance = IrqbalanceClient(settings.host_path("run") / "irqbalance", settings.root / "proc")
        self._record: OriginalHostAffinities | None = None  # the saved record; None until it is loaded
        self._damage: DamagedHostRecordError | None = None
        self._unmovable: set[tuple[Key, tuple[str, ...]]] = set()
        self._sent: dict[int, CPUSet] = {}  # the banned CPUs last sent, by irqbalance's PID

    def apply(self, desired: DesiredIsolation, *, dry_run: bool = False) -> IsolationResult:
        """Write the host CPU settings that differ from `desired`. Failures are returned in the result, not raised."""
        try:
            record = self._load_original_settings()
        except HostRecordError as error:
            return IsolationResult(
                {part: TargetIsolationResult(failed={RECORD: error}) for part in desired.parts}, record_error=error
            )
        parts, settings, unknown = self._read_settings(record, desired)
        planned, writes = plan_affinity_writes(record, list(settings.values()), desired, unknown)
        if dry_run:
            return IsolationResult(parts, writes, self._damage)
        unsaved = self._save_original_settings(planned)
        written = []
        for write in writes:
            try:
                if unsaved is not None and not write.restores:
                    raise unsaved
                if self._write_setting(write, settings):
                    written.append(write)
            except AgentError as error:
                parts[write.setting.key[0]].failed[str(write.setting)] = error
        if writes and unsaved is None:  # forget the replaced values, which an administrator may set later
            current = [each for each in settings.values() if not self._is_unmovable_irq(each)]
            unsaved = self._save_original_settings(plan_affinity_writes(planned, current, desired, unknown)[0])
        for setting in settings.values():
            if setting.key[0] in desired.parts:
                self._record_isolation_status(setting, desired, parts[setting.key[0]])
        return IsolationResult(parts, written, unsaved or self._damage)

    def update_irqbalance_bans(self, desired: DesiredIsolation) -> AgentError | None:
        """Make irqbalance ban the exclusive CPUs in addition to its configured banned CPUs. Return the error, if any."""
        exclusive = desired.exclusive if IsolationTarget.INTERRUPTS in desired.parts else CPUSet()
        try:
            for pid in {*self._load_original_settings().bans, *(self.irqbalance.list_pids() if exclusive else ())}:
                self._update_banned_cpus(pid, exclusive)
        except AgentError as error:
            return error
        return None

    def _update_banned_cpus(self, pid: int, exclusive: CPUSet) -> None:
        """Update the banned CPUs of one irqbalance process.

        irqbalance's original list is read only once, and saved. A later read could return the list that pinfold set,
        which irqbalance keeps reporting until its next balancing round.
        """
        record, is_running = self._load_original_settings(), self.irqbalance.is_running(pid)
        if is_running and pid not in record.bans:
            record = replace(record, bans={**record.bans, pid: self.irqbalance.get_banned_cpus(pid)})
            if error := self._save_original_settings(record):
                raise error
        if is_running and self._sent.get(pid) != (wanted := record.bans[pid] | exclusive):
            self.irqbalance.set_banned_cpus(pid, wanted)
            self._sent[pid] = wanted
        if not (is_running and exclusive):
            self._sent.pop(pid, None)
            if error := self._save_original_settings(
                replace(record, bans={k: v for k, v in record.bans.items() if k != pid})
            ):
                raise error

    def _load_original_settings(self) -> OriginalHostAffinities:
        if self._record is None:
            try:
                self._record = self.file.load()
            except DamagedHostRecordError as error:
                self._record, self._damage = OriginalHostAffinities(), error
        return self._record

    def _save_original_settings(self, originals: OriginalHostAffinities) -> HostRecordError | None:
        """Save the host's original CPU settings, unless the file is already up to date. Return the error, if any.

        The file may be out of date because it was deleted or was written before the last boot.
        """
        if originals != self._record or self.file.exists() != (originals != OriginalHostAffinities()):
            try:
                self.file.save(originals)
            except HostRecordError as error:
                return error
            self._record = originals
        return None

    def _read_settings(
        self, originals: OriginalHostAffinities, desired: DesiredIsolation
    ) -> tuple[dict[IsolationTarget, TargetIsolationResult], dict[Key, AffinitySetting], list[Key]]:
        """Read the host's current CPU settings.

        Return the read errors for each part of the host, the settings by key, and the keys that could not be read.
        """
        parts: dict[IsolationTarget, TargetIsolationResult] = {}
        settings: dict[Key, AffinitySetting] = {}
        unknown: list[Key] = []
        for part in IsolationTarget:
            saved = [name for each, name in originals.saved if each is part]
            if part not in desired.parts and not saved:
                continue
            reading = self.settings.read(part, desired.workloads, saved)
            parts[part] = TargetIsolationResult()
            if reading.error is not None:
                parts[part].failed[part] = reading.error
                unknown += [
                    (part, name) for name in (*saved, *(originals.irqs if part is IsolationTarget.INTERRUPTS else ()))
                ]
            for key, error in reading.unreadable.items():
                if may_be_restricted := not isinstance(error, NoCpusetError):
                    unknown.append(key)
                if part in desired.parts or (may_be_restricted and key in originals.saved):
                    parts[part].failed[affinity_setting_name(key)] = error
            for each in reading.settings:
                if not self._is_unmovable_irq(each):
                    settings[each.key] = each
                elif part in desired.parts:
                    self._record_isolation_status(each, desired, parts[part])
        return parts, settings, unknown

    def _write_setting(self, write: AffinityWrite, settings: dict[Key, AffinitySetting]) -> bool:
        """Write one CPU affinity, and update `settings` with the value read back.

        Return whether the affinity changed. Raises HostSettingError.
        """
        setting = write.setting
        try:
            self.settings.write(setting, write.cpus)
        except UnmovableIRQError:
            self._unmovable.add((setting.key, setting.handlers))
            return False
        if (after := self.settings.read_setting(setting.key)) is None:
            del settings[setting.key]
            return False
        settings[setting.key] = replace(after, exempt=setting.exempt)
        if after.cpus == setting.cpus:
            raise HostSettingError(
                f"the kernel accepted CPUs {str(write.cpus)!r}, but the setting is still {str(after.cpus)!r}"
            )
        return True

    def _is_unmovable_irq(self, setting: AffinitySetting) -> bool:
        return (setting.key, setting.handlers) in self._unmovable

    def _record_isolation_status(
        self, setting: AffinitySetting, desired: DesiredIsolation, result: TargetIsolationResult
    ) -> None:
        if not (shared := setting.effective & desired.exclusive):
            result.isolated.append(setting)
        elif setting.exempt or self._is_unmovable_irq(setting):
            result.exempt.append(setting)
        elif str(setting) not in result.failed:
            hint = "add non-exclusive CPUs to this CPU affinity, or reserve its current CPUs in reservedSystemCPUs"
            result.failed[str(setting)] = HostSettingError(
                f"the CPU affinity is restricted to exclusive CPUs ({shared})", hint=hint
            )
