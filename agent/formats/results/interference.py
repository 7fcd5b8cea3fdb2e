"""Encodes CPU interference measurements for `pinfold status` and `pinfold explain`."""

from __future__ import annotations

from typing import Any

from agent.policy.cgroups.interference import InterferenceReading


def encode_measurement(container: str, measurement: InterferenceReading) -> dict[str, Any]:
    """Encode a container's CPU interference measurement as JSON.

    Each metric is a fraction from 0 to 1, or null if unknown. The `excess` field names the metric that exceeds its threshold.
    """
    shares = {name: None if share is None else round(share, 4) for name, share in measurement.shares._asdict().items()}
    return {
        "container": container,
        "cpus": str(measurement.cpus),
        "level": str(measurement.level),
        "excess": measurement.measure_over_threshold,
        **shares,
        "windowSeconds": round(measurement.seconds, 1),
        "reason": measurement.reason,
    }
