"""Interference as JSON and as text, for `pinfold status`, the status page and `pinfold explain`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from agent.formats.safe_text import visible
from agent.formats.table import cpu_names
from agent.model.cpuset import CPUSet
from agent.policy.cgroups.interference import WHOLE_POD, Amounts, Level, Reading

MEASURES = Amounts._fields


def encode_reading(container: str, reading: Reading) -> dict[str, Any]:
    """Encode a reading. Shares are from 0 to 1, or null if unknown; `excess` names the one that makes it `disturbed`."""
    shares = {name: None if share is None else round(share, 4) for name, share in reading.shares._asdict().items()}
    return {
        "container": container,
        "cpus": str(reading.cpus),
        "level": str(reading.level),
        "excess": reading.excess,
        **shares,
        "windowSeconds": round(reading.seconds, 1),
        "reason": reading.reason,
    }


def percent(share: float | None) -> str:
    """Format a share, such as "17%" or "unknown"."""
    return "unknown" if share is None else f"{share:.0%}"


def summary(reading: Mapping[str, Any]) -> str:
    """Summarize an encoded reading: "quiet", "unknown", or its excess, such as "lost 17%"."""
    excess = reading["excess"]
    return f"{excess} {percent(reading[excess])}" if excess else str(reading["level"])


def describe_owner(reading: Mapping[str, Any]) -> str:
    """Say whose an encoded reading is, such as "container main on CPUs 2-3"."""
    who = "the whole pod" if reading["container"] == WHOLE_POD else f"container {reading['container']}"
    return f"{who} on {cpu_names(CPUSet.parse(reading['cpus']))}"


def details(reading: Mapping[str, Any]) -> str:
    """Describe all measures of an encoded reading, and why some are unknown."""
    if all(reading[name] is None for name in MEASURES):
        return f"{Level.UNKNOWN}: {reading['reason']}"
    shares = ", ".join(f"{name} {percent(reading[name])}" for name in MEASURES)
    why = f" ({reading['reason']})" if reading["reason"] else ""
    return f"{reading['level']} in the last {reading['windowSeconds']:.0f} s: {shares}{why}"


def with_readings(status: Mapping[str, Any]) -> Mapping[str, Any]:
    """Give each pod of a status the field `readings`: its entries of `interference` by container, its own one first."""
    by_pod: dict[str, dict[str, Mapping[str, Any]]] = {}
    for each in status.get("interference", ()):  # an agent of an earlier version has none
        by_pod.setdefault(each["uid"], {})[each["container"]] = each
    return {**status, "pods": [{**pod, "readings": by_pod.get(pod["uid"], {})} for pod in status["pods"]]}


def is_disturbed(pod: Mapping[str, Any]) -> bool:
    """Return whether a pod of `with_readings` or one of its containers is disturbed."""
    return any(reading["level"] == Level.DISTURBED for reading in pod.get("readings", {}).values())


def finding_lines(finding: Mapping[str, Any]) -> Iterator[str]:
    """Render one entry of the list `interference` of `pinfold explain -o json`."""
    lines = [f"  interference of {describe_owner(finding)}: {details(finding)}"]
    for cause in finding["causes"] or ():
        lines += [f"    cause: {cause['message']}", f"      remedy: {cause['remedy']}"]
    if finding["causes"] == []:
        lines.append("    no cause was found in a sample of one second")
    lines += [f"    not checked: {each}" for each in finding["notChecked"]]
    return map(visible, lines)
