"""The counts and the hours of one month."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache

import yaml

from benchmarks.month.node import Condition
from benchmarks.month.pods import Kind
from tests.docs.pages import ROOT

_HOURS = {"s": 1 / 3600, "m": 1 / 60, "h": 1}
_UNSEEN_HOURS = 5 / 3600  # Prometheus misses a gap as short as that between an evicted pod and its replacement


@cache
def read_alert_delays() -> Mapping[str, float]:
    """Return the `for` of each shipped alert, in hours."""
    delays = {}
    for group in yaml.safe_load((ROOT / "docs/monitoring/alerts.yaml").read_text())["groups"]:
        for rule in group["rules"]:
            if "alert" in rule:
                delay = rule.get("for", "0s")
                delays[rule["alert"]] = int(delay[:-1]) * _HOURS[delay[-1]]
    return delays


@dataclass
class Tally:
    """What has happened so far."""

    hours: float = 0.0
    requested_hours: float = 0.0  # weighted by how full the node was
    database_hours: float = 0.0
    pinned_database_hours: float = 0.0
    alert_hours: float = 0.0  # with at least one alert
    hours_by_alert: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    arrived: Counter[Kind] = field(default_factory=Counter)
    waited: Counter[Kind] = field(default_factory=Counter)  # the pods that could not start at once
    resizes: int = 0  # that the kubelet has accepted
    requested_resizes: Counter[Kind] = field(default_factory=Counter)
    restarts: Counter[Kind] = field(default_factory=Counter)  # evictions of running pods
    blocked_decreases: Counter[Kind] = field(default_factory=Counter)  # of memory; each ends in a restart
    evicted_pending: int = 0
    most_evictions: int = 0  # of running pods of one workload within a day, by the agents
    failed_jobs: int = 0
    outage_hours: float = 0.0  # summed over the workloads with several replicas, none of which runs
    longest_job_wait_hours: float = 0.0
    longest_marked_hours: float = 0.0  # of a running pod that an eviction could help
    down_database_hours: float = 0.0
    longest_down_hours: float = 0.0
    _true_since: Mapping[str, float] = frozendict()  # by alert

    @property
    def unpinned_database_hours(self) -> float:
        return max(self.database_hours - self.pinned_database_hours, 0.0)

    def add(self, condition: Condition, fullness: float, hours: float) -> None:
        """Count the next hours. An alert fires once its expression has been true for its `for`."""
        start, end = self.hours, self.hours + hours
        self.hours = end
        self.requested_hours += fullness * hours
        self.database_hours += condition.databases * hours
        self.pinned_database_hours += condition.pinned_databases * hours
        self.down_database_hours += condition.down_databases * hours
        if condition.down_hours is not None:
            self.longest_down_hours = max(self.longest_down_hours, condition.down_hours + hours)
        if condition.job_wait_hours is not None:
            self.longest_job_wait_hours = max(self.longest_job_wait_hours, condition.job_wait_hours + hours)
        if condition.marked_hours is not None:
            self.longest_marked_hours = max(self.longest_marked_hours, condition.marked_hours + hours)
        self.outage_hours += condition.outages * hours
        alerts = condition.alerts
        if hours < _UNSEEN_HOURS:
            alerts |= self._true_since.keys()
        self._true_since = {alert: self._true_since.get(alert, start) for alert in alerts}
        longest = 0.0
        for alert, since in self._true_since.items():
            firing = end - max(start, since + read_alert_delays()[alert])
            if firing > 0:
                self.hours_by_alert[alert] += firing
                longest = max(longest, firing)
        self.alert_hours += longest
