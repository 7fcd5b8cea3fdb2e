"""Measures the CPU usage of the containers that share a pod's limit (`pinfold.policies.pods.cpu_limits`).

A pod can exceed its limit while the agent is down, and for two periods of `enforcement.periodSeconds` when its load rises.
After a restart of the agent, it can also exceed its limit for two periods. After an excess, containers that work in bursts can
get less than the limit for a few periods. A clean stop of the agent restores the lowered quotas, and a crash leaves them
until the restart. Without the `cpuacct` controller on cgroup v1, all running containers count as busy.
"""

from __future__ import annotations

from collections import defaultdict

from pinfold.daemon.enforce.passes import Enforcement
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.usage import read_cpu_counters
from pinfold.enforcement.rules.intents import LoweredLimits
from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.policies.pods.cpu_limits import BUSY_MILLIS, follow_usage

_MIN_INTERVAL_SECONDS = 1.0  # ten CFS periods; a command can request a sample at any time


class SharedLimitMeter:
    """Used only by the reconcile loop. It reads nothing unless a pod has several such containers."""

    def __init__(self, enforcement: Enforcement) -> None:
        self._enforcement = enforcement
        self._sampled_seconds = -_MIN_INTERVAL_SECONDS
        self._cpu_seconds: dict[ContainerCgroup, float] = {}

    def sample(self, target: EnforcementTarget, now_seconds: float) -> None:
        """Read the counters at this monotonic time, and pass the resulting limits on to the enforcement."""
        hierarchy = self._enforcement.hierarchy
        seconds = now_seconds - self._sampled_seconds
        if hierarchy is None or seconds < _MIN_INTERVAL_SECONDS:
            return
        self._sampled_seconds = now_seconds
        lowered = {}
        for uid, usage in self._read_usage(hierarchy, target, seconds).items():
            exclusive = target.state.grants.cpu.entries[uid]
            before = self._enforcement.lowered_limits.get(uid, {})
            if limits := follow_usage(target.state.pods[uid].pod, exclusive, before, usage, seconds):
                lowered[uid] = limits
        self._enforcement.set_lowered_limits(lowered)

    def _read_usage(
        self, hierarchy: Hierarchy, target: EnforcementTarget, seconds: float
    ) -> dict[str, dict[str, float]]:
        """Return the average millicores since the last call, by pod UID and container. A new cgroup counts as idle."""
        competing = {uid: names for uid, names in target.limit_sharers.items() if len(names) > 1}
        before = self._cpu_seconds
        self._cpu_seconds = {}
        if not competing:
            return {}
        seen, tasks = self._enforcement.located
        usage: dict[str, dict[str, float]] = {uid: defaultdict(float) for uid in competing}
        for key, group in seen.paths.items():
            if not isinstance(key, ContainerCgroup) or key.inner or key.container not in competing.get(key.pod, ()):
                continue
            if (counters := read_cpu_counters(hierarchy, group)) is None:
                continue
            if counters.usage_seconds is not None:
                self._cpu_seconds[key] = counters.usage_seconds
                used = max(counters.usage_seconds - before.get(key, counters.usage_seconds), 0)
                usage[key.pod][key.container] += 1000 * used / seconds  # an earlier instance can still have a cgroup
            elif key in tasks and tasks[key].is_managed:
                usage[key.pod][key.container] = BUSY_MILLIS  # so that the pod's limit holds
        return usage

    def list_shown(self, target: EnforcementTarget) -> LoweredLimits:
        """Return an entry for every pod whose limit is shared, including those that have not exceeded it."""
        if self._enforcement.hierarchy is None:
            return {}
        return {uid: self._enforcement.lowered_limits.get(uid, {}) for uid in target.limit_sharers}
