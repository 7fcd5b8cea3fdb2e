"""The paths of the cgroups that a kubelet creates."""

from pathlib import PurePosixPath

from pinfold.model.cgroup_names import Driver, KubepodsCgroup
from pinfold.model.pod import QOSClass


def qos_cgroup(driver: Driver, qos: QOSClass, cgroup_root: str = "/") -> PurePosixPath:
    """Return the cgroup path of a QoS class, for a kubelet with this cgroup driver and `cgroupRoot`."""
    return KubepodsCgroup.from_cgroup_root(driver, cgroup_root).qos_cgroup_path(qos)


def pod_cgroup(driver: Driver, qos: QOSClass, uid: str, cgroup_root: str = "/") -> PurePosixPath:
    """Return the cgroup path of a pod, for a kubelet with this cgroup driver and `cgroupRoot`."""
    return KubepodsCgroup.from_cgroup_root(driver, cgroup_root).pod_cgroup_path(qos, uid)
