"""Applies host isolation: reads the host's CPU settings, saves their original values, writes new ones and verifies them.

Applying an empty `DesiredIsolation` restores the original values.

An IRQ counts by the CPU to which the kernel delivers it (`effective_affinity_list`). Before a container starts, only new IRQs
and those that were on its CPUs at the last reading are moved. All IRQs are read a second later, and in each periodic pass.
"""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass, field, replace
from pathlib import Path, PurePosixPath

from pinfold.enforcement.affinities import AffinityReader
from pinfold.enforcement.rules.own_affinity import (
    CgroupProcesses,
    RememberedAffinity,
    list_process_confinements,
    remember_affinities,
)
from pinfold.errors import AgentError
from pinfold.isolation.affinity_keeper import AffinityKeeper
from pinfold.isolation.conflicts_file import ConflictsFileError, load_conflicts, save_conflicts
from pinfold.isolation.host_record import DamagedHostRecordError, HostRecordError, HostRecordFile
from pinfold.isolation.irqbalance import IrqbalanceBusyError, IrqbalanceClient
from pinfold.isolation.rules.cpus import (
    DEFAULT_IRQ,
    AffinitySetting,
    AffinityWrite,
    DesiredIsolation,
    Key,
    OriginalHostAffinities,
    affinity_setting_name,
    find_needed_cpus,
    keep_earlier_irq_defaults,
    list_explained_affinities,
    must_move_irq,
    original_cpus,
    plan_affinity_writes,
)
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.isolation.settings import (
    HostSettingError,
    HostSettings,
    NoCpusetError,
    NoFreeVectorError,
    TargetSettings,
    UnmovableIRQError,
)
from pinfold.isolation.unit_settings import UnitReader, UnitSettings, UnitsPendingError
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.problems import as_agent_error
from pinfold.model.text.plurals import format_cpus
from pinfold.policies.host_units.conflicts import (
    CONFLICT_HINT,
    PROCESS,
    Confinement,
    find_confinements,
    follow_last_cpus,
    parent_cgroup,
)

IRQBALANCE, RECORD = "irqbalance", "record"  # the keys of failures that concern no single setting or host part
_SERVICES = IsolationTarget.SERVICES
_INTERRUPTS_PER_MOVE = 3  # how often an IRQ may fire on its old CPU
_RESTORE_ROUNDS = 3  # after this many of its rounds, irqbalance has applied a list, whatever it reports


class CPUConflictError(HostSettingError):
    """A host unit or cgroup has only exclusive CPUs, and keeps them."""

    hint = CONFLICT_HINT


@dataclass(slots=True)
class TargetIsolationResult:
    """The isolation status of the host's services, IRQs or workqueues after their CPU settings were written."""

    isolated: list[AffinitySetting] = field(default_factory=list)  # the settings without exclusive CPUs
    # the settings that include exclusive CPUs, but are unmovable or belong to pods
    exempt: list[AffinitySetting] = field(default_factory=list)
    failed: dict[str, AgentError] = field(default_factory=dict)  # by subject
    pending: list[str] = field(default_factory=list)  # what is not isolated yet, such as an idle IRQ
    warnings: list[AgentError] = field(default_factory=list)  # side effects on other units


@dataclass(frozen=True, slots=True)
class HostLayout:
    """The host's cgroups and units, as a pass has found them."""

    cgroups: Sequence[str] = ()
    with_cpuset: Collection[str] = ()
    unit_directories: Sequence[str] = ()
    confinements: Sequence[Confinement] = ()


@dataclass(frozen=True, slots=True)
class IsolationResult:
    """The outcome of one host isolation pass."""

    # the parts that were isolated or restored
    parts: Mapping[IsolationTarget, TargetIsolationResult] = frozendict()
    written: Sequence[AffinityWrite] = ()
    record_error: HostRecordError | None = None
    layout: HostLayout | None = None  # None if the cgroups or the units were not read
    is_partial: bool = False  # whether some IRQs were not read again


@dataclass(slots=True)
class _Reading:
    """The host's current CPU settings."""

    parts: dict[IsolationTarget, TargetIsolationResult] = field(default_factory=dict)  # with the read errors
    settings: dict[Key, AffinitySetting] = field(default_factory=dict)
    unknown: list[Key] = field(default_factory=list)  # the settings that were not read
    layout: HostLayout | None = None
    is_partial: bool = False


@dataclass(frozen=True, slots=True)
class _ConfinementInputs:
    """What the host's confinements depend on, apart from its processes."""

    cgroups: Collection[str]
    cpusets: Mapping[str, CPUSet]  # without pinfold
    unit_settings: Sequence[Confinement]
    online: CPUSet

    def find_confinements(self, of_processes: Collection[Confinement]) -> tuple[Confinement, ...]:
        return find_confinements(self.cpusets, (*self.unit_settings, *of_processes), self.online)


@dataclass(frozen=True, slots=True)
class _SentBan:
    """The last list of banned CPUs that an irqbalance process has received."""

    cpus: CPUSet
    seconds: float
    process: object


class Isolator:
    """Keeps host tasks off exclusive CPUs. The caller must hold the state directory's lock.

    Only `read_confinements` and `reread_processes` are thread-safe.
    """

    def __init__(
        self,
        settings: HostSettings,
        record_file: HostRecordFile,
        conflicts_file: Path,
        units: UnitReader | None = None,
        clock: Callable[[], float] = time.monotonic,
        processes: AffinityReader | None = None,
        keeper: AffinityKeeper | None = None,
    ) -> None:
        self.settings = settings
        self.file = record_file
        self.conflicts_file = conflicts_file
        self.units = units or UnitReader(settings.root)
        self.irqbalance = IrqbalanceClient(settings.host_path("run") / "irqbalance", settings.root / "proc")
        self._clock = clock
        self._processes = processes or AffinityReader(settings.root, settings.cgroup_mount)
        self._keeper = keeper or AffinityKeeper(self._processes)
        self._saved_conflicts = self._confinements = load_conflicts(conflicts_file)  # the latter as of the last pass
        # After a boot, these processes have yet to start.
        self._remembered: Sequence[RememberedAffinity] = [
            RememberedAffinity(each.cgroup, 0, each.cpus, clock())
            for each in self._saved_conflicts
            if each.setting == PROCESS
        ]
        self._watched: _ConfinementInputs | None = None  # as the last pass has read them
        self._record: OriginalHostAffinities | None = None  # the saved record; None until it is loaded
        self._damage: DamagedHostRecordError | None = None
        self._unmovable: set[tuple[Key, tuple[str, ...]]] = set()
        # IRQs that are delivered outside their affinity -> their count of interrupts when this was first seen
        self._misdelivered: dict[AffinitySetting, int | None] = {}
        self._irqs: dict[Key, AffinitySetting] = {}  # as they were last read
        self._sent: dict[int, _SentBan] = {}  # by irqbalance's PID

    def apply(
        self,
        desired: DesiredIsolation,
        *,
        dry_run: bool = False,
        only: IsolationTarget | None = None,
        units_changed: bool = True,
        is_awaited: Callable[[], bool] = lambda: False,
    ) -> IsolationResult:
        """Write the host CPU settings that differ from `desired`. Failures are returned in the result, not raised.

        only: the part to check; None for all.
        units_changed: False if no unit file has changed since the last pass.
        is_awaited: returns whether a container's start may be waiting. From then on, only new IRQs are read, and those that
            must move according to their last reading.
        """
        try:
            record = self._load_original_settings()
        except HostRecordError as error:
            return IsolationResult(
                {part: TargetIsolationResult(failed={RECORD: error}) for part in desired.parts}, record_error=error
            )
        reading = self._read_settings(record, desired, only, is_awaited, units_changed=units_changed, dry_run=dry_run)
        parts, settings, unknown, layout = reading.parts, reading.settings, reading.unknown, reading.layout
        confinements = (layout or HostLayout()).confinements
        planned, writes = plan_affinity_writes(record, list(settings.values()), desired, unknown, confinements)
        if reading.is_partial:
            planned = keep_earlier_irq_defaults(record, planned)
        if dry_run:
            return IsolationResult(parts, writes, self._damage, layout)
        unsaved = self._save_original_settings(planned)
        written = []
        # The kernel resets affinities at each write, so their last reading must be as recent as possible.
        if changes_cpusets := any(write.setting.key[0] is _SERVICES for write in writes):
            self._keep_affinities(record)
        for write in writes:
            try:
                if unsaved is not None and not write.restores:
                    raise unsaved
                if self._write_setting(write, settings):
                    written.append(write)
            except AgentError as error:
                parts[write.setting.key[0]].failed[str(write.setting)] = error
        if changes_cpusets:
            parts[_SERVICES].warnings = self._keep_affinities(planned, after_write=True)
        if layout is not None or _SERVICES not in desired.parts:
            try:
                self._save_conflicts(confinements, desired)
            except ConflictsFileError as error:
                parts.setdefault(_SERVICES, TargetIsolationResult()).warnings.append(error)
        if _SERVICES not in desired.parts:
            self._keeper.forget()
        # Forget the replaced values, which an administrator may set later. A start does not wait for that.
        if writes and unsaved is None and not reading.is_partial:
            current = [each for each in settings.values() if not self._is_unmovable_irq(each)]
            settled, _ = plan_affinity_writes(planned, current, desired, unknown, confinements)
            unsaved = self._save_original_settings(settled)
        for part in desired.parts & parts.keys():
            of_part = [each for each in settings.values() if each.key[0] is part]
            if part is _SERVICES:
                _record_cgroup_status(of_part, desired, layout or HostLayout(), planned.saved, parts[part])
            else:
                self._record_mask_status(of_part, desired, planned.saved, parts[part])
        return IsolationResult(parts, written, unsaved or self._damage, layout, reading.is_partial)

    def read_confinements(
        self, workloads: Collection[PurePosixPath], *, asks_systemd: bool = False
    ) -> tuple[tuple[Confinement, ...], UnitSettings]:
        """Return the confined units and cgroups, and what could not be read. Raises HostSettingError."""
        before = self._record or self._read_record_or_nothing()
        cpusets, nodes = self.settings.read_host_cpusets(workloads), self.settings.read_numa_nodes()
        for record in (before, self._record or before):  # a pass may be replacing the values
            cpusets = {name: original_cpus(record, (_SERVICES, name), cpus) for name, cpus in cpusets.items()}
        units = self.units.read(cpusets, nodes, workloads, asks_systemd=asks_systemd)
        inputs = _ConfinementInputs(cpusets, cpusets, units.settings, union(nodes.values()))
        found = inputs.find_confinements(list_process_confinements(self._read_processes(inputs, before)))
        return follow_last_cpus(found, self._confinements, inputs.online), units

    @property
    def remembered_affinities(self) -> Sequence[RememberedAffinity]:
        """The CPUs that the processes of system services have chosen, even if a cpuset now hides that."""
        return self._remembered

    @property
    def has_irqbalance_bans(self) -> bool:
        """Whether an irqbalance process may still have pinfold's banned CPUs."""
        return self._record is not None and bool(self._record.bans)

    def reread_processes(self) -> tuple[Confinement, ...]:
        """Return the confinements of the last pass, with the present affinities of processes, which cannot be watched."""
        if (inputs := self._watched) is None:
            return ()
        found = self._read_processes(inputs, self._record or OriginalHostAffinities())
        return inputs.find_confinements(list_process_confinements(found, self._remembered))

    def _read_processes(
        self, inputs: _ConfinementInputs, originals: OriginalHostAffinities
    ) -> Mapping[str, CgroupProcesses]:
        return self._processes.read_cgroups(
            inputs.cgroups, lambda cgroup: list_explained_affinities(cgroup, originals, inputs.unit_settings)
        )

    def _save_conflicts(self, confinements: Sequence[Confinement], desired: DesiredIsolation) -> None:
        """Save the units that have only pinned CPUs, even if a pin still awaits its start. Raises ConflictsFileError."""
        pinned = desired.exclusive | union(pin.cpus for pin in desired.pins)
        conflicts = tuple(each for each in confinements if each.may_share and each.cpus <= pinned)
        if list(map(astuple, conflicts)) != list(map(astuple, self._saved_conflicts)):
            save_conflicts(self.conflicts_file, conflicts)
            self._saved_conflicts = conflicts

    def _read_record_or_nothing(self) -> OriginalHostAffinities:
        try:
            return self.file.load()
        except HostRecordError:  # `apply` reports it
            return OriginalHostAffinities()

    def update_irqbalance_bans(self, desired: DesiredIsolation) -> AgentError | None:
        """Make irqbalance ban the exclusive CPUs in addition to its configured banned CPUs. Return the error, if any."""
        exclusive = desired.exclusive if IsolationTarget.INTERRUPTS in desired.parts else CPUSet()
        try:
            pids = {*self._load_original_settings().bans, *(self.irqbalance.list_pids() if exclusive else ())}
        except HostRecordError as error:
            return error
        errors = []
        for pid in sorted(pids):
            try:
                self._update_banned_cpus(pid, exclusive)
            except AgentError as error:
                errors.append(error)
        return min(errors, key=lambda each: isinstance(each, IrqbalanceBusyError), default=None)

    def _update_banned_cpus(self, pid: int, exclusive: CPUSet) -> None:
        """Update the banned CPUs of one irqbalance process.

        irqbalance reports the list of its last round, which may be pinfold's. Its own list is therefore read only once,
        and stays saved until irqbalance uses it again.
        """
        is_running, process, sent = self.irqbalance.is_running(pid), self.irqbalance.identify(pid), self._sent.get(pid)
        if not is_running or (sent is not None and process not in (None, sent.process)):
            self._forget_irqbalance(pid)
            if not (is_running and exclusive):
                return
        if pid not in (record := self._load_original_settings()).bans:
            record = replace(record, bans={**record.bans, pid: self.irqbalance.get_setup(pid).banned})
            if error := self._save_original_settings(record):
                raise error
        wanted, sent = record.bans[pid] | exclusive, self._sent.get(pid)
        if sent is None or sent.cpus != wanted:
            self.irqbalance.set_banned_cpus(pid, wanted)
            self._sent[pid] = _SentBan(wanted, self._clock(), process)
        elif not exclusive:
            with suppress(IrqbalanceBusyError):
                banned, interval = self.irqbalance.get_setup(pid)
                if banned == wanted or self._clock() - sent.seconds > _RESTORE_ROUNDS * interval:
                    self._forget_irqbalance(pid)

    def _forget_irqbalance(self, pid: int) -> None:
        record = self._load_original_settings()
        if error := self._save_original_settings(
            replace(record, bans={each: cpus for each, cpus in record.bans.items() if each != pid})
        ):
            raise error
        self._sent.pop(pid, None)
        self.irqbalance.forget(pid)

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
        self,
        originals: OriginalHostAffinities,
        desired: DesiredIsolation,
        only: IsolationTarget | None,
        is_awaited: Callable[[], bool],
        *,
        units_changed: bool,
        dry_run: bool,
    ) -> _Reading:
        def recall(key: Key) -> AffinitySetting | None:
            irq = self._irqs.get(key)
            if irq is None or not is_awaited():
                return None
            return irq if self._is_unmovable_irq(irq) or not must_move_irq(originals, irq, desired) else None

        if IsolationTarget.INTERRUPTS not in desired.parts:  # a restore reads all, and later passes read none
            self._irqs = {}
        found = _Reading()
        for part in IsolationTarget:
            saved = [name for each, name in originals.saved if each is part]
            known = [(part, name) for name in (*saved, *(originals.irqs if part is IsolationTarget.INTERRUPTS else ()))]
            if only not in (None, part) or (part not in desired.parts and not saved):
                found.unknown += known
                continue
            reading = self.settings.read(part, desired.workloads, saved, recall)
            found.is_partial |= reading.is_partial
            if part is IsolationTarget.INTERRUPTS and part in desired.parts:
                self._irqs = {irq.key: irq for irq in reading.settings if irq.key[1] != DEFAULT_IRQ}
            result = found.parts[part] = TargetIsolationResult()
            if reading.error is not None:
                result.failed[part] = reading.error
            elif part is _SERVICES:
                try:
                    found.layout = self._read_layout(
                        originals, desired, reading, result, units_changed=units_changed, dry_run=dry_run
                    )
                except Exception as bug:  # noqa: BLE001 - the IRQs and the workqueues do not depend on the units
                    result.failed[part] = as_agent_error(bug)
            if reading.error is not None or (part is _SERVICES and found.layout is None):
                found.unknown += known
                continue
            for key, error in reading.unreadable.items():
                if may_be_restricted := not isinstance(error, NoCpusetError):
                    found.unknown.append(key)
                if part in desired.parts or (may_be_restricted and key in originals.saved):
                    result.failed[affinity_setting_name(key)] = error
            for each in reading.settings:
                if not self._is_unmovable_irq(each):
                    found.settings[each.key] = each
                elif part in desired.parts:
                    (result.exempt if each.effective & desired.exclusive else result.isolated).append(each)
        return found

    def _read_layout(
        self,
        originals: OriginalHostAffinities,
        desired: DesiredIsolation,
        reading: TargetSettings,
        result: TargetIsolationResult,
        *,
        units_changed: bool,
        dry_run: bool,
    ) -> HostLayout | None:
        """Read the host's units. Return None if no cgroup may be restricted, because that could make unknown units fail."""
        is_on, nodes = _SERVICES in desired.parts, desired.nodes
        with suppress(HostSettingError):  # a restore has no topology
            nodes = nodes or self.settings.read_numa_nodes()
        units = self.units.read(
            reading.cgroups, nodes, desired.workloads, asks_systemd=is_on, files_changed=units_changed
        )
        if is_on and desired.exclusive:
            result.failed |= units.errors
            if isinstance(units.error, UnitsPendingError):
                result.pending.append("the host's units")
            elif units.error is not None:
                result.failed[_SERVICES] = units.error
            if units.error is not None:
                return None
        cpusets = {each.key[1]: original_cpus(originals, each.key, each.cpus) for each in reading.settings}
        is_first = self._watched is None  # an earlier agent may have been killed after a write
        self._watched = inputs = _ConfinementInputs(reading.cgroups, cpusets, units.settings, union(nodes.values()))
        if not dry_run and (is_first or self._resets_affinities()):  # a daemon-reload may have written a cpuset
            result.warnings = self._keep_affinities(originals)
        found = self._read_processes(inputs, originals)
        self._remembered = tuple(remember_affinities(self._remembered if is_on else (), found, self._clock()))
        confinements = inputs.find_confinements(list_process_confinements(found, self._remembered))
        self._confinements = follow_last_cpus(confinements, self._confinements, desired.exclusive)
        return HostLayout(reading.cgroups, frozenset(cpusets), units.directories, self._confinements)

    def _resets_affinities(self) -> bool:
        """Since Linux 6.2, the kernel resets only the affinity that keeps the host's processes off the CPUs of `isolcpus=`."""
        return bool(self.settings.read_boot_isolated_cpus()) or self.settings.resets_affinity()

    def _keep_affinities(self, originals: OriginalHostAffinities, *, after_write: bool = False) -> list[AgentError]:
        """Correct the affinities that a change of a cpuset has reset or left behind, and return the failures."""
        if (inputs := self._watched) is None:
            return []
        isolated = self.settings.read_boot_isolated_cpus()
        ordinary = inputs.online - isolated if isolated else CPUSet()
        errors = self._keeper.follow(
            inputs.cgroups,
            inputs.unit_settings,
            originals,
            ordinary,
            kernel_resets=self._resets_affinities(),
            after_write=after_write,
        )
        return [*errors]

    def _write_setting(self, write: AffinityWrite, settings: dict[Key, AffinitySetting]) -> bool:
        """Write one CPU affinity, and update `settings` with the value read back.

        Return whether the affinity changed. Raises HostSettingError.
        """
        setting = write.setting
        if (
            setting.key[0] is _SERVICES
            and (now := self.settings.read_setting(setting.key))
            and now.cpus != setting.cpus
        ):
            # systemd has written the cpuset of a starting unit since it was read; the next pass plans with that value
            settings[setting.key] = replace(now, exempt=setting.exempt)
            return False
        try:
            self.settings.write(setting, write.cpus)
        except UnmovableIRQError:
            self._unmovable.add((setting.key, setting.handlers))
            return False
        is_irq = self._irqs.pop(setting.key, None) is not None  # its last reading is void, even if the next one fails
        if (after := self.settings.read_back(setting)) is None:
            del settings[setting.key]
            return False
        settings[setting.key] = after if after.exempt == setting.exempt else replace(after, exempt=setting.exempt)
        if is_irq:
            self._irqs[setting.key] = after
        if after.cpus == setting.cpus:
            raise HostSettingError(
                f"the kernel accepted CPUs {str(write.cpus)!r}, but the setting is still {str(after.cpus)!r}"
            )
        return True

    def _is_unmovable_irq(self, setting: AffinitySetting) -> bool:
        return (setting.key, setting.handlers) in self._unmovable

    def _record_mask_status(
        self,
        settings: Sequence[AffinitySetting],
        desired: DesiredIsolation,
        changed: Collection[Key],
        result: TargetIsolationResult,
    ) -> None:
        """Record the status of the IRQs or the workqueues.

        changed: the settings that pinfold has replaced.
        """
        for setting in settings:
            if not (shared := setting.effective & desired.exclusive):
                result.isolated.append(setting)
            elif setting.exempt or self._is_unmovable_irq(setting):
                result.exempt.append(setting)
            elif str(setting) in result.failed:
                continue
            elif setting.cpus & desired.exclusive or setting.key[1] in ("", DEFAULT_IRQ):
                result.failed[str(setting)] = _build_restricted_error(shared)
            else:
                self._record_misdelivered_irq(setting, desired, result, is_changed=setting.key in changed)
        if any(each.key[0] is IsolationTarget.INTERRUPTS for each in settings):
            self._misdelivered = {each: self._misdelivered[each] for each in self._misdelivered.keys() & settings}

    def _record_misdelivered_irq(
        self, irq: AffinitySetting, desired: DesiredIsolation, result: TargetIsolationResult, *, is_changed: bool
    ) -> None:
        """Try again to move an IRQ that is delivered to an exclusive CPU outside its affinity, and record the outcome.

        Without interrupt remapping, x86 moves an IRQ during its next interrupt, or a later one if its previous move is
        unfinished. An IRQ that keeps firing and stays has found no free vector.
        """
        try:
            self.settings.write(irq, irq.cpus)
            count = self.settings.count_interrupts(irq.key[1])
            after = self.settings.read_setting(irq.key)  # after the count, so that a counted interrupt has moved it
        except UnmovableIRQError:
            self._unmovable.add((irq.key, irq.handlers))
            result.exempt.append(irq)
            return
        except HostSettingError as error:
            result.failed[str(irq)] = error
            return
        if after is None or not (shared := after.effective & desired.exclusive):
            result.isolated.append(irq)
            return
        first = self._misdelivered.setdefault(irq, count)
        if is_changed if count is None or first is None else count - first <= _INTERRUPTS_PER_MOVE:
            result.pending.append(str(irq))
        else:
            text = f"the kernel delivers it to exclusive {format_cpus(shared)}, although its affinity is {irq.cpus}"
            result.failed[str(irq)] = NoFreeVectorError(text)


def _build_restricted_error(cpus: CPUSet) -> HostSettingError:
    hint = "add non-exclusive CPUs to this CPU affinity, or reserve its current CPUs in reservedSystemCPUs"
    return HostSettingError(f"the CPU affinity is restricted to exclusive CPUs ({cpus})", hint=hint)


def _record_cgroup_status(
    settings: Sequence[AffinitySetting],
    desired: DesiredIsolation,
    layout: HostLayout,
    changed: Collection[Key],
    result: TargetIsolationResult,
) -> None:
    """Record the status of the host's cgroups. A nested cgroup is listed only if it differs from its parent.

    changed: the settings that pinfold has replaced.
    """
    confinements = layout.confinements
    conflicts = [each for each, cpus in find_needed_cpus(confinements, desired) if cpus <= desired.exclusive]
    effective: dict[str, CPUSet] = {}
    reachable: dict[str, CPUSet] = {}  # the exclusive CPUs of each cgroup, unless they are already reported
    for setting in sorted(settings, key=lambda each: each.key[1].count("/")):
        name, parent = setting.key[1], parent_cgroup(setting.key[1])
        # A nested cgroup was read before its parent was written.
        inherited = effective.get(parent)
        effective[name] = setting.effective if inherited is None else setting.cpus & inherited or inherited
        shared = effective[name] & reachable.get(parent, desired.exclusive)
        if setting.exempt:
            (result.exempt if shared else result.isolated).append(setting)
            conflicts = [each for each in conflicts if each.cgroup != name]
            continue
        reachable[name] = shared & union(each.shared_cpus for each in conflicts if each.concerns(name))
        if unexpected := shared - reachable[name]:
            result.failed.setdefault(str(setting), _build_restricted_error(unexpected))
        elif not shared and (parent not in reachable or setting.key in changed):
            result.isolated.append(setting)
    for conflict in conflicts:
        subject = affinity_setting_name((_SERVICES, conflict.cgroup)) if conflict.cgroup else conflict.subject
        result.failed[subject] = CPUConflictError(f"the CPU affinity is restricted to exclusive CPUs ({conflict.cpus})")
    without_cpuset = [each for each in layout.cgroups if each not in layout.with_cpuset]
    for name in without_cpuset:
        parent = parent_cgroup(name)
        if (shared := reachable.get(parent, CPUSet())) and not any(each.concerns(name) for each in conflicts):
            hint = f"set AllowedCPUs= on any unit in {parent}, so that systemd enables the cpuset controller there"
            text = f"it cannot be kept off exclusive {format_cpus(shared)}, which another unit in its slice needs"
            result.failed[affinity_setting_name((_SERVICES, name))] = HostSettingError(text, hint=hint)
