"""Measures the CPU usage of the containers that share a pod's limit (`agent.policy.pods.cpu_limits`)."""

from __future__ import annotations

from typing import NamedTuple

from agent.daemon.decide.target import EnforcementTarget
from agent.daemon.enforce.enforcement import Enforcement
from agent.node.cgroups.usage import read_cpu_counters
from agent.policy.cgroups.intents import Demands
from agent.policy.cgroups.names import ContainerCgroup
from agent.policy.pods.cpu_limits import BUSY_MILLIS, follow_usage

_MIN_INTERVAL_SECONDS = 0.5  # five CFS periods; a command can request a sample at any time


class _Sample(NamedTuple):
    seconds: float
    cpu_seconds: float


class DemandMeter:
    """Used only by the reconcile loop. It reads nothing unless a pod has several such containers."""

    def __init__(self, enforcement: Enforcement) -> None:
        self._enforcement = enforcement
        self._samples: dict[ContainerCgroup, _Sample] = {}

    def sample(self, target: EnforcementTarget, now_seconds: float) -> None:
        """Read the counters at this monotonic time, and pass the demands on to the enforcement."""
        hierarchy = self._enforcement.hierarchy
        competing = {uid: names for uid, names in target.limit_sharers.items() if len(names) > 1}
        if hierarchy is None or not (competing or self._enforcement.demands):
            return
        samples = {}
        demands: dict[str, dict[str, int]] = {uid: {} for uid in competing}
        for key, group in self._enforcement.located.seen.paths.items():
            if not isinstance(key, ContainerCgroup) or key.inner or key.container not in competing.get(key.pod, ()):
                continue
            if (counters := read_cpu_counters(hierarchy, group)) is None:
                continue
            demand = self._enforcement.demands.get(key.pod, {}).get(key.container, 0)
            last = self._samples.get(key)
            if counters.usage_seconds is None:
                demand = BUSY_MILLIS  # so that the pod's limit holds
            elif last is not None and now_seconds - last.seconds < _MIN_INTERVAL_SECONDS:
                samples[key] = last
            else:
                samples[key] = _Sample(now_seconds, counters.usage_seconds)
                if last is not None and (used := counters.usage_seconds - last.cpu_seconds) >= 0:
                    demand = follow_usage(demand, 1000 * used / (now_seconds - last.seconds))
            # the cgroup of an earlier instance can still exist
            demands[key.pod][key.container] = max(demand, demands[key.pod].get(key.container, 0))
        self._samples = samples
        self._enforcement.set_demands(demands)

    def list_shown(self, target: EnforcementTarget) -> Demands:
        """Return the demands of every pod whose limit is shared, including those that need no samples."""
        if self._enforcement.hierarchy is None:
            return {}
        return {uid: self._enforcement.demands.get(uid, {}) for uid in target.limit_sharers}
