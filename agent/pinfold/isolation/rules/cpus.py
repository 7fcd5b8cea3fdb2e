"""Decides which CPUs the host's services, interrupts and workqueues may use while some CPUs are exclusive.

Each CPU affinity is computed only from its original value and the current exclusive CPUs. The result does not depend
on earlier writes, so skipping or repeating a write is safe. If another program changes an affinity, the new value is
treated as the original.

A top-level cgroup is restricted as a whole. If a unit inside it needs an exclusive CPU (`host_units.confinement`), the
unit's ancestors keep that CPU, and their other children are restricted instead.

Services are the top-level cgroups without pods, such as system.slice, user.slice and init.scope. In a cgroup that contains pods
or pins, the other units are restricted one by one. Only `cpuset.cpus` is written, never a unit's `AllowedCPUs=`. A cgroup with
tasks cannot return to an empty `cpuset.cpus`, so it gets all CPUs when it is restored. A unit that is confined to CPUs in
`isolcpus=` keeps them.

The default affinity of new IRQs is restricted too. An IRQ that would have no CPU left moves to the other CPUs of its NUMA node.

If `hostIsolation` is not set, cpusets keep the CPUs in `isolcpus=`, so that `taskset` can still use them. The first process of
a new top-level slice can run on all CPUs until the agent reacts. The same can happen to a unit after `systemctl daemon-reload`.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import product
from pathlib import PurePosixPath

from pinfold.enforcement.rules.systemd_units import exec_slice
from pinfold.isolation.rules.isolated_pins import WatchedPin
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.cgroup_names import CgroupNameError, Driver, KubepodsCgroup
from pinfold.model.cpuset import CPUSet, union
from pinfold.policies.host_units.conflicts import (
    AFFINITY,
    ALLOWED_CPUS,
    PROCESS,
    Confinement,
    is_narrow,
    parent_cgroup,
)

DEFAULT_IRQ = "default"


# the string is a cgroup's path, an IRQ's number, DEFAULT_IRQ, or "" for the workqueue mask
type Key = tuple[IsolationTarget, str]
_DEFAULT_IRQ_KEY: Key = (IsolationTarget.INTERRUPTS, DEFAULT_IRQ)


@dataclass(frozen=True)
class DesiredIsolation:
    """The desired host isolation. With the default values, nothing is isolated and all original affinities are restored."""

    parts: frozenset[IsolationTarget] = frozenset()
    exclusive: CPUSet = field(default_factory=CPUSet)
    nodes: Mapping[int, CPUSet] = frozendict()  # the online CPUs of each NUMA node
    workloads: frozenset[PurePosixPath] = frozenset()  # see `workload_cgroups`
    boot_isolated: CPUSet = field(default_factory=CPUSet)  # the CPUs of `isolcpus=`; host activity is not moved to them
    pins: tuple[WatchedPin, ...] = ()  # their CPUs are part of `exclusive`

    @property
    def command_cpus(self) -> CPUSet:
        """The CPUs that are exclusive only while a command of `pinfold exec` runs."""
        return union(pin.cpus for pin in self.pins if pin.is_command)

    def without_pins(self, pins: Iterable[WatchedPin]) -> DesiredIsolation:
        """Return the isolation that leaves the host the CPUs of these pins."""
        kept = union(pin.cpus for pin in pins)
        return replace(self, exclusive=self.exclusive - kept) if kept else self

    @cached_property
    def free(self) -> CPUSet:
        """The online CPUs that are not exclusive."""
        return union(self.nodes.values()) - self.exclusive

    @cached_property
    def _moved(self) -> dict[CPUSet, CPUSet]:
        """The results of `move_off_exclusive_cpus`. Many IRQs have the same affinity, and each is planned repeatedly."""
        return {}

    def move_off_exclusive_cpus(self, original: CPUSet) -> CPUSet:
        """Return the affinity that replaces this one of an IRQ or of the workqueues."""
        if original not in self._moved:
            rest = self.free - self.boot_isolated
            # An x86 CPU has about 200 interrupt vectors, so IRQs are never all moved to the same few CPUs.
            near = union(cpus for cpus in self.nodes.values() if cpus.mask & original.mask)
            self._moved[original] = (original & rest) or (near & rest) or rest or self.free or original
        return self._moved[original]


@dataclass(frozen=True, slots=True)
class AffinitySetting:
    """The current CPU affinity of one host cgroup, one IRQ, or the unbound workqueues."""

    key: Key
    cpus: CPUSet  # empty if the cgroup inherits its parent's cpuset
    effective: CPUSet  # for an IRQ, the CPUs to which the kernel delivers it
    inherited: CPUSet = field(default_factory=CPUSet)  # the CPUs that apply if `cpus` is empty
    handlers: tuple[str, ...] = ()  # an IRQ's handler names, which identify it because IRQ numbers are reused
    local: CPUSet = field(default_factory=CPUSet)  # the CPUs of the NUMA node of an IRQ's device, if it has one
    exempt: bool = False  # a cgroup of pods: it is never restricted, only restored

    def __str__(self) -> str:
        return affinity_setting_name(self.key) + (f" ({', '.join(self.handlers)})" if self.handlers else "")


def affinity_setting_name(key: Key) -> str:
    """Return the display name of a CPU affinity setting, such as "IRQ 42"."""
    part, name = key
    if part is IsolationTarget.SERVICES:
        return f"cgroup {name}"
    if part is IsolationTarget.WORKQUEUES:
        return "unbound workqueues"
    return "default IRQ affinity" if name == DEFAULT_IRQ else f"IRQ {name}"


@dataclass(frozen=True, slots=True)
class SavedAffinity:
    """The original CPU affinity of a host cgroup, IRQ or workqueue, and the values that pinfold may have replaced it with.

    wider: a cgroup's earlier cpusets that include its present one. A thread that has requested one of them looks unbound.
    """

    original: CPUSet
    written: frozenset[CPUSet]
    wider: frozenset[CPUSet] = frozenset()


@dataclass(frozen=True, slots=True)
class OriginalHostAffinities:
    """The host's original CPU affinities, saved so that they can be restored. They are valid until the next reboot."""

    saved: Mapping[Key, SavedAffinity] = frozendict()
    # IRQ number -> handler names, recorded while any interrupt setting is saved. An IRQ that is not listed is new.
    irqs: Mapping[str, tuple[str, ...]] = frozendict()
    # irqbalance's PID -> the CPUs that irqbalance had banned without pinfold
    bans: Mapping[int, CPUSet] = frozendict()


@dataclass(frozen=True, slots=True)
class AffinityWrite:
    """A planned change to the CPU affinity of a host cgroup, an IRQ or the unbound workqueues.

    restores: whether the write restores the original affinity, in which case nothing needs to be saved.
    """

    setting: AffinitySetting
    cpus: CPUSet
    restores: bool


def plan_affinity_writes(
    originals: OriginalHostAffinities,
    settings: Sequence[AffinitySetting],
    desired: DesiredIsolation,
    unreadable: Collection[Key] = (),
    confinements: Sequence[Confinement] = (),
) -> tuple[OriginalHostAffinities, tuple[AffinityWrite, ...]]:
    """Plan the affinity writes that keep host activity off the exclusive CPUs.

    Returns the original affinities and the writes. The caller must save the original affinities first, so that the host
    can be restored even if only some writes succeed.

    unreadable: the keys of settings that could not be read. Their saved values are kept. Any other setting that is
        missing from `settings` is assumed to be deleted.
    """
    saved = {key: originals.saved[key] for key in unreadable if key in originals.saved}
    irqs = {
        name: originals.irqs[name]
        for part, name in unreadable
        if part is IsolationTarget.INTERRUPTS and name in originals.irqs
    }
    writes = []
    cgroups = [each for each in settings if each.key[0] is IsolationTarget.SERVICES]
    others = (_plan_mask(originals, each, desired) for each in settings if each.key[0] is not IsolationTarget.SERVICES)
    for setting, original, wanted in (*_plan_cpusets(originals, cgroups, desired, confinements), *others):
        part, name = setting.key
        if written := frozenset({setting.cpus, wanted} - {original}):
            saved[setting.key] = SavedAffinity(original, written, _list_wider_cpusets(originals, setting))
        if wanted != setting.cpus:
            writes.append(AffinityWrite(setting, wanted, restores=wanted == original))
        if part is IsolationTarget.INTERRUPTS:
            irqs[name] = setting.handlers or originals.irqs.get(name, ())
    has_interrupts = any(part is IsolationTarget.INTERRUPTS for part, _ in saved)
    return OriginalHostAffinities(saved, irqs if has_interrupts else {}, originals.bans), tuple(writes)


def _list_wider_cpusets(originals: OriginalHostAffinities, setting: AffinitySetting) -> frozenset[CPUSet]:
    saved = originals.saved.get(setting.key)
    if saved is None or setting.key[0] is not IsolationTarget.SERVICES:
        return frozenset()
    return frozenset(cpus for cpus in saved.written | saved.wider if setting.cpus <= cpus) - {setting.cpus}


def must_move_irq(originals: OriginalHostAffinities, irq: AffinitySetting, desired: DesiredIsolation) -> bool:
    """Return whether an IRQ needs another affinity, or is still delivered to an exclusive CPU."""
    _, _, wanted = _plan_mask(originals, irq, desired)
    return wanted != irq.cpus or (not irq.exempt and bool(irq.effective & desired.exclusive))


def keep_earlier_irq_defaults(
    before: OriginalHostAffinities, planned: OriginalHostAffinities
) -> OriginalHostAffinities:
    """Keep the default affinities that pinfold has replaced. A new IRQ that has not been read yet may have one of them."""
    old = before.saved.get(_DEFAULT_IRQ_KEY)
    new = planned.saved.get(_DEFAULT_IRQ_KEY)
    if old is None or new is None or old.original != new.original:
        return planned
    default = SavedAffinity(new.original, new.written | old.written)
    return replace(planned, saved={**planned.saved, _DEFAULT_IRQ_KEY: default})


def _original_affinity(originals: OriginalHostAffinities, setting: AffinitySetting) -> CPUSet:
    """Return the CPU affinity that a host cgroup, IRQ or workqueue would have without pinfold."""
    if setting.key[0] is IsolationTarget.INTERRUPTS and _is_new_irq(originals, setting):
        # The kernel initialized it from pinfold's default, limited to its device's NUMA node (kernel/irq/manage.c).
        default = originals.saved.get(_DEFAULT_IRQ_KEY)
        if default is not None and setting.cpus in default.written:
            return default.original
        if default is not None and any(setting.cpus == each & setting.local for each in default.written):
            return default.original & setting.local or default.original
        return setting.cpus
    return original_cpus(originals, setting.key, setting.cpus)


def list_written_cpusets(originals: OriginalHostAffinities, cgroup: str) -> list[CPUSet]:
    """Return the cpusets that pinfold may have given a cgroup and its ancestors."""
    groups = (PurePosixPath(cgroup), *PurePosixPath(cgroup).parents)
    saved = (originals.saved.get((IsolationTarget.SERVICES, str(each))) for each in groups)
    return [cpus for each in saved if each is not None for cpus in each.written | each.wider]


def list_explained_affinities(
    cgroup: str, originals: OriginalHostAffinities, unit_settings: Iterable[Confinement]
) -> list[CPUSet]:
    """Return the affinities that a process in this cgroup can have without having chosen them.

    These are what its unit configures, and the cpusets that pinfold has written, which a program may have saved and restored.
    """
    return list_written_cpusets(originals, cgroup) + [
        each.cpus for each in unit_settings if each.setting in (AFFINITY, PROCESS) and each.concerns(cgroup)
    ]


def original_cpus(originals: OriginalHostAffinities, key: Key, current: CPUSet) -> CPUSet:
    """Return the saved value of a setting if pinfold wrote its current value, and otherwise the current value."""
    entry = originals.saved.get(key)
    return entry.original if entry is not None and current in entry.written else current


def _is_new_irq(originals: OriginalHostAffinities, setting: AffinitySetting) -> bool:
    """Return whether this IRQ number is new, or has been reused by another device.

    A number counts as reused only if its previous and current handler lists are both non-empty and have no handler in
    common. Other changes are normal: an IRQ has no handler while its device is closed, and a shared IRQ gains and
    loses handlers.
    """
    before = originals.irqs.get(setting.key[1])
    return before is None or bool(before and setting.handlers and set(before).isdisjoint(setting.handlers))


type _Planned = tuple[AffinitySetting, CPUSet, CPUSet]  # a setting, its original value and its desired value


def _plan_mask(originals: OriginalHostAffinities, setting: AffinitySetting, desired: DesiredIsolation) -> _Planned:
    """Plan the affinity of an IRQ or of the workqueues. It keeps its original value if no other CPU can be used."""
    original = _original_affinity(originals, setting)
    if setting.key[0] not in desired.parts or setting.exempt or not original & desired.exclusive:
        return setting, original, original
    return setting, original, desired.move_off_exclusive_cpus(original)


@dataclass(frozen=True, slots=True)
class _PlannedCgroup:
    """What the children of a cgroup inherit."""

    allowed: CPUSet  # its effective CPUs without pinfold
    effective: CPUSet  # its effective CPUs after the writes
    is_restricted: bool = False  # it is part of a subtree that would have exclusive CPUs


def _plan_cpusets(
    originals: OriginalHostAffinities,
    cgroups: Iterable[AffinitySetting],
    desired: DesiredIsolation,
    confinements: Sequence[Confinement],
) -> Iterator[_Planned]:
    """Plan the cpusets of the host's cgroups, parents first. A cgroup that inherits suitable CPUs is not written."""
    needs = find_needed_cpus(confinements, desired)
    configured = {each.cgroup: each.cpus for each in confinements if each.setting == ALLOWED_CPUS}
    free = desired.free
    is_on = IsolationTarget.SERVICES in desired.parts

    def plan(setting: AffinitySetting, original: CPUSet, parent: _PlannedCgroup) -> tuple[CPUSet, _PlannedCgroup]:
        wanted, allowed = original, original & parent.allowed or parent.allowed
        is_restricted = is_on and not setting.exempt and (parent.is_restricted or bool(allowed & desired.exclusive))
        if is_restricted:
            needed = union(cpus for each, cpus in needs if each.concerns(setting.key[1]))
            usable = allowed & free - desired.boot_isolated or allowed & free
            target = (usable | allowed & needed) or allowed
            if not (original & parent.effective or parent.effective) <= target:
                wanted = target
        effective = wanted & parent.effective or parent.effective
        return wanted, _PlannedCgroup(allowed, effective, is_restricted)

    planned: dict[str, _PlannedCgroup] = {}
    for setting in sorted(cgroups, key=lambda each: each.key[1].count("/")):
        name, original = setting.key[1], _original_affinity(originals, setting)
        parent = planned.get(parent_cgroup(name)) or _PlannedCgroup(setting.inherited, setting.inherited)
        wanted, result = plan(setting, original, parent)
        if wanted and not original and name in configured:  # the unit is starting, and systemd is about to write this
            original = configured[name]
            wanted, result = plan(setting, original, parent)
        planned[name] = result
        yield setting, original, wanted


def find_needed_cpus(
    confinements: Iterable[Confinement], desired: DesiredIsolation
) -> list[tuple[Confinement, CPUSet]]:
    """Return the exclusive CPUs and the CPUs of `isolcpus=` that must stay available to each confined unit.

    A unit keeps exclusive CPUs only if it has no others.
    """
    online, needs = union(desired.nodes.values()), []
    for each in confinements:
        free = each.cpus - desired.exclusive
        if not free:
            if each.may_share:
                needs.append((each, each.shared_cpus))
        elif free & desired.boot_isolated and (free <= desired.boot_isolated or is_narrow(each.cpus, online)):
            needs.append((each, free & desired.boot_isolated))
    return needs


def workload_cgroups(parent: PurePosixPath, kubelet_roots: Iterable[str] = ()) -> frozenset[PurePosixPath]:
    """Return the cgroup paths that may contain pinfold's or the kubelet's pods, for both cgroup drivers.

    The paths are not checked for existence.
    """
    found = {parent}
    with suppress(CgroupNameError):  # skip a driver for which the cgroup name is invalid
        found.add(exec_slice(parent))
    for root, driver in product(kubelet_roots, Driver):
        with suppress(CgroupNameError):
            found.add(KubepodsCgroup.from_cgroup_root(driver, root).path)
    return frozenset(found)


def contains_workload_cgroup(group: PurePosixPath, workloads: Iterable[PurePosixPath]) -> bool:
    """Return whether this cgroup is one of the `workloads` cgroups, or an ancestor of one."""
    return any(each.is_relative_to(group) for each in workloads)
