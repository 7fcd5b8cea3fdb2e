"""The heartbeat annotation of a NodeResourceTopology object, which distinguishes an idle agent from a dead one."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from math import ceil

from pinfold.support.parsing.fields import Field, FieldError
from pinfold.support.parsing.json_text import compact

HEARTBEAT = "pinfold.dev/heartbeat"
_GRACE_SECONDS = 30  # allows for retries and clock skew


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The agent's heartbeat: the time of its last update to the NodeResourceTopology object."""

    unix_seconds: float
    period_seconds: float  # the maximum time until the next update
    problems: tuple[str, ...] = ()  # why the other annotations may be outdated, although the agent is running
    pod_problem: str = ""  # why the annotations of pods may be outdated; the node's own object is not affected

    @property
    def max_age_seconds(self) -> float:
        """The age in seconds after which the heartbeat is stale: two update periods plus a grace period."""
        return 2 * self.period_seconds + _GRACE_SECONDS


def encode_heartbeat(heartbeat: Heartbeat) -> str:
    """Encode the value of the heartbeat annotation."""
    time = datetime.fromtimestamp(heartbeat.unix_seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    value = {"time": time, "periodSeconds": ceil(heartbeat.period_seconds), "problems": list(heartbeat.problems)}
    return compact(value | ({"podProblem": heartbeat.pod_problem} if heartbeat.pod_problem else {}))


def decode_heartbeat(text: str) -> Heartbeat:
    """Decode the value of the heartbeat annotation. Raises FieldError if it is invalid."""
    try:
        root = Field(json.loads(text))
        time = datetime.fromisoformat(root["time"].text()).timestamp()
    except (ValueError, RecursionError) as error:
        raise FieldError("", "is not JSON with an RFC 3339 time") from error
    problems = tuple(each.text() for each in root["problems"].elements())
    return Heartbeat(time, root["periodSeconds"].count(), problems, root.get("podProblem").text())
