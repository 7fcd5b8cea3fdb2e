"""Evaluates all alert rules on the scrapes of a real agent (`node_history`), with simulated timestamps."""

import json
import re
from dataclasses import replace

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.harness.problems import CannotRunError
from benchmarks.large_node.namespaces import LOG, run_in_namespaces
from benchmarks.large_node.options import SMALL, Options
from tests.docs.alert_rules import AGENT, MONITORING, alerts, assert_accepted, format_series
from tests.docs.node_history import FOREIGN_WRITES, SCRAPES, record_history

pytestmark = pytest.mark.real
HEALTHY = ("starts", "agent down", "resizes", "outage", "recovery")
GAP_BUCKETS = "pinfold_isolation_gap_seconds_bucket"
QUIET_MINUTES = 70  # longer than any rule's range or `for`


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    directory = tmp_path_factory.mktemp("history")
    try:  # with the longest wait, so that a busy machine causes no late start
        run_in_namespaces(record_history, Options(replace(SMALL, irqs=2), wait_seconds=10), directory)
    except CannotRunError as reason:
        pytest.skip(str(reason))
    return directory


@pytest.fixture(scope="module")
def phases(directory):
    """Return the scrapes of each phase, as the values of the series that the rules use."""
    used = set(re.findall(r"\w+", " ".join(rule["expr"] for rule in alerts())))

    def parse(text):
        values = {format_series("up", AGENT): int(text is not None)}
        lines = [line for line in (text or "").splitlines() if re.match(r"\w*", line)[0] in used]
        samples = [each for family in text_string_to_metric_families("\n".join(lines)) for each in family.samples]
        updates = max((each.value for each in samples if each.name == GAP_BUCKETS), default=0)
        for name, labels, value, *_ in samples:
            # The durations depend on the test machine's load, so every cgroup update counts as fast.
            values[format_series(name, AGENT | labels)] = updates if name == GAP_BUCKETS else value
        return values

    return {name: list(map(parse, texts)) for name, texts in json.loads((directory / SCRAPES).read_text()).items()}


def assert_fired(expected, scrapes, directory):
    """Assert which alerts fire at any time, if these scrapes are a minute apart and the last one then repeats."""
    scrapes = scrapes + scrapes[-1:] * QUIET_MINUTES
    series = [
        {"series": name, "values": " ".join(str(scrape.get(name, "stale")) for scrape in scrapes)}
        for name in sorted(set().union(*scrapes))
    ]
    check = {
        "expr": 'group by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))',
        "eval_time": f"{len(scrapes) - 1}m",
        "exp_samples": [{"labels": format_series("", {"alertname": name}), "value": 1} for name in expected],
    }
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    path = directory / "test.yaml"
    path.write_text(yaml.safe_dump({"rule_files": [str(MONITORING / "alerts.yaml")], "tests": [test]}))
    assert_accepted("test", "rules", path)


def count_repairs(scrape):
    return sum(value for name, value in scrape.items() if name.startswith("pinfold_drift_repairs_total"))


def test_healthy_history_raises_no_alert(phases, tmp_path):
    assert_fired([], [scrape for name in HEALTHY for scrape in phases[name]], tmp_path)


def test_only_the_writes_of_another_program_are_counted_and_warned_about(phases, directory):
    counts = [count_repairs(phases[name][-1]) for name in ("recovery", "foreign quotas", "foreign cpusets")]
    assert counts == [0, FOREIGN_WRITES, 2 * FOREIGN_WRITES]
    lines = [line for line in (directory / LOG).read_text().splitlines() if "drift repaired" in line]
    assert sum("quota" in line for line in lines) == FOREIGN_WRITES
    assert sum('"warning"' in line for line in lines) == 2 * FOREIGN_WRITES


@pytest.mark.parametrize(("before", "fault"), [("recovery", "foreign quotas"), ("foreign quotas", "foreign cpusets")])
def test_program_that_keeps_writing_cgroups_raises_an_alert(phases, tmp_path, before, fault):
    assert_fired(["PinfoldDriftAgain"], phases[before] + phases[fault], tmp_path)


def test_outage_that_lasts_raises_alerts(phases, tmp_path):
    expected = ["PinfoldNotReady", "PinfoldProblems", "PinfoldReportsFail", "PinfoldSourceSilent"]
    assert_fired(expected, phases["resizes"] + phases["outage"], tmp_path)
