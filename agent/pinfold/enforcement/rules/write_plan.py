"""Plans the ordered cgroup writes that bring the kernel's settings in line with the allocations.

Shared cpusets shrink first, then exclusive cpusets are applied, and shared cpusets widen last. Within a step,
children shrink before their parents, and parents widen before their children. A container's cpuset and quota
therefore never exceed its pod's, even between two writes. cgroup v1 would reject such a write, and cgroup v2 would
silently ignore the excess.

A memory limit below current usage is postponed (`hold_back`), because the kernel would reclaim and then OOM-kill
(KEP-1287). As in the kubelet, the pod's whole resize waits until its usage falls. Its cpusets are still applied.
Page cache that can be reclaimed does not count as usage. The memory limits of a kubelet's pods are never written.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum

from pinfold.enforcement.rules.intents import CgroupOptions, Intent, Intents
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup, QOSCgroup
from pinfold.model.cgroup_settings import NO_LIMIT, Observed, Settings, shares_differ
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.model.state import Grants


class PinStep(IntEnum):
    """The ordered phases of cgroup writes: shrink cpusets, add exclusive CPUs, widen cpusets."""

    BRIDGE = 0  # a pod has its old and its new CPUs, if a container cannot move within those that the pod keeps
    SHRINK = 1
    GRANT = 2
    WIDEN = 3


@dataclass(frozen=True, slots=True)
class Pin:
    """A planned write of settings to one cgroup."""

    key: CgroupKey
    step: PinStep
    settings: Settings
    own: CPUSet = field(default_factory=CPUSet)  # the cgroup's exclusive CPUs
    held: CPUSet = field(default_factory=CPUSet)  # the CPUs that its tasks could use before this write

    @property
    def shed(self) -> CPUSet:
        """The CPUs that this write removes from the cgroup."""
        return self.held - self.settings.cpus if self.settings.cpus is not None else CPUSet()


@dataclass(frozen=True, slots=True)
class PinPlan:
    """The ordered cgroup writes that apply the desired settings."""

    pins: tuple[Pin, ...] = ()  # in write order
    exclusive: CPUSet = field(default_factory=CPUSet)  # all exclusive CPUs of the node
    # cgroups that belong in the shared pool while it is empty; they are left unchanged and must be reported
    starved: tuple[CgroupKey, ...] = ()


@dataclass(frozen=True, slots=True)
class PoolChange:
    """A change of the shared pool, and the cgroups in which nothing else changes. The two pools must overlap."""

    before: CPUSet
    after: CPUSet
    cgroups: Collection[CgroupKey] = ()
    own: Mapping[CgroupKey, CPUSet] = frozendict()  # the exclusive CPUs that some of them keep


def pins(
    grants: Grants, pods: Mapping[str, Pod], observed: Mapping[CgroupKey, Observed], rules: CgroupOptions
) -> PinPlan:
    """Plan the writes that bring every observed cgroup to its desired settings. The plan is empty if nothing differs.

    A cpuset is up to date only if both its configured and its effective CPUs equal the desired CPUs.

    observed: each cgroup's settings as read from the kernel, never the values that were last written.
    """
    return pins_of(Intents(grants, pods, rules), observed)


def pins_of(intents: Intents, observed: Mapping[CgroupKey, Observed], pool_change: PoolChange | None = None) -> PinPlan:
    """Plan the writes that bring every observed cgroup to its cached desired settings (`intents`).

    Unlike `pins`, this function lets the caller reuse the desired settings while the state is unchanged.

    pool_change: more cgroups to write, which were not observed.
    """
    planned: list[Pin] = [] if pool_change is None else _plan_pool_change(pool_change)
    starved: list[CgroupKey] = []
    bridged = {
        PodCgroup(key.pod)
        for key in observed
        if isinstance(key, ContainerCgroup) and _needs_bridge(key, observed, intents)
    }
    for key, seen in observed.items():
        wanted = intents.of(key)
        if wanted.settings.cpus is None and intents.exclusive:
            starved.append(key)
        sets = dict(_plan_cpuset_writes(seen, wanted, _unchanged_cpus_of_parent_pod(key, observed, intents)))
        if _moves_at_once(key, seen, intents):
            sets.pop(PinStep.SHRINK, None)
            sets[PinStep.GRANT] = wanted.own
        if sets and key in bridged and seen.cpus and wanted.settings.cpus:
            sets = {PinStep.BRIDGE: seen.cpus | wanted.settings.cpus, PinStep.WIDEN: wanted.settings.cpus}
        pod = observed.get(PodCgroup(key.pod)) if isinstance(key, ContainerCgroup) else None
        planned += _plan_cgroup_writes(key, seen, wanted, sets, pod.quota_us if pod else None)
    return PinPlan(tuple(sorted(planned, key=_write_order_key)), intents.exclusive, tuple(sorted(starved, key=str)))


def _plan_pool_change(change: PoolChange) -> list[Pin]:
    """Plan the writes once, because all cgroups need the same ones, apart from their exclusive CPUs."""
    planned = []
    held = change.before
    no_cpus = CPUSet()
    for step, cpus in _plan_cpuset_writes(Observed(held, held), Intent(Settings(change.after)), no_cpus):
        settings = Settings(cpus)
        for key in change.cgroups:
            if own := change.own.get(key):
                planned.append(Pin(key, step, Settings(cpus | own), own, held | own))
            else:
                planned.append(Pin(key, step, settings, no_cpus, held))
        held = cpus
    return planned


def _unchanged_cpus_of_parent_pod(key: CgroupKey, observed: Mapping[CgroupKey, Observed], intents: Intents) -> CPUSet:
    """Return the intersection of the parent pod's current and desired cpusets; empty if unknown."""
    above = PodCgroup(key.pod) if isinstance(key, ContainerCgroup) else None
    if above is None or above not in observed:
        return CPUSet()
    return observed[above].effective & (intents.of(above).settings.cpus or CPUSet())


def _moves_at_once(key: CgroupKey, observed: Observed, intents: Intents) -> bool:
    """Return whether a container exchanges some exclusive CPUs for others, and nothing else is allocated those that it leaves.

    If it left them first, a kill of the agent could leave it with too few.
    """
    wanted = intents.of(key)
    left = observed.effective - (wanted.settings.cpus or observed.effective)
    is_exchange = isinstance(key, ContainerCgroup) and left and not wanted.own <= observed.effective
    return bool(is_exchange) and not left & intents.exclusive


def _needs_bridge(key: ContainerCgroup, observed: Mapping[CgroupKey, Observed], intents: Intents) -> bool:
    """Return whether the first step of `_plan_cpuset_writes` would leave a container outside the CPUs that its pod keeps."""
    wanted, cpus = intents.of(key), observed[key].effective
    if _moves_at_once(key, observed[key], intents):
        return not cpus <= _unchanged_cpus_of_parent_pod(key, observed, intents)
    if wanted.settings.cpus is None or cpus & wanted.settings.cpus:
        return False
    first = cpus if wanted.own else wanted.settings.cpus
    return not first & _unchanged_cpus_of_parent_pod(key, observed, intents)


def _plan_cgroup_writes(
    key: CgroupKey, observed: Observed, desired: Intent, sets: Mapping[PinStep, CPUSet], pod_quota_us: int | None
) -> list[Pin]:
    """Return the writes that one cgroup needs, at most one per phase. `sets` has its cpuset in each."""
    tightened, rest = _diff_settings_except_cpus(observed, desired.settings, pod_quota_us)
    if not (sets or tightened or rest):
        return []
    held = observed.effective
    writes: list[Pin] = []
    for step in PinStep:
        others = {PinStep.SHRINK: tightened, PinStep.GRANT: rest}.get(step, Settings())
        settings = others.overlaid(Settings(cpus=sets.get(step), inherits=desired.settings.inherits))
        if settings:
            writes.append(Pin(key, step, settings, desired.own, held))
            held = sets.get(step, held)
    return writes


def _plan_cpuset_writes(
    observed: Observed, desired: Intent, unchanged_pod_cpus: CPUSet
) -> list[tuple[PinStep, CPUSet]]:
    """Return the sequence of cpuset writes that moves a cgroup from its current CPUs to the desired ones.

    1. SHRINK: remove the CPUs that the cgroup loses.
    2. GRANT: add its exclusive CPUs.
    3. WIDEN: write the final cpuset.

    If the current and desired CPUs are disjoint, step 1 would leave an invalid, empty cpuset. In that case:

    * A cgroup in the shared pool moves in step 1, preferably to CPUs that its pod already has.
    * A cgroup with exclusive CPUs drops only the CPUs that its pod loses in step 1, and moves in step 2.
    """
    final = desired.settings.cpus
    if final is None or (observed.has_cpus_of(desired.settings) and not observed.has_other_stored_cpus):
        return []
    if desired.settings.inherits:
        return [(PinStep.WIDEN, final)]
    stays = observed.effective & final
    if desired.own:
        first = stays or observed.effective & unchanged_pod_cpus
        granted = stays | desired.own
    else:
        first = stays or final & unchanged_pod_cpus or final
        granted = CPUSet()
    last, steps = observed.cpus, []
    for step, cpus in ((PinStep.SHRINK, first), (PinStep.GRANT, granted), (PinStep.WIDEN, final)):
        if cpus and cpus != last:
            steps.append((step, cpus))
            last = cpus
    # If a narrower parent kept the configured cpuset from taking effect, rewrite it after the parent is fixed.
    return steps or [(PinStep.GRANT if desired.own else PinStep.WIDEN, final)]


def _diff_settings_except_cpus(
    observed: Observed, desired: Settings, pod_quota_us: int | None
) -> tuple[Settings, Settings]:
    """Return the settings other than `cpuset.cpus` that must change, as (limit decreases, all other changes).

    They are returned separately because limit decreases must be written first. A quota above the pod's present one
    waits until the pod has grown.
    """
    quota = desired.quota_us if observed.quota_us not in (None, desired.quota_us) else None
    memory = desired.memory_bytes if observed.memory_bytes not in (None, desired.memory_bytes) else None
    less_cpu, less_memory = (
        _is_limit_decrease(observed.quota_us, quota) and not _is_limit_decrease(quota, pod_quota_us),
        _is_limit_decrease(observed.memory_bytes, memory),
    )
    rest = Settings(
        mems=desired.mems if observed.mems != desired.mems else None,
        quota_us=None if less_cpu else quota,
        shares=desired.shares if shares_differ(observed, desired.shares) else None,
        memory_bytes=None if less_memory else memory,
    )
    return Settings(quota_us=quota if less_cpu else None, memory_bytes=memory if less_memory else None), rest


def _is_limit_decrease(observed: int | None, desired: int | None) -> bool:
    return desired is not None and desired != NO_LIMIT and (observed == NO_LIMIT or desired < (observed or 0))


def _write_order_key(pin: Pin) -> tuple[int, bool, int, str]:
    depth = 0 if isinstance(pin.key, QOSCgroup) else 2 + pin.key.inner if isinstance(pin.key, ContainerCgroup) else 1
    if pin.step is PinStep.SHRINK:
        return pin.step, bool(pin.own), -depth, str(pin.key)
    return pin.step, not pin.own, depth, str(pin.key)


RECLAIMING = 1 << 64  # the usage of a cgroup whose page cache is still being reclaimed; above every limit
RECLAIM_IN_PROGRESS = "cannot decrease memory limits yet: the kernel is still reclaiming page cache"


@dataclass(frozen=True, slots=True)
class HeldBack:
    """A memory limit decrease that is postponed because the new limit is below the current usage."""

    key: PodCgroup | ContainerCgroup
    limit_bytes: int
    usage_bytes: int

    def __str__(self) -> str:
        if self.usage_bytes == RECLAIMING:
            return RECLAIM_IN_PROGRESS
        of = f'container "{self.key.container}"' if isinstance(self.key, ContainerCgroup) else "pod"
        return (
            f"cannot decrease memory limits: attempting to set {of} memory limit ({self.limit_bytes}) "
            f"below current usage ({self.usage_bytes})"
        )


def limits_to_check(plan: PinPlan, resizing: Collection[str]) -> dict[PodCgroup | ContainerCgroup, int]:
    """Return the new memory limits of the pods with these UIDs, by cgroup.

    The caller must compare each limit with the cgroup's current memory usage before writing it.
    """
    return {
        pin.key: pin.settings.memory_bytes
        for pin in plan.pins
        if not isinstance(pin.key, QOSCgroup)
        and pin.key.pod in resizing
        and pin.settings.memory_bytes not in (None, NO_LIMIT)
        and pin.settings.memory_bytes is not None
    }


def hold_back(
    plan: PinPlan, limits: Mapping[PodCgroup | ContainerCgroup, int], usage_bytes: Mapping[CgroupKey, int]
) -> tuple[PinPlan, tuple[HeldBack, ...]]:
    """Postpone the resize of each pod whose new memory limit is below its current usage.

    Returns two values: the plan without the postponed writes, and the postponed limits.
    """
    held = tuple(
        HeldBack(key, limit, usage_bytes[key]) for key, limit in limits.items() if usage_bytes.get(key, 0) > limit
    )
    pods = {each.key.pod for each in held}
    if not pods:
        return plan, ()
    kept = (_keep_only_cpuset_settings(pin) if _pod_uid_of_write(pin) in pods else pin for pin in plan.pins)
    return replace(plan, pins=tuple(pin for pin in kept if pin.settings)), held


def _pod_uid_of_write(pin: Pin) -> str | None:
    return None if isinstance(pin.key, QOSCgroup) else pin.key.pod


def _keep_only_cpuset_settings(pin: Pin) -> Pin:
    return replace(pin, settings=Settings(pin.settings.cpus, pin.settings.mems, inherits=pin.settings.inherits))
