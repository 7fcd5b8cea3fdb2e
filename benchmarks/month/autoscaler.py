"""The Vertical Pod Autoscaler in the mode InPlaceOrRecreate, with `minReplicas: 1` and its default tolerance.

Source: `isPodDisruptable` and `CanEvictInPlacingPod` in the updater's package `restriction`. Times are in hours.
"""

from dataclasses import dataclass
from functools import partial

from benchmarks.month.pods import APP, Kind, Pod, Size
from benchmarks.month.replicas import Application, Replica
from benchmarks.month.workload import DAY, MINUTE, choose_new_size
from pinfold.enforcement.rules.memory_reclaim import LEAST_CACHE_BYTES
lazy from benchmarks.month.cluster import Cluster

_DEFERRED_LIMIT = 5 * MINUTE  # after which it evicts a pod whose resize the kubelet has deferred
_USAGE_SIGMA = 0.1  # of the logarithm of the unreclaimable memory, around the used share of the recommended size


@dataclass(frozen=True, slots=True)
class MemoryRules:
    """What becomes of a decrease of a memory limit. Page cache fills the limit of each database, and of no other pod."""

    is_controlled: bool = True  # False for `controlledResources: [cpu]`
    is_decrease_rejected: bool = False  # by the API server, as in Kubernetes 1.33
    is_cache_reclaimed: bool = True  # False without the agent's help
    follows_recommendation: bool = True  # False if a program keeps the memory that it had under its old limit


class Autoscaler:
    """Recommends a new size for each workload about daily, and brings its running pods to that size."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._time = cluster.time
        self._memory = cluster.setting.memory

    def manage(self, application: Application) -> None:
        if application.kind in (Kind.DATABASE, Kind.AUTOSCALED):
            self._time.after(application.chance.expovariate(1 / DAY), partial(self._recommend, application))

    def _recommend(self, application: Application) -> None:
        if not application.replicas:
            return
        self.manage(application)
        size = choose_new_size(application.kind, application.first, application.chance)
        if not self._memory.is_controlled:
            size = size._replace(mib=application.first.mib)
        application.sizes = {**application.sizes, APP: size}
        self.look_again(application)

    def look_again(self, application: Application) -> None:
        """Run the updater's loop for this workload in a minute, if a running pod lacks the recommended size."""
        if not application.is_updating and _list_outdated(application):
            application.is_updating = True
            self._time.after(MINUTE, partial(self._update, application))

    def _update(self, application: Application) -> None:
        running, tolerance, touched = application.running, application.count // 2, 0
        for replica, pod in _list_outdated(application):
            is_whole = running >= application.count and not touched
            if replica.pod is pod and (running - touched > application.count - tolerance or is_whole):
                touched += self._update_pod(replica, pod, application.sizes[APP])
        application.is_updating = False
        self.look_again(application)

    def _update_pod(self, replica: Replica, pod: Pod, size: Size) -> bool:
        """Resize or evict a pod, and return whether that has happened."""
        if replica.node is None:  # the nodes that are not simulated have room, and restart nothing
            pod.sizes = replica.application.sizes
            return True
        node = self._cluster.nodes[replica.node]
        if pod.has_resize_error or pod.deferred:
            is_overdue = pod.has_resize_error or self._time.now > pod.resized_at + _DEFERRED_LIMIT
            return is_overdue and self._cluster.evict(replica) == 201
        is_decrease = size.mib < pod.sizes[APP].mib
        if self._cluster.setting.has_static_kubelet or (is_decrease and self._memory.is_decrease_rejected):
            if self._cluster.evict(replica) != 201:
                return False
        else:
            pod.has_resize_error = is_decrease and self._is_decrease_blocked(pod, size)
            node.tally.blocked_decreases[pod.kind] += pod.has_resize_error
            pod.resized_at = self._time.now
            node.resize(pod, size)
        node.tally.requested_resizes[pod.kind] += 1
        return True

    def _is_decrease_blocked(self, pod: Pod, size: Size) -> bool:
        """The kubelet lowers no limit to the usage or below, and counts page cache (`validateMemoryResizeAction`)."""
        basis = size if self._memory.follows_recommendation else pod.sizes[APP]
        variation = self._cluster.chance.lognormvariate(0, _USAGE_SIGMA)
        needed_bytes = int(basis.mib * pod.used_share * variation) << 20
        if pod.kind is not Kind.DATABASE:
            return needed_bytes >= size.mib << 20
        return not self._memory.is_cache_reclaimed or needed_bytes + LEAST_CACHE_BYTES > size.mib << 20


def _list_outdated(application: Application) -> list[tuple[Replica, Pod]]:
    """Return the running pods that lack the recommended size. The autoscaler leaves a pending pod alone."""
    outdated = []
    for replica in application.replicas:
        pod = replica.pod
        if pod and pod.is_running and (pod.has_resize_error or pod.deferred or pod.sizes != application.sizes):
            outdated.append((replica, pod))
    return outdated
