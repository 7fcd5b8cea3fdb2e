"""Formats CPU interference measurements as JSON and text for `pinfold status`, the status page and `pinfold explain`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from agent.formats.safe_text import visible
from agent.model.cpuset import CPUSet
from agent.model.plurals import format_cpus
from agent.policy.cgroups.interference import WHOLE_POD, InterferenceLevel, InterferenceMeasures, InterferenceReading

MEASURES = InterferenceMeasures._fields


def encode_measurement(container: str, reading: InterferenceReading) -> dict[str, Any]:
    """Encode a container's CPU interference measurement as JSON.

    Each share is a fraction from 0 to 1, or null if unknown. `measure_over_threshold` names the share that exceeds its threshold.
    """
    shares = {name: None if share is None else round(share, 4) for name, share in reading.shares._asdict().items()}
    return {
        "container": container,
        "cpus": str(reading.cpus),
        "level": str(reading.level),
        "excess": reading.measure_over_threshold,
        **shares,
        "windowSeconds": round(reading.seconds, 1),
        "reason": reading.reason,
    }


def format_percent(share: float | None) -> str:
    """Format a fraction as a percentage, such as "17%", or as "unknown" if it is None."""
    return "unknown" if share is None else f"{share:.0%}"


def summarize_measurement(reading: Mapping[str, Any]) -> str:
    """Return a short label for a CPU interference measurement.

    The label is "quiet", "unknown", or the metric that exceeds its threshold, such as "lost 17%".
    """
    excess = reading["excess"]
    return f"{excess} {format_percent(reading[excess])}" if excess else str(reading["level"])


def describe_measured_container(reading: Mapping[str, Any]) -> str:
    """Describe the container or pod whose interference was measured, such as "container main on CPUs 2-3"."""
    who = "the whole pod" if reading["container"] == WHOLE_POD else f"container {reading['container']}"
    return f"{who} on {format_cpus(CPUSet.parse(reading['cpus']))}"


def describe_measurement(reading: Mapping[str, Any]) -> str:
    """Describe all metrics of a CPU interference measurement. If some are unknown, include the reason."""
    if all(reading[name] is None for name in MEASURES):
        return f"{InterferenceLevel.UNKNOWN}: {reading['reason']}"
    shares = ", ".join(f"{name} {format_percent(reading[name])}" for name in MEASURES)
    why = f" ({reading['reason']})" if reading["reason"] else ""
    return f"{reading['level']} in the last {reading['windowSeconds']:.0f} s: {shares}{why}"


def attach_measurements_to_pods(status: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the node status with each pod's interference measurements added as `readings`, keyed by container.

    The pod-level measurement comes first.
    """
    by_pod: dict[str, dict[str, Mapping[str, Any]]] = {}
    for each in status.get("interference", ()):  # absent in the status of older agents
        by_pod.setdefault(each["uid"], {})[each["container"]] = each
    return {**status, "pods": [{**pod, "readings": by_pod.get(pod["uid"], {})} for pod in status["pods"]]}


def has_interference(pod: Mapping[str, Any]) -> bool:
    """Return whether a pod or any of its containers suffers CPU interference.

    pod: a status entry from `attach_measurements_to_pods`.
    """
    return any(reading["level"] == InterferenceLevel.DISTURBED for reading in pod.get("readings", {}).values())


def render_finding(finding: Mapping[str, Any]) -> Iterator[str]:
    """Render one entry of the `interference` list of `pinfold explain -o json` as text lines."""
    lines = [f"  interference for {describe_measured_container(finding)}: {describe_measurement(finding)}"]
    for cause in finding["causes"] or ():
        lines += [f"    cause: {cause['message']}", f"      remedy: {cause['remedy']}"]
    if finding["causes"] == []:
        lines.append("    no cause found in a one-second sample")
    lines += [f"    not checked: {each}" for each in finding["notChecked"]]
    return map(visible, lines)
