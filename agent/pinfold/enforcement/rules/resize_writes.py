"""Tells the kubelet's writes in a resize from drift.

A pinned pod shrinks to 500m. The kubelet sets the quota of the pod's cgroup, and the runtime that of the container. The runtime
or systemd also applies any cpuset that it has stored. The agent can read all that before a pod source reports the new size, so a
change that looks like a resize is judged only after `REPORT_SECONDS`. Every change is reverted at once, except a quota above
the pod's known sizes. That may be an increase, which the kubelet would not write again if the agent undid it and was then killed.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from pinfold.enforcement.rules.drift import KUBELET, Drift
from pinfold.enforcement.rules.kubelet_quotas import find_kubelet_quota
from pinfold.model.cgroup_names import CgroupKey, QOSCgroup
from pinfold.model.cgroup_settings import NO_LIMIT, Observed
from pinfold.model.state import PodRecord, ResizeState
from pinfold.policies.pods.source_kinds import KUBELET_SOURCES
from pinfold.policies.resize.state import same_sizes

REPORT_SECONDS = 10.0  # for a pod source to report a resize that the kubelet has applied
_ROUNDING_US = 1000  # systemd rounds a quota up to a whole percent


@dataclass(frozen=True, slots=True)
class DriftReview:
    """The outcome of `review_drift` for one pass over the cgroups."""

    pods: Mapping[str, PodRecord] = frozendict()  # as that pass knew them
    to_report: tuple[Drift, ...] = ()  # a cpuset that a resize has changed has the writer KUBELET
    # each with the time at which it is drift, unless its pod is resized by then
    undecided: tuple[tuple[Drift, float], ...] = ()


def review_drift(
    previous: DriftReview, found: Sequence[Drift], pods: Mapping[str, PodRecord], now_seconds: float
) -> DriftReview:
    """Judge the changes that a pass has found, and those that the previous pass has left undecided.

    A resize is recognized by the pod's record, and not only by the quota's value: systemd rounds a quota, and the agent may never
    see a size that lasts for a moment.
    """
    # The runtime applies the quota in every update, so a cpuset that changes without it is no sign of a resize.
    with_new_quota = {_get_uid(drift) for drift in found if drift.setting == "quota"}
    changes = [(drift, due_seconds) for drift, due_seconds in previous.undecided if _get_uid(drift) in pods]
    to_report = []
    for drift in found:
        record = pods.get(_get_uid(drift))
        if record is None or record.source not in KUBELET_SOURCES:
            to_report.append(drift)
        elif record.pod.uid in with_new_quota or record.resize.state is not ResizeState.NONE:
            changes.append((drift, now_seconds + REPORT_SECONDS))
        else:
            changes.append((drift, now_seconds))

    undecided = []
    for drift, due_seconds in changes:
        uid = _get_uid(drift)
        if _is_quota_for_size(drift, pods[uid]):
            continue
        if _has_resize_progressed(previous.pods.get(uid), pods[uid]):
            if drift.setting != "quota":
                to_report.append(replace(drift, writer=KUBELET))
        elif now_seconds < due_seconds:
            undecided.append((drift, due_seconds))
        else:
            to_report.append(drift)
    return DriftReview(pods, tuple(to_report), tuple(undecided))


def follow_unreported_increases(
    previous: Mapping[CgroupKey, float],
    found: Sequence[Drift],
    observed: Mapping[CgroupKey, Observed],
    pods: Mapping[str, PodRecord],
    now_seconds: float,
) -> dict[CgroupKey, float]:
    """Return the kubelet's cgroups that keep a quota above their known sizes, each with the time until which it stays.

    found, observed: what a pass has read. Other cgroups keep their entries in `previous`.
    """
    raised = {drift.key: now_seconds + REPORT_SECONDS for drift in found if drift.setting == "quota"}
    kept: dict[CgroupKey, float] = {}
    for key, due_seconds in {**raised, **previous}.items():
        if isinstance(key, QOSCgroup) or key.pod not in pods or pods[key.pod].source not in KUBELET_SOURCES:
            continue
        record = pods[key.pod]
        known_us = max(
            find_kubelet_quota(key, pod) or NO_LIMIT for pod in (record.pod, record.resize.actual or record.pod)
        )
        is_higher = key not in observed or (observed[key].quota_us or NO_LIMIT) >= known_us + _ROUNDING_US
        if is_higher and known_us != NO_LIMIT and now_seconds < due_seconds:
            kept[key] = due_seconds
    return kept


def _get_uid(drift: Drift) -> str:
    return "" if isinstance(drift.key, QOSCgroup) else drift.key.pod


def _is_quota_for_size(drift: Drift, record: PodRecord) -> bool:
    """Return whether the cgroup got the quota for the pod's allocated, desired or actual size."""
    if drift.setting != "quota" or isinstance(drift.key, QOSCgroup):
        return False
    sizes = filter(None, (record.pod, record.resize.desired, record.resize.actual))
    return any(drift.found == str(find_kubelet_quota(drift.key, pod)) for pod in sizes)


def _has_resize_progressed(before: PodRecord | None, after: PodRecord) -> bool:
    """Return whether a resize was requested, allocated or applied in between. Such a step follows each of its writes."""
    return before is not None and (before.resize != after.resize or not same_sizes(before.pod, after.pod))
