"""Keeps the granted CPU preferences of a pod's record, and its requested ones, up to date."""

from collections.abc import Collection
from dataclasses import replace

from pinfold.model.pod import CPU_PREFERENCES, LOAD_BALANCING, NO_FACTS, PREFER_ISOLATED, Pod
from pinfold.model.state import Grants, PodPhase, PodRecord
from pinfold.pods.desired import DesiredPod
from pinfold.policies.accepted_cpus import count_exclusive_cpus
from pinfold.policies.admission.earlier_pins import asks_for_what_it_lacks
from pinfold.policies.managers import Managers
from pinfold.policies.pods.cpu_preferences import (
    change_record,
    change_resize,
    granted_preferences,
    has_other_request,
    with_annotations_of,
    with_granted,
    with_requests_of,
)
from pinfold.policies.pods.host_workloads import is_host_workload

_POOL_ANNOTATIONS = (PREFER_ISOLATED, LOAD_BALANCING)  # they choose between ordinary and isolated CPUs


def follow_preferences(record: PodRecord, desired: DesiredPod) -> tuple[PodRecord, DesiredPod]:
    """Copy the requested preferences to the record, and the granted ones to the desired pod, which a resize puts into the record.

    An unchanged value is returned as the same object.
    """
    if not record.pod.annotations and not desired.pod.annotations and record.pod.facts == desired.pod.facts == NO_FACTS:
        return record, desired
    granted = granted_preferences(record.pod)
    pod = with_granted(desired.pod, granted)
    if pod is not desired.pod:
        desired = replace(
            desired, pod=pod, resize=change_resize(desired.resize, lambda each: with_granted(each, granted))
        )
    if record.unplaced is not None:
        record = change_record(record, lambda each: with_annotations_of(each, pod, _POOL_ANNOTATIONS))
    return change_record(record, lambda each: with_requests_of(each, pod)), desired


def needs_new_cpus(
    managers: Managers, grants: Grants, record: PodRecord, desired: Pod, given: Collection[str] = ()
) -> bool:
    """Return whether the CPUs and memory for a pin's manifest are chosen as for a new pod. Other pods keep theirs.

    given: the resources that a running `pinfold pin` was given for this pin.
    """
    if not is_host_workload(record.pod.uid):
        return False
    return (
        has_new_preferences(record.pod, desired, grants)
        or leaves_shared_pool(managers, grants, record, desired)
        or asks_for_what_it_lacks(managers, grants, record, desired, given)
    )


def leaves_shared_pool(managers: Managers, grants: Grants, record: PodRecord, desired: Pod) -> bool:
    """Return whether a pin asks for its first exclusive CPUs, and may have them because it has never started."""
    if record.phase is not PodPhase.ADMITTED or grants.cpu.held_by(record.pod.uid):
        return False
    return not count_exclusive_cpus(managers, record.pod) and bool(count_exclusive_cpus(managers, desired))


def has_new_preferences(pod: Pod, desired: Pod, grants: Grants) -> bool:
    """Return whether a pin's manifest has changed its preferences, or a rollback has dropped the granted ones."""
    can_be_granted = CPU_PREFERENCES in desired.annotations and bool(grants.cpu.held_by(pod.uid))
    is_edited = with_requests_of(pod, desired) is not pod
    return (is_edited or can_be_granted) and has_other_request(desired, granted_preferences(pod))
