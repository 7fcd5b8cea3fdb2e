"""Formats CPU interference measurements as text for `pinfold status`, the status page and `pinfold explain`."""

from collections.abc import Iterator, Mapping
from typing import Any, cast

from pinfold.model.cpuset import CPUSet
from pinfold.model.status_keys import InterferenceEntry, Measure, Measurement, PodEntry, Status
from pinfold.model.text.plurals import format_cpus
from pinfold.model.text.safe_text import visible

MEASURES: tuple[Measure, ...] = ("lost", "others", "steal")


def format_percent(fraction: float | None) -> str:
    """Format a fraction as a percentage, such as "17%", or as "unknown" if it is None."""
    return "unknown" if fraction is None else f"{fraction:.0%}"


def summarize_measurement(measurement: Measurement) -> str:
    """Return a short label for a CPU interference measurement.

    The label is "quiet", "unknown", or the metric that exceeds its threshold, such as "lost 17%".
    """
    excess = measurement["excess"]
    return f"{excess} {format_percent(measurement[excess])}" if excess else measurement["level"]


def describe_measured_container(measurement: Measurement) -> str:
    """Describe the container or pod whose interference was measured, such as "container main on CPUs 2-3"."""
    who = f"container {measurement['container']}" if measurement["container"] else "the whole pod"
    return f"{who} on {format_cpus(CPUSet.parse(measurement['cpus']))}"


def describe_measurement(measurement: Measurement) -> str:
    """Describe all metrics of a CPU interference measurement. If some are unknown, include the reason."""
    if all(measurement[name] is None for name in MEASURES):
        return f"unknown: {measurement['reason']}"
    shares = ", ".join(f"{name} {format_percent(measurement[name])}" for name in MEASURES)
    why = f" ({measurement['reason']})" if measurement["reason"] else ""
    return f"{measurement['level']} in the last {measurement['windowSeconds']:.0f} s: {shares}{why}"


def attach_measurements_to_pods(status: Status) -> Status:
    """Return the node status with each pod's interference measurements added as `readings`, keyed by container.

    For each pod, the pod-level measurement precedes those of its containers.
    """
    by_pod: dict[str, dict[str, InterferenceEntry]] = {}
    for each in status["interference"]:
        by_pod.setdefault(each["uid"], {})[each["container"]] = each
    return {**status, "pods": [{**pod, "readings": by_pod.get(pod["uid"], {})} for pod in status["pods"]]}


def has_interference(pod: PodEntry) -> bool:
    """Return whether a pod or any of its containers suffers CPU interference.

    pod: a status entry from `attach_measurements_to_pods`.
    """
    return any(reading["level"] == "disturbed" for reading in pod.get("readings", {}).values())


def render_finding(finding: Mapping[str, Any]) -> Iterator[str]:
    """Render one entry of the `interference` list of `pinfold explain -o json` as text lines."""
    measurement = cast("Measurement", finding)
    lines = [f"  interference for {describe_measured_container(measurement)}: {describe_measurement(measurement)}"]
    for cause in finding["causes"] or ():
        lines += [f"    cause: {cause['message']}", f"      remedy: {cause['remedy']}"]
    if finding["causes"] == []:
        lines.append("    no cause found in a one-second sample")
    lines += [f"    not checked: {each}" for each in finding["notChecked"]]
    return map(visible, lines)
