"""The hints that need no trial admission, for the reconcile loop. They refer to `pinfold explain` for what would fit."""

from dataclasses import replace

from pinfold.model.device_counts import select_devices
from pinfold.model.devices import PodDevices
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.rejection import AllocationError, SMTAlignmentError
from pinfold.policies.topologymanager.devices import describe_devices


def refer_to_explain(argument: str) -> str:
    """Return the hint that stands in for a search. `argument` names the pod or its manifest."""
    return f"run `pinfold explain {argument}` on the node to see what would fit"


def with_referral(rejected: AdmissionResult, argument: str, devices: PodDevices | None = None) -> AdmissionResult:
    """Return the rejection with a hint that offers no size, because none has been tried."""
    parts = name_devices(rejected, devices)
    if depends_on_size(rejected):
        parts += [hint_without_size(rejected), refer_to_explain(argument)]
    else:
        parts.append(rejected.hint)
    return replace(rejected, hint="; ".join(filter(None, parts)))


def depends_on_size(rejected: AdmissionResult) -> bool:
    """Return whether the pod may be admitted with another size, or beside fewer pods."""
    if rejected.shortage is not None:
        return True
    return bool(rejected.failed_manager) and rejected.reason in (AllocationError.reason, SMTAlignmentError.reason)


def hint_without_size(rejected: AdmissionResult) -> str:
    """Return the failed check's own hint, unless it is about the size. That check does not know what later ones allow."""
    return "" if rejected.shortage is not None or rejected.reason == SMTAlignmentError.reason else rejected.hint


def name_devices(rejected: AdmissionResult, devices: PodDevices | None) -> list[str]:
    """Describe the NUMA-local devices of each container, if the pod was rejected because it cannot be aligned."""
    if devices is None or rejected.reason != "TopologyAffinityError":
        return []
    return [
        f"container {name} has {describe_devices(resource, near)}"
        for name, held in sorted(devices.containers.items())
        for resource, masks in sorted(held.items())
        if (near := select_devices(masks, -1))
    ]
