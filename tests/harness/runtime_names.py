"""Builds container cgroup names as containerd and CRI-O do. `pinfold.model.cgroup_names` parses them."""

from enum import StrEnum

from pinfold.model.cgroup_names import Driver


class Runtime(StrEnum):
    """The container runtime, which determines the name of a container's cgroup."""

    CONTAINERD = "containerd"
    CRIO = "cri-o"


def container_leaf(driver: Driver, runtime: Runtime, container_id: str) -> str:
    """Return the last component of a container's cgroup path.

    container_id: 64 hex digits, as the runtime reports it.
    """
    match driver, runtime:
        case Driver.SYSTEMD, Runtime.CONTAINERD:
            return f"cri-containerd-{container_id}.scope"
        case Driver.SYSTEMD, _:
            return f"crio-{container_id}.scope"
        case _, Runtime.CONTAINERD:
            return container_id
        case _:
            return f"crio-{container_id}"
