"""Encodes CPU interference measurements for `pinfold status` and `pinfold explain`."""

from typing import Literal, cast

from pinfold.enforcement.rules.interference import InterferenceReading
from pinfold.model.status_keys import Measure, Measurement


def encode_measurement(container: str, measurement: InterferenceReading) -> Measurement:
    """Encode a container's CPU interference measurement as JSON.

    Each metric is a fraction from 0 to 1, or null if unknown. The `excess` field names the metric that exceeds its threshold.
    """
    lost, others, steal = (None if share is None else round(share, 4) for share in measurement.shares)
    return {
        "container": container,
        "cpus": str(measurement.cpus),
        "level": str(measurement.level),
        "excess": cast('Literal[Measure, ""]', measurement.measure_over_threshold),
        "lost": lost,
        "others": others,
        "steal": steal,
        "windowSeconds": round(measurement.seconds, 1),
        "reason": measurement.reason,
    }
