"""Data types for cgroup settings, and the kubelet's conversions from CPUs to shares, weight and quota.

Source: kubelet cm/helpers_linux.go (MilliCPUToShares, MilliCPUToQuota). Shares are converted to a cgroup v2 weight
linearly, as the kubelet does for pod cgroups. Newer versions of runc use a different formula for containers.
"""

from dataclasses import dataclass, field

from pinfold.model.cpuset import CPUSet, NodeMask

NO_LIMIT = -1  # no quota or memory limit: -1 in v1 files, "max" in v2 files
CFS_PERIOD_US = 100_000
MIN_QUOTA_US = 1_000  # the kernel's minimum
MIN_SHARES, MAX_SHARES = 2, 262_144
_DEFAULT_SHARES = frozendict({1: 1024, 2: 2598})  # by cgroup version; 2598 converts to the default weight, 100


def shares_of(cpu_millis: int) -> int:
    """Convert a CPU request in millicores to `cpu.shares`. A request of 0 gets the minimum."""
    return min(max(cpu_millis * 1024 // 1000, MIN_SHARES), MAX_SHARES)


def weight_of(shares: int) -> int:
    """Convert `cpu.shares` to `cpu.weight` (1 to 10000) linearly, as the kubelet does for pods.

    runc uses a different formula for containers.
    """
    return 1 + (shares - MIN_SHARES) * 9999 // (MAX_SHARES - MIN_SHARES)


def cpu_shares_for_pods_parent_cgroup(allocatable_millis: int, cgroup_version: int) -> int:
    """Convert the allocatable CPUs to `cpu.shares` for the parent cgroup of all pods, as the kubelet does for kubepods.

    The result is never below the kernel's default. It therefore exceeds the kubelet's value on cgroup v2 nodes with
    fewer than three CPUs.
    Source: kubelet cm/node_container_manager_linux.go (getCgroupConfig).
    """
    return max(shares_of(allocatable_millis), _DEFAULT_SHARES[cgroup_version])


def quota_of(cpu_millis: int) -> int:
    """Convert a CPU limit in millicores to a CFS quota in microseconds per CFS_PERIOD_US.

    The result is never below the kernel's minimum quota.
    """
    return max(cpu_millis * CFS_PERIOD_US // 1000, MIN_QUOTA_US)


def normalize_quota(quota_us: int, period_us: int) -> int:
    """Convert the quota in a container's spec to one per CFS_PERIOD_US, or to NO_LIMIT. Either value is 0 if it is unset."""
    return quota_us * CFS_PERIOD_US // (period_us or CFS_PERIOD_US) if quota_us > 0 else NO_LIMIT


def quota_and_period(quota_us: int, period_us: int) -> tuple[int, int]:
    """Convert a quota per CFS_PERIOD_US to a cgroup's current period, such as the kubelet's `cpuCFSQuotaPeriod`.

    The period is replaced with CFS_PERIOD_US only if it cannot express the quota exactly.
    """
    if quota_us == NO_LIMIT:
        return NO_LIMIT, period_us
    scaled, rest = divmod(quota_us * period_us, CFS_PERIOD_US)
    return (scaled, period_us) if not rest and scaled >= MIN_QUOTA_US else (quota_us, CFS_PERIOD_US)


@dataclass(frozen=True, slots=True)
class Settings:
    """The cgroup settings to write. A field that is None leaves that setting unchanged. A cpuset must not be empty."""

    cpus: CPUSet | None = None  # cpuset.cpus
    mems: NodeMask | None = None  # cpuset.mems
    quota_us: int | None = None  # microseconds per CFS_PERIOD_US, or NO_LIMIT
    shares: int | None = None  # cpu.shares, converted to cpu.weight on v2
    memory_bytes: int | None = None  # memory.max / memory.limit_in_bytes, or NO_LIMIT
    inherits: bool = False  # `cpus` has all online CPUs, so that the parent's cpuset decides; an empty cpuset does too

    def __bool__(self) -> bool:
        return self != _NOTHING

    def overlaid(self, later: Settings) -> Settings:
        """Merge two sets of cgroup settings. Values set in `later` take precedence."""
        return Settings(
            cpus=self.cpus if later.cpus is None else later.cpus,
            mems=self.mems if later.mems is None else later.mems,
            quota_us=self.quota_us if later.quota_us is None else later.quota_us,
            shares=self.shares if later.shares is None else later.shares,
            memory_bytes=self.memory_bytes if later.memory_bytes is None else later.memory_bytes,
            inherits=self.inherits if later.cpus is None else later.inherits,
        )


_NOTHING = Settings()
# for callers that only check which fields are set
EVERY_SETTING = Settings(CPUSet(), 0, NO_LIMIT, MIN_SHARES, NO_LIMIT)


@dataclass(frozen=True, slots=True)
class Observed:
    """The settings read from a cgroup.

    A field is None if it was not read, or if its file does not exist (a disabled controller, or the root cgroup).
    """

    cpus: CPUSet = field(default_factory=CPUSet)  # as configured; empty on v2 if inherited from the parent
    effective: CPUSet = field(default_factory=CPUSet)  # the CPUs that its tasks can actually use
    mems: NodeMask = 0  # as configured, like cpus
    quota_us: int | None = None  # as if the period were CFS_PERIOD_US
    shares: int | None = None  # on v1
    weight: int | None = None  # on v2
    memory_bytes: int | None = None
    # None if not read, because `mems` is inherited or always equals the effective value
    effective_mems: NodeMask | None = None
    withheld: CPUSet = field(default_factory=CPUSet)  # configured CPUs that another cgroup's cpuset partition has taken
    # The cpuset that pinfold has stored for systemd differs from `cpus`, and a daemon-reload would bring it back.
    has_other_stored_cpus: bool = False

    def matches_cpuset(self, cpus: CPUSet) -> bool:
        """Return whether both the configured and the effective cpuset equal `cpus`.

        The effective cpuset may omit CPUs that belong to another cgroup's cpuset partition.
        """
        return self.cpus == cpus and (self.effective == cpus or self.effective == cpus - self.withheld)

    def follows_parent(self, online: CPUSet) -> bool:
        """Return whether the cgroup has all CPUs of its parent on cgroup v2, whichever these are."""
        return not self.cpus or online <= self.cpus

    def has_cpus_of(self, wanted: Settings) -> bool:
        """Return whether the cpuset needs no write."""
        if wanted.cpus is None:
            return True
        return self.follows_parent(wanted.cpus) if wanted.inherits else self.matches_cpuset(wanted.cpus)


def shares_differ(seen: Observed, shares: int | None) -> bool:
    """Return whether the cgroup's CPU shares or weight differ from `shares`. Return False if either value is unknown."""
    if shares is None:
        return False
    if seen.shares is not None:
        return seen.shares != shares
    return seen.weight is not None and seen.weight != weight_of(shares)


def lacking(seen: Observed, wanted: Settings) -> Settings:
    """Return the desired settings that differ from the observed ones. Settings without a cgroup file are ignored."""
    lacks_cpus = not seen.has_cpus_of(wanted)
    return Settings(
        cpus=wanted.cpus if lacks_cpus else None,
        mems=wanted.mems if wanted.mems is not None and seen.mems != wanted.mems else None,
        quota_us=wanted.quota_us if seen.quota_us not in (None, wanted.quota_us) else None,
        shares=wanted.shares if shares_differ(seen, wanted.shares) else None,
        memory_bytes=wanted.memory_bytes if seen.memory_bytes not in (None, wanted.memory_bytes) else None,
        inherits=lacks_cpus and wanted.inherits,
    )
