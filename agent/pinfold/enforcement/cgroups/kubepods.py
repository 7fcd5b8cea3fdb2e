"""Finds the cgroups created by the kubelet and its runtime, for both cgroup drivers and for containerd and CRI-O.

A cgroup's name contains the pod UID and container ID. The runtime or the pod's status maps that ID to a container.
"""

import contextlib
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain
from pathlib import PurePosixPath

from pinfold.enforcement.cgroups.errors import CgroupError, CgroupGoneError, RuntimeCallError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.model.cgroup_names import (
    CRUN_SUBGROUP,
    CgroupKey,
    CgroupNameError,
    ContainerCgroup,
    Driver,
    KubepodsCgroup,
    ParsedCgroup,
    PodCgroup,
    QOSCgroup,
    is_kubepods_name,
    list_container_cgroup_names,
    parse_cgroup,
)
from pinfold.model.pod import QOSClass

_CLASSES = (QOSClass.GUARANTEED, QOSClass.BURSTABLE, QOSClass.BEST_EFFORT)
_SEARCH_DEPTH = 6


def locate_kubepods(
    hierarchy: Hierarchy, cgroup_root: str = "/", uids: Collection[str] = (), previous: KubepodsCgroup | None = None
) -> KubepodsCgroup | None:
    """Return the kubelet's top-level (kubepods) cgroup; None if the kubelet has not created it.

    cgroup_root: the kubelet's `cgroupRoot`. If it is "/" and the default path has no pods, the hierarchy is searched.
    uids: the UIDs of some of the kubelet's pods. They distinguish its cgroup from those of other kubelets, and from
        one that a previous cgroup driver left behind.
    previous: the previous result, which is tried first to avoid a search.
    """
    if previous is not None and any(_find_pod_cgroup(hierarchy, previous, uid) for uid in uids):
        return previous
    candidates = (previous, *(KubepodsCgroup.from_cgroup_root(driver, cgroup_root) for driver in Driver))
    expected = [top for top in dict.fromkeys(candidates) if top is not None and hierarchy.exists(top.path)]
    searched = (
        KubepodsCgroup(group) for group in walk_cgroups_outside_kubepods(hierarchy) if is_kubepods_name(group.name)
    )
    for top in chain(expected, searched if uids and not cgroup_root.strip("/") else ()):
        if top != previous and any(_find_pod_cgroup(hierarchy, top, uid) for uid in uids):
            return top
    return max(expected, key=lambda top: len(_list_child_names(hierarchy, top.path)), default=None)


def walk_cgroups_outside_kubepods(hierarchy: Hierarchy) -> Iterator[PurePosixPath]:
    """Yield the cgroups in the top levels of the hierarchy, breadth first.

    This does not descend into kubepods, or into a user's service manager, where that user can create any cgroup.
    """
    level = [PurePosixPath()]
    for _ in range(_SEARCH_DEPTH):
        parents, level = level, []
        for parent in parents:
            with contextlib.suppress(CgroupError):  # removed, or owned by another user
                level += [parent / name for name in hierarchy.children(parent)]
        yield from level
        level = [group for group in level if not is_kubepods_name(group.name) and not group.name.startswith("user@")]


type _Children = tuple[tuple[PurePosixPath, ParsedCgroup], ...]


class KubepodsScan:
    """A single scan of the kubelet's cgroups. Its methods raise CgroupError if the hierarchy cannot be read.

    previous_scan: the previous scan. Its parsed paths are reused, because parsing is slower than listing directories.
    complete: if true, list every pod cgroup again instead of using cached results. `container_ids` requires this.
    """

    def __init__(
        self,
        hierarchy: Hierarchy,
        kubepods: KubepodsCgroup,
        previous_scan: KubepodsScan | None = None,
        *,
        complete: bool = False,
    ) -> None:
        self._complete = complete
        self._found_before = previous_scan._found if previous_scan is not None else {}
        self._found: dict[PurePosixPath, tuple[set[str] | None, dict[CgroupKey, PurePosixPath]]] = {}
        self._hierarchy = hierarchy
        self._top = kubepods
        self._earlier = previous_scan._listed if previous_scan is not None else {}
        self._listed: dict[PurePosixPath, tuple[list[str], _Children]] = {}

    def find_all_cgroups(
        self, containers_by_id: Mapping[str, ContainerCgroup], changed: Collection[str] | None = None
    ) -> Mapping[CgroupKey, PurePosixPath]:
        """Return every QoS and pod cgroup, plus the container cgroups whose ID is in `containers_by_id`.

        A restarting container has an old and a new cgroup. Both are returned, under keys that differ in container ID.
        Cgroups with an unknown ID are skipped. They belong to pause containers, or to containers that the runtime does
        not report yet.

        changed: the UIDs of the only pods whose containers can have changed since the previous scan, if they are known.
        """
        found: dict[CgroupKey, PurePosixPath] = {}
        by_pod: dict[str, set[str]] = {}
        for instance, key in containers_by_id.items():
            by_pod.setdefault(key.pod, set()).add(instance)
        for qos in _CLASSES:
            parent = self._top.qos_cgroup_path(qos)
            if qos is not QOSClass.GUARANTEED and self._hierarchy.exists(parent):
                found[QOSCgroup(qos)] = parent
            for group, parsed in self._list_child_cgroups(parent):
                if not parsed.uid or parsed.qos is not qos:
                    continue
                found[PodCgroup(parsed.uid)] = group
                if changed is not None and parsed.uid not in changed and group in self._found_before:
                    _, containers = self._found[group] = self._found_before[group]
                    found.update(containers)
                else:
                    found.update(self._cached_container_cgroups(group, by_pod.get(parsed.uid, set()), containers_by_id))
        return found

    def find_pod_cgroups(
        self, uid: str, containers_by_id: Mapping[str, ContainerCgroup]
    ) -> Mapping[CgroupKey, PurePosixPath]:
        """Return the pod and container cgroups of one pod, without reading those of other pods."""
        group = _find_pod_cgroup(self._hierarchy, self._top, uid)
        return (
            {}
            if group is None
            else {PodCgroup(uid): group, **dict(self._find_container_cgroups(group, containers_by_id))}
        )

    def container_ids(self) -> frozenset[str]:
        """Return the IDs of all container cgroups found by this scan, including those of unknown containers."""
        return frozenset(parsed.container_id for _, children in self._listed.values() for _, parsed in children) - {""}

    def _cached_container_cgroups(
        self, pod_cgroup: PurePosixPath, pod_container_ids: set[str], containers_by_id: Mapping[str, ContainerCgroup]
    ) -> Mapping[CgroupKey, PurePosixPath]:
        """Return a pod's container cgroups, using the previous scan's result if possible.

        Caching is safe because container cgroups never move, and reading a deleted cgroup reveals the deletion. A result
        is cached only after two scans agree, because crun adds a child cgroup shortly after a container's scope appears.
        """
        settled, found = self._found_before.get(pod_cgroup, (None, None))
        if found is None or settled != pod_container_ids or self._complete:
            before, found = found, dict(self._find_container_cgroups(pod_cgroup, containers_by_id))
            settled = {key.instance for key in found if isinstance(key, ContainerCgroup)} if found == before else None
        self._found[pod_cgroup] = settled, found
        return found

    def _find_container_cgroups(
        self, pod_cgroup: PurePosixPath, containers_by_id: Mapping[str, ContainerCgroup]
    ) -> Iterator[tuple[CgroupKey, PurePosixPath]]:
        for group, parsed in self._list_child_cgroups(pod_cgroup):
            if (known := containers_by_id.get(parsed.container_id)) is not None:
                key = ContainerCgroup(known.pod, known.container, parsed.container_id)
                yield key, group
                if has_crun_subgroup(self._hierarchy, group):
                    yield replace(key, inner=True), group / CRUN_SUBGROUP

    def _list_child_cgroups(self, parent: PurePosixPath) -> _Children:
        if parent in self._listed:
            return self._listed[parent][1]
        names = _list_child_names(self._hierarchy, parent)
        earlier_names, children = self._earlier.get(parent, ([], ()))
        if names != earlier_names:
            children = tuple(_parse_children(parent, names, children))
        self._listed[parent] = names, children
        return children


def _parse_children(
    parent: PurePosixPath, names: Iterable[str], earlier: _Children
) -> Iterator[tuple[PurePosixPath, ParsedCgroup]]:
    """Reuse the earlier paths. Each new path object would also be hashed, formatted and compared again."""
    known = {group.name: (group, parsed) for group, parsed in earlier}
    for name in names:
        if name in known:
            yield known[name]
            continue
        group = parent / name
        if parsed := parse_cgroup(group):
            yield group, parsed


def scan_kubepods_cgroups(
    hierarchy: Hierarchy, kubepods: KubepodsCgroup, containers_by_id: Mapping[str, ContainerCgroup]
) -> Mapping[CgroupKey, PurePosixPath]:
    """Scan the kubelet's cgroups once, and return the QoS, pod and known container cgroups."""
    return KubepodsScan(hierarchy, kubepods).find_all_cgroups(containers_by_id)


def list_pod_pids(
    hierarchy: Hierarchy, uid: str, cgroup_root: str = "/", previous: KubepodsCgroup | None = None
) -> tuple[int, ...]:
    """Return the PIDs of a kubelet-managed pod, including the pause container's. Raises CgroupError."""
    top = locate_kubepods(hierarchy, cgroup_root, (uid,), previous)
    if top is not None and (group := _find_pod_cgroup(hierarchy, top, uid)) is not None:
        with contextlib.suppress(CgroupGoneError):
            return hierarchy.list_pids(group)
    return ()


def _find_pod_cgroup(hierarchy: Hierarchy, kubepods: KubepodsCgroup, uid: str) -> PurePosixPath | None:
    with contextlib.suppress(CgroupNameError):  # no kubelet creates a cgroup for such a UID
        return next((group for qos in _CLASSES if hierarchy.exists(group := kubepods.pod_cgroup_path(qos, uid))), None)
    return None


def find_container_cgroups(hierarchy: Hierarchy, pod_cgroup: PurePosixPath, container_id: str) -> list[PurePosixPath]:
    """Return a container's cgroup, followed by crun's child cgroup if it has one. Raises CgroupError."""
    for name in list_container_cgroup_names(container_id):
        group = pod_cgroup / name
        if hierarchy.exists(group):
            return [group, group / CRUN_SUBGROUP] if has_crun_subgroup(hierarchy, group) else [group]
    raise CgroupGoneError(str(pod_cgroup), "the container has no cgroup")


def has_crun_subgroup(hierarchy: Hierarchy, scope: PurePosixPath) -> bool:
    """Return whether a container's systemd scope contains the child cgroup that crun creates.

    A child cgroup is attributed to crun only if it is the scope's only child and the scope itself has no tasks.
    Otherwise the workload is assumed to have created it.
    """
    with contextlib.suppress(CgroupGoneError):
        return (
            scope.name.endswith(".scope")
            and hierarchy.exists(scope / CRUN_SUBGROUP)
            and hierarchy.children(scope) == [CRUN_SUBGROUP]
            and not hierarchy.has_own_tasks(scope)
        )
    return False


def _list_child_names(hierarchy: Hierarchy, group: PurePosixPath) -> list[str]:
    try:
        return hierarchy.children(group)
    except CgroupGoneError:
        return []  # the pod was removed in the meantime


type Instances = Mapping[str, ContainerCgroup]
_UNKNOWN_CONTAINER_SECONDS = (
    60.0  # a runtime such as CRI-O may create a container's cgroup some time before it lists the container
)
_REFRESH_SECONDS = 600.0  # the maximum age of the runtime's list, which may still contain exited containers


class KubeletCgroups:
    """Finds the cgroups of the kubelet's pods and maps them to containers.

    Container IDs are looked up in the pod statuses first. The container runtime is queried only if an ID is still
    unknown, because queries are expensive: each wakes gRPC's threads dozens of times. An unknown ID stops triggering
    queries after a timeout, because it may belong to a pause container, which the runtime never lists.

    cgroup_root: the kubelet's `cgroupRoot`.
    query_runtime: returns the runtime's containers by ID; None to disable runtime queries.
    clock: returns monotonic seconds.
    listed: the containers in the pod statuses, by ID. The reconcile loop sets it before each iteration.
    list_announced: returns the IDs that need no query, because NRI has reported them; none if it could miss a start.
    """

    def __init__(
        self,
        hierarchy: Hierarchy,
        cgroup_root: str = "/",
        query_runtime: Callable[[], Instances] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._hierarchy = hierarchy
        self._root = cgroup_root
        self._query_runtime = query_runtime
        self._clock = clock
        self._only: str | None = None
        self._keeps_top = False
        self._trusts_nri = False
        self._changed: set[str] = set()  # the UIDs of the pods that were visited since the last scan
        self._scan: KubepodsScan | None = None
        self._from_runtime: Instances = {}
        self._queried_at = -math.inf
        self._unknown_since: Mapping[
            str, float
        ] = {}  # unknown container ID -> time of the first successful query for it
        self.listed: Instances = {}
        self.list_announced: Callable[[], frozenset[str]] = frozenset
        self.pods: Collection[str] = ()  # the UIDs of the kubelet's pods, set by the loop
        self.top: KubepodsCgroup | None = None  # the kubepods cgroup from the last scan

    def find(self) -> Mapping[CgroupKey, PurePosixPath]:
        """Return the QoS, pod and known container cgroups. Raises CgroupError if the hierarchy cannot be read."""
        if self.top is not None and self._only is not None:
            found = KubepodsScan(self._hierarchy, self.top).find_pod_cgroups(self._only, self._known_containers_by_id())
            if found or self._keeps_top:
                return found
        # locate kubepods again: the kubelet may start later, or restart with another driver or root
        uids = self.pods if self._only is None else (self._only,)
        top = self.top = locate_kubepods(self._hierarchy, self._root, uids, self.top)
        if top is None:
            return {}
        if self._only is not None:
            return KubepodsScan(self._hierarchy, top).find_pod_cgroups(self._only, self._known_containers_by_id())
        scan = KubepodsScan(self._hierarchy, top, self._scan, complete=self._query_runtime is not None)
        found = scan.find_all_cgroups(self._known_containers_by_id(), self._changed if self._trusts_nri else None)
        self._scan = scan
        self._changed = set()
        if self._query_runtime is None or self._trusts_nri or not self._should_query_runtime(scan):
            return found
        try:
            self._from_runtime, self._queried_at = self._query_runtime(), self._clock()
        except RuntimeCallError:
            # a runtime keeps its containers across a restart, so its last response stays valid
            self._unknown_since = {}
            return found
        return scan.find_all_cgroups(self._known_containers_by_id())

    def locate_pod(self, uid: str) -> PurePosixPath:
        """Return a pod's cgroup. This changes nothing, so any thread may call it. Raises CgroupError."""
        top = locate_kubepods(self._hierarchy, self._root, (uid,), self.top)
        group = _find_pod_cgroup(self._hierarchy, top, uid) if top is not None else None
        if group is None:
            raise CgroupGoneError(f"pod {uid}", "the pod has no cgroup")
        return group

    @contextmanager
    def restrict_to_pod(self, uid: str, *, may_be_absent: bool = False) -> Iterator[None]:
        """Make `find` return only the cgroups of one pod while the `with` block runs.

        Inside the block, `find` does not query the container runtime, which is blocked waiting for the agent.

        may_be_absent: the pod may have no cgroup, so its absence is no reason to search for another kubepods cgroup.
        """
        self._only, self._keeps_top = uid, may_be_absent
        self._changed.add(uid)
        try:
            yield
        finally:
            self._only, self._keeps_top = None, False

    @contextmanager
    def trust_nri(self, changed: Collection[str]) -> Iterator[None]:
        """If NRI reports all starts, make `find` list only new pods and those with these UIDs while the block runs."""
        self._changed.update(changed)
        self._trusts_nri = bool(self.list_announced())
        try:
            yield
        finally:
            self._trusts_nri = False

    def _known_containers_by_id(self) -> Instances:
        return {**self.listed, **self._from_runtime}

    def _should_query_runtime(self, scan: KubepodsScan) -> bool:
        """Return whether to query the container runtime.

        A query is needed if an unknown container appeared recently, or if the runtime's last response is too old.
        """
        now = self._clock()
        unknown = scan.container_ids() - self._known_containers_by_id().keys() - self.list_announced()
        self._unknown_since = {each: self._unknown_since.get(each, now) for each in unknown}
        young = any(now - since < _UNKNOWN_CONTAINER_SECONDS for since in self._unknown_since.values())
        return young or now - self._queried_at >= _REFRESH_SECONDS
