"""Keeps the granted CPU preferences of a pod's record, and its requested ones, up to date."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from agent.model.pod import Pod
from agent.model.state import Grants, PodRecord, Resize
from agent.policy.pods.cpu_preferences import (
    NO_PREFERENCES,
    granted_preferences,
    valid_preferences,
    with_granted,
    with_requests_of,
)
from agent.policy.reconcile.observation import DesiredPod


def grant_preferences(record: PodRecord, grants: Grants) -> PodRecord:
    """Return the record of a pod that has just got its first exclusive CPUs, or has none."""
    granted = valid_preferences(record.pod) if grants.cpu.held_by(record.pod.uid) else NO_PREFERENCES
    return _change_record(record, lambda pod: with_granted(pod, granted))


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
            desired, pod=pod, resize=_change_resize(desired.resize, lambda each: with_granted(each, granted))
        )
    return _change_record(record, lambda each: with_requests_of(each, pod)), desired


def _change_record(record: PodRecord, change: Callable[[Pod], Pod]) -> PodRecord:
    pod = change(record.pod)
    return record if pod is record.pod else replace(record, pod=pod, resize=_change_resize(record.resize, change))


def _change_resize(resize: Resize, change: Callable[[Pod], Pod]) -> Resize:
    return replace(
        resize, desired=resize.desired and change(resize.desired), actual=resize.actual and change(resize.actual)
    )
