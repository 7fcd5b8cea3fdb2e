"""The deliberate differences between a node with the static kubelet and a node with pinfold."""

import re
from collections.abc import Mapping
from itertools import pairwise

from tests.twin.allowances import allowed_reductions, in_kernel
from tests.twin.compare import Allowed, Difference, Snapshot, differences, unexplained
from tests.twin.shapes import Shape, is_ordinary_init

CPUS = ("cpuset.cpus", "cpuset.cpus.effective", "cpuset.effective_cpus", "task CPUs")
NODES = ("cpuset.mems", "cpuset.mems.effective", "cpuset.effective_mems", "task NUMA nodes")
QUOTAS = ("cpu.max", "cpu.cfs_quota_us")
RELEASED = ("release", "release without an agent", "uninstall")


def _is_pod_or_sandbox(difference: Difference) -> bool:
    return re.fullmatch("[^/]+(/sandbox)?", difference.subject) is not None


ALLOWED = (
    *(Allowed("parent-cpusets", "*", setting, _is_pod_or_sandbox) for setting in CPUS),
    *(Allowed("release", "*", setting, lambda each: each.step in RELEASED) for setting in (*CPUS, *NODES)),
    *(Allowed("release", "guaranteed*", setting, lambda each: each.step in RELEASED) for setting in QUOTAS),
)


def allow_inherited_cpus(online: str) -> Allowed:
    """On cgroup v2, a container may have no cpuset, or one with all CPUs. Its effective CPUs are still compared."""
    return Allowed("inherited-cpus", "*/*", "cpuset.cpus", lambda difference: difference.pinfold in ("", online))


def compare_allowances(shape: Shape, kubelet: Snapshot, pinfold: Snapshot) -> list[str]:
    """Describe the CPU time and memory that the containers of the pod "shape" have lost or gained under pinfold.

    The kubelet is older than 1.36, so it pins no pod with pod-level resources.
    """
    allowances = (in_kernel(shape, snapshot, "shape") for snapshot in (kubelet, pinfold))
    allowed = allowed_reductions(shape, "pod-level-by-default")
    if _has_exclusive_init_container(shape):
        allowed.append(
            Allowed("finished-init-cpus", "*", "CPU time", lambda each: int(each.pinfold) > int(each.baseline))
        )
    return unexplained(f"the start of {shape}", *allowances, allowed)


def _has_exclusive_init_container(shape: Shape) -> bool:
    return any(each["name"] == "main" and is_ordinary_init(shape, each) for each in shape["initContainers"])


def _is_lowered_to_one_cpu(difference: Difference) -> bool:
    """On a node with two CPUs, an exclusive CPU leaves less than that minimum of any pod's limit."""
    return difference.pinfold == "100000" and difference.baseline.isdecimal() and int(difference.baseline) > 100_000


def compare_shape(shape: Shape, kubelet: Snapshot, pinfold: Snapshot) -> list[str]:
    """Like `compare_allowances`, but also compare every other setting."""
    allowed = list(ALLOWED)
    if _has_exclusive_init_container(shape):
        allowed += [Allowed("finished-init-cpus", "shape/*", setting) for setting in CPUS]
        allowed.append(Allowed("quota-after-init", "shape", "cpu.cfs_quota_us", lambda each: each.baseline == "-1"))
    if "resources" in shape:
        allowed += [Allowed("pod-level-by-default", "shape*", setting) for setting in (*CPUS, *NODES)]
        allowed.append(Allowed("pod-level-quota", "shape*", "cpu.cfs_quota_us", lambda each: each.pinfold == "-1"))
        allowed.append(Allowed("pod-limit-in-container-scope", "shape/*", "cpu.cfs_quota_us", _is_lowered_to_one_cpu))
    return compare_allowances(shape, kubelet, pinfold) + unexplained(f"the start of {shape}", kubelet, pinfold, allowed)


def side_effects(snapshots: Mapping[str, Snapshot], step: str) -> list[str]:
    """Describe what a step changed in the cgroups that existed before it, other than cpusets and quotas."""
    ((before, after),) = ((snapshots[one], snapshots[two]) for one, two in pairwise(snapshots) if two == step)
    return [
        f"{step} changed {each.setting} of {each.subject} from {each.baseline!r} to {each.pinfold!r}"
        for each in differences(step, before, {subject: after.get(subject, {}) for subject in before})
        if each.setting not in (*CPUS, *NODES, *QUOTAS) or (each.setting in QUOTAS and "guaranteed" not in each.subject)
    ]
