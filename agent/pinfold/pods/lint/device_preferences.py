"""Advice for a pod that has both devices and CPU preferences.

The kubelet chooses devices first, and sees at most how many CPUs are free on each NUMA node, not which ones. So it can choose a
NUMA node that cannot meet the preferences although another can. Counting only some CPUs would turn other pods away.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace

from pinfold.model.devices import PodDevices
from pinfold.model.pod import CPU_PREFERENCES, ContainerKind, Pod
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.pods.lint.findings import LintFinding, LintSeverity
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.managers import Managers
from pinfold.policies.pods.cpu_preferences import (
    NO_PREFERENCES,
    CPUPreferences,
    granted_preferences,
    valid_preferences,
    with_requests_of,
)

_CAUSE = "devices are chosen without regard to CPU preferences"


def find_uncounted_preferences(
    wanted: CPUPreferences, managers: Managers | None = None, *, has_full_pcpus_only: bool = False
) -> CPUPreferences:
    """Return the preferences that a NUMA node with enough free CPUs can fail to meet.

    managers: those of the node, if it is known.
    has_full_pcpus_only: whether an unknown node has that option.
    """
    splits_cores = not has_full_pcpus_only
    has_several_caches = True
    if managers is not None:
        topology = managers.machine.topology
        if managers.cpu is None or not managers.aligned or len(topology.numa_masks) < 2:
            return NO_PREFERENCES
        splits_cores = not managers.cpu.options.full_pcpus_only and len(topology.core_masks) < topology.num_cpus
        has_several_caches = any(len(caches) > 1 for caches in topology.uncores_of.values())
    uncounted = CPUPreferences(core_type=wanted.core_type, one_l3=wanted.one_l3 and has_several_caches)
    if splits_cores:
        return replace(uncounted, whole_cores=wanted.whole_cores, one_thread=wanted.one_thread)
    return uncounted


def advise_on_rejection(
    managers: Managers,
    pod: Pod,
    devices: PodDevices | None,
    admit: Callable[[Pod, PodDevices | None], AdmissionResult],
) -> str:
    """Return the remedy for a rejected pod that fits without its preferences, and also away from its devices; else "".

    admit: runs a trial admission. It is called at most three times, and only for a pod with devices and preferences.
    """
    if devices is None or not devices.containers:
        return ""
    uncounted = find_uncounted_preferences(valid_preferences(pod), managers)
    if not uncounted or not admit(pod, None).admitted:
        return ""
    others = _without_whole_cores(uncounted)
    if uncounted.needs_whole_cores and admit(_with_preferences(pod, others), devices).admitted:
        return f"{_CAUSE}: {_describe_remedy(replace(uncounted, core_type='', one_l3=False))}"
    if others and admit(_with_preferences(pod, NO_PREFERENCES), devices).admitted:
        return f"{_CAUSE}: {_describe_remedy(uncounted)}"
    return ""


def add_misalignment_advice(managers: Managers, pod: Pod, misalignment: str) -> str:
    """Return the description of a pod's misaligned devices, with the remedy if its preferences can be the cause."""
    if not misalignment:
        return ""
    uncounted = find_uncounted_preferences(granted_preferences(pod) or valid_preferences(pod), managers)
    return f"{misalignment} ({_CAUSE}: {_describe_remedy(uncounted)})" if uncounted else misalignment


def lint_device_preferences(pod: Pod, gates: FeatureGates, uncounted: CPUPreferences) -> Iterator[LintFinding]:
    """Yield a note for a pod that has exclusive CPUs, preferences of which `uncounted` are not counted, and devices."""
    asked = exclusive_requests(pod, gates)
    if not uncounted or not (asked.cpus or asked.pod_cpus):
        return
    names = set()
    for container in pod.containers:
        for name, amount in container.resources.limits.items():
            if container.kind is not ContainerKind.INIT and "/" in name and name != CPU_TOKENS and amount.number > 0:
                names.add(name)
    if names:
        yield LintFinding(
            "device-preferences",
            LintSeverity.NOTE,
            "metadata.annotations",
            f"{_CAUSE}, so the pod can be unplaced, or misaligned with its {', '.join(sorted(names))}, "
            "although another NUMA node has room",
            _describe_remedy(uncounted),
        )


def _describe_remedy(uncounted: CPUPreferences) -> str:
    remove = f"remove {uncounted} from the pod's preferences"
    if _without_whole_cores(uncounted):
        return remove
    return f"set the CPU policy option full-pcpus-only for the node pool, or {remove}"


def _without_whole_cores(preferences: CPUPreferences) -> CPUPreferences:
    return replace(preferences, whole_cores=False, one_thread=frozenset())


def _with_preferences(pod: Pod, preferences: CPUPreferences) -> Pod:
    return with_requests_of(pod, replace(pod, annotations={CPU_PREFERENCES: str(preferences)}))
