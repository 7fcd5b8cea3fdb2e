"""Finds the cgroups that a kubelet and its runtime made, by the names of both drivers, containerd and CRI-O.

A cgroup's name says a pod's UID and a container's id; which container has that id the runtime or the pod's status says.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import PurePosixPath

from agent.model.pod import QOSClass
from agent.node.cgroups.errors import CgroupGoneError, RuntimeCallError
from agent.node.cgroups.hierarchy import Hierarchy
from agent.policy.cgroups.names import (
    CgroupKey,
    CgroupNameError,
    ContainerCgroup,
    Driver,
    PodCgroup,
    QOSCgroup,
    parse_cgroup,
    pod_cgroup,
    qos_cgroup,
)

_CLASSES = (QOSClass.GUARANTEED, QOSClass.BURSTABLE, QOSClass.BEST_EFFORT)


def detect_driver(hierarchy: Hierarchy, cgroup_root: str = "/") -> Driver | None:
    """The driver whose kubepods cgroup exists; None where no kubelet has made one."""
    for driver in Driver:
        if hierarchy.exists(qos_cgroup(driver, QOSClass.GUARANTEED, cgroup_root)):
            return driver
    return None


def find_kubepods(
    hierarchy: Hierarchy, driver: Driver, ids: Mapping[str, ContainerCgroup], cgroup_root: str = "/"
) -> Mapping[CgroupKey, PurePosixPath]:
    """Every QoS and pod cgroup, and the container cgroups whose id is in `ids` (id -> container).

    Both instances of a container that restarts are found, each with its id as `instance`. Containers of unknown ids are left
    out: the pause container, and ones that the runtime does not list yet. Raises CgroupError where the hierarchy cannot be
    read.
    """
    found: dict[CgroupKey, PurePosixPath] = {}
    for qos in _CLASSES:
        parent = qos_cgroup(driver, qos, cgroup_root)
        if qos is not QOSClass.GUARANTEED and hierarchy.exists(parent):
            found[QOSCgroup(qos)] = parent
        for name in _names(hierarchy, parent):
            pod = parse_cgroup(parent / name)
            if pod is None or not pod.uid or pod.qos is not qos:
                continue
            found[PodCgroup(pod.uid)] = parent / name
            found.update(_containers(hierarchy, parent / name, ids))
    return found


def find_pod(
    hierarchy: Hierarchy, driver: Driver, uid: str, ids: Mapping[str, ContainerCgroup], cgroup_root: str = "/"
) -> Mapping[CgroupKey, PurePosixPath]:
    """Return the part of `find_kubepods` that belongs to one pod, without reading the others."""
    for qos in _CLASSES:
        with contextlib.suppress(CgroupNameError):  # no kubelet makes a cgroup for such a UID
            if hierarchy.exists(group := pod_cgroup(driver, qos, uid, cgroup_root)):
                return {PodCgroup(uid): group, **_containers(hierarchy, group, ids)}
    return {}


def strange_ids(
    hierarchy: Hierarchy, found: Mapping[CgroupKey, PurePosixPath], ids: Mapping[str, ContainerCgroup]
) -> frozenset[str]:
    """The containers of the pods that `find_kubepods` has found whose id is not in `ids`."""
    pods = (group for key, group in found.items() if isinstance(key, PodCgroup))
    parsed = (parse_cgroup(pod / name) for pod in pods for name in _names(hierarchy, pod))
    return frozenset(each.container_id for each in parsed if each is not None and each.container_id) - ids.keys()


def pod_processes(hierarchy: Hierarchy, uid: str, cgroup_root: str = "/") -> tuple[int, ...]:
    """The processes of a kubelet's pod, those of the pause container included. Raises CgroupError."""
    driver = detect_driver(hierarchy, cgroup_root)
    if driver is None:
        return ()
    try:
        groups = [pod_cgroup(driver, qos, uid, cgroup_root) for qos in _CLASSES]
    except CgroupNameError:
        return ()  # a UID out of a file that a person wrote, of which no kubelet makes a cgroup
    for group in groups:
        with contextlib.suppress(CgroupGoneError):  # of another class
            return hierarchy.processes(group)
    return ()


def _containers(
    hierarchy: Hierarchy, pod: PurePosixPath, ids: Mapping[str, ContainerCgroup]
) -> dict[CgroupKey, PurePosixPath]:
    found: dict[CgroupKey, PurePosixPath] = {}
    for name in _names(hierarchy, pod):
        parsed = parse_cgroup(pod / name)
        if parsed is not None and parsed.container_id in ids:
            found[replace(ids[parsed.container_id], instance=parsed.container_id)] = pod / name
    return found


def _names(hierarchy: Hierarchy, group: PurePosixPath) -> list[str]:
    try:
        return hierarchy.children(group)
    except CgroupGoneError:
        return []  # a pod that went away meanwhile


Instances = Mapping[str, ContainerCgroup]
_YOUNG_SECONDS = 60.0  # a runtime may make a container's cgroup some time before it lists the container (CRI-O does)
_AGAIN_SECONDS = 600.0  # what has exited and left its cgroup behind is known for no longer


class KubeletCgroups:
    """The cgroups of a kubelet's pods, for as long as a pod source or the runtime says whose containers they are.

    cgroup_root: the kubelet's `cgroupRoot`. ask: container id -> container as the runtime says; None where it is not asked.
    listed: the same as the pods' statuses say, set by the loop before every turn. clock: seconds, monotonic.

    The runtime is asked only while there are containers that no pod source lists; pause containers stay so, and are not asked
    about for long. A call every ten seconds costs gRPC's threads some dozens of wake-ups each time.
    """

    def __init__(
        self,
        hierarchy: Hierarchy,
        cgroup_root: str = "/",
        ask: Callable[[], Instances] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._hierarchy = hierarchy
        self._root = cgroup_root
        self._ask = ask
        self._clock = clock
        self._only: str | None = None
        self._answered: Instances = {}
        self._answered_at = -math.inf
        self._strangers: Mapping[str, float] = {}  # id -> when the runtime was first asked about it, and answered
        self.listed: Instances = {}

    def find(self) -> Mapping[CgroupKey, PurePosixPath]:
        """QoS, pod and known container cgroups. Raises CgroupError where the hierarchy cannot be read."""
        driver = detect_driver(self._hierarchy, self._root)  # anew: a kubelet may come later, or with the other driver
        if driver is None:
            return {}
        if self._only is not None:
            return find_pod(self._hierarchy, driver, self._only, self._known(), self._root)
        found = find_kubepods(self._hierarchy, driver, self._known(), self._root)
        if self._ask is None or not self._to_ask(found):
            return found
        try:
            self._answered, self._answered_at = self._ask(), self._clock()
        except RuntimeCallError:
            # one that restarts has the same containers afterwards; what it said before holds until it answers again
            self._strangers = {}
            return found
        return find_kubepods(self._hierarchy, driver, self._known(), self._root)

    @contextmanager
    def only(self, uid: str) -> Iterator[None]:
        """Make `find` look for one pod and not call the runtime, which is waiting for the agent."""
        self._only = uid
        try:
            yield
        finally:
            self._only = None

    def _known(self) -> Instances:
        return {**self.listed, **self._answered}

    def _to_ask(self, found: Mapping[CgroupKey, PurePosixPath]) -> bool:
        """Whether there is a container that the runtime has not been asked about for long enough, or its answer is old."""
        now = self._clock()
        strangers = strange_ids(self._hierarchy, found, self._known())
        self._strangers = {each: self._strangers.get(each, now) for each in strangers}
        young = any(now - since < _YOUNG_SECONDS for since in self._strangers.values())
        return young or now - self._answered_at >= _AGAIN_SECONDS
