"""Gives the chart's pods the CPU weight of a one-CPU request, without that request.

A request is free for other pods while a pod is replaced, so the replacement would preempt a workload or stay pending.
Without a request the pod has the lowest weight, and it hardly runs on a busy node. This module is therefore the first
that runs, and it imports nothing else.
"""

import os

_WEIGHTS = (("cpu.shares", 1024), ("cpu.weight", 39))  # what the kubelet sets for one CPU, on cgroup v1 and v2
_MAX_DEPTH = 6
_NO_PODS = (".scope", ".service", ".mount", ".socket")
_pod_cgroups: dict[tuple[str, str], str] = {}
_other_pod_uids: list[str] = []


def raise_own_cpu_weight(root: str = "/sys/fs/cgroup") -> None:
    """Raise the weight of this process's pod and of the Burstable class, if they are lower. Does nothing outside the chart.

    The kubelet resets the weight of the class whenever it starts a pod, and systemd both at a reload, so call it again then.
    """
    if own_uid := os.environ.get("PINFOLD_POD_UID"):
        for uid in (own_uid, *_other_pod_uids):
            _raise_pod_weight(root, uid)


def share_cpu_weight(pod_uids: frozenset[str], root: str = "/sys/fs/cgroup") -> None:
    """Treat these pods like this process's own, now and in each later call, instead of the previous ones."""
    _other_pod_uids[:] = pod_uids
    raise_own_cpu_weight(root)


def _raise_pod_weight(root: str, uid: str) -> None:
    if (root, uid) not in _pod_cgroups:
        _pod_cgroups[root, uid] = _find_pod_cgroup(f"{root}/cpu" if os.path.isdir(f"{root}/cpu") else root, uid)
    if pod := _pod_cgroups[root, uid]:
        _raise_weight(pod)
        if "burstable" in os.path.basename(parent := os.path.dirname(pod)):
            _raise_weight(parent)


def _find_pod_cgroup(root: str, uid: str) -> str:
    """Return the directory of a pod's cgroup, with either cgroup driver and any `cgroupRoot`; "" if there is none."""
    names, level = (f"pod{uid}", f"pod{uid.replace('-', '_')}.slice"), [root]
    for _ in range(_MAX_DEPTH):
        children = [(path, name) for path in level for name in _list_directories(path)]
        if found := next((f"{path}/{name}" for path, name in children if name.endswith(names)), ""):
            return found
        level = [f"{path}/{name}" for path, name in children if not name.endswith(_NO_PODS)]
    return ""


def _list_directories(path: str) -> list[str]:
    try:
        return [each.name for each in os.scandir(path) if each.is_dir(follow_symlinks=False)]
    except OSError:  # the cgroup was removed
        return []


def _raise_weight(cgroup: str) -> None:
    for name, weight in _WEIGHTS:
        try:
            with open(f"{cgroup}/{name}", "r+b", buffering=0) as file:
                if int(file.read(32)) < weight:
                    file.seek(0)
                    file.write(b"%d\n" % weight)
        except OSError, ValueError:  # the file of the other cgroup version, or no permission
            continue
