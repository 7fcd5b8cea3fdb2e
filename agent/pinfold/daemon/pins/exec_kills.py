"""Reports the OOM kills of commands that `pinfold exec` has started. No kubelet or systemd unit records them."""

import logging
from collections.abc import Sequence
from dataclasses import dataclass

from pinfold.daemon.decide.state import Snapshot
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.features import Feature
from pinfold.enforcement.cgroups.usage import read_oom_events, read_v1_oom_kills
from pinfold.enforcement.rules.pin_health import OOM_PROBLEM_SECONDS
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.pod import MEMORY, Pod
from pinfold.model.problems import Problem, ProblemKind, advise
from pinfold.model.state import PodPhase
from pinfold.model.text.plurals import format_count
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.support.log import log_event

_log = logging.getLogger("pinfold")


@dataclass(frozen=True, slots=True)
class _Kills:
    """The recent OOM kills of one pod."""

    pod: Pod  # at the last kill
    count: int
    noticed_seconds: float  # monotonic


class ExecKillWatch(Feature):
    """As for a pin, a kill is a problem for an hour, or until a memory limit of the pod changes."""

    name = "OOM kills"
    delays_pods = False

    def __init__(self, enforcement: Enforcement) -> None:
        self._enforcement = enforcement
        self._counters: dict[str, Sequence[int]] = {}  # the last result of `_read_counters`, by UID
        self._kills: dict[str, _Kills] = {}

    def sample(self, snapshot: Snapshot, now_seconds: float) -> None:
        pods = snapshot.state.pods
        for uid in self._counters.keys() - pods.keys():
            del self._counters[uid]
        for uid, kills in list(self._kills.items()):
            is_old = now_seconds - kills.noticed_seconds >= OOM_PROBLEM_SECONDS
            if is_old or uid not in pods or _list_limits(pods[uid].pod) != _list_limits(kills.pod):
                del self._kills[uid]
        for uid in pods:
            self._check_pod(snapshot, uid, now_seconds)

    def _check_pod(self, snapshot: Snapshot, uid: str, now_seconds: float) -> None:
        """Count the pod's kills since the last call."""
        record = snapshot.state.pods[uid]
        if record.phase is PodPhase.ADMITTED or admitted_by_kubelet(record.source) or is_host_workload(uid):
            return
        counters = self._read_counters(record.pod, has_pinned_memory=uid in snapshot.enforcement_target.promises)
        before = self._counters.get(uid, [0] * len(counters))
        self._counters[uid] = counters
        count = sum(max(new - old, 0) for new, old in zip(counters, before, strict=False))
        if not count:
            return
        log_event(_log, logging.WARNING, "OOM kill", pod=record.pod.namespaced_name, processes=count)
        if uid in self._kills:
            count += self._kills[uid].count
        self._kills[uid] = _Kills(record.pod, count, now_seconds)

    def _read_counters(self, pod: Pod, *, has_pinned_memory: bool) -> Sequence[int]:
        """Return the kills of each container on cgroup v1, which does not add them up, and else those of the pod."""
        hierarchy, cgroups = self._enforcement.hierarchy, self._enforcement.exec_cgroups
        if hierarchy is None or cgroups is None:
            return []
        if hierarchy.version == 1:
            keys = (ContainerCgroup(pod.uid, container.name) for container in pod.containers)
            return [read_v1_oom_kills(hierarchy, cgroups.container_cgroup_path(key)) for key in keys]
        kills, at_limit = read_oom_events(hierarchy, cgroups.pod_cgroup_path(pod.uid))
        if has_pinned_memory and not at_limit:
            return [0]  # `MemoryWatch` reports a kill below the limit, and names the NUMA nodes
        return [kills]

    def problems(self) -> Sequence[Problem]:
        return [_describe(kills) for kills in self._kills.values()]


def _describe(kills: _Kills) -> Problem:
    name = kills.pod.namespaced_name
    remedy = "it has no memory limit, so check the host's free memory"
    if limits := _list_limits(kills.pod):
        remedy = f"its memory limit is {', and '.join(limits)}; raise it in the pod's manifest"
    return advise(f"pod {name} has had {format_count(kills.count, 'OOM kill')}", remedy, ProblemKind.MEMORY, [name])


def _list_limits(pod: Pod) -> list[str]:
    holders = {f"container {container.name}": container.resources for container in pod.containers}
    if pod.resources is not None:
        holders["the whole pod"] = pod.resources
    return [f"{limit} for {name}" for name, resources in holders.items() if (limit := resources.limits.get(MEMORY))]
