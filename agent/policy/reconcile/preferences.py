"""Keeps the granted CPU preferences of a pod's record, and its requested ones, up to date."""

from __future__ import annotations

from dataclasses import replace

from agent.model.pod import CPU_PREFERENCES, Pod
from agent.model.state import Grants, PodRecord
from agent.policy.pods.cpu_preferences import (
    change_record,
    change_resize,
    granted_preferences,
    has_other_request,
    with_granted,
    with_requests_of,
)
from agent.policy.reconcile.observation import DesiredPod


def follow_preferences(record: PodRecord, desired: DesiredPod) -> tuple[PodRecord, DesiredPod]:
    """Copy the requested preferences to the record, and the granted ones to the desired pod, which a resize puts into the record.

    An unchanged value is returned as the same object.
    """
    if not record.pod.annotations and not desired.pod.annotations:
        return record, desired
    granted = granted_preferences(record.pod)
    pod = with_granted(desired.pod, granted)
    if pod is not desired.pod:
        desired = replace(
            desired, pod=pod, resize=change_resize(desired.resize, lambda each: with_granted(each, granted))
        )
    return change_record(record, lambda each: with_requests_of(each, pod)), desired


def has_new_preferences(pod: Pod, desired: Pod, grants: Grants) -> bool:
    """Return whether a pin's manifest has changed its preferences, or a rollback has dropped the granted ones."""
    can_be_granted = CPU_PREFERENCES in desired.annotations and bool(grants.cpu.held_by(pod.uid))
    is_edited = with_requests_of(pod, desired) is not pod
    return (is_edited or can_be_granted) and has_other_request(desired, granted_preferences(pod))
