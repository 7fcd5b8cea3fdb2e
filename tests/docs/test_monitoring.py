"""Checks the dashboard, the alert rules and the metrics reference against real scrapes of the agent and the accountant."""

import json
import re
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES, QueueMetrics
from pinfold.parts.scheduler.cluster import LiveCluster
from pinfold.parts.scheduler.metrics import ExtenderMetrics
from pinfold.reconcile.startup_taint import STARTUP_TAINT
from pinfold.status.series import Counters
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.servers.routes import Request
from release.reference.metrics import Family, parse
from tests.daemon.metered_node import metered
from tests.docs.alert_rules import AGENT, MONITORING, alerts, assert_accepted, format_series, promtool
from tests.docs.pages import PAGES, ROOT, fenced
from tests.docs.pages import name as page_name
from tests.harness.agents import PATIENCE_SECONDS, pod_text, running
from tests.harness.ports import reserve_port
from tests.parts.queues.accountant.clusters import Clock, report, service

_SERIES = re.compile(r"\b((?:pinfold|kubelet|resource_manager|process)_\w+)(?:\{([^}]*)\})?")
_LABEL = re.compile(r"(\w+)\s*(?:=~|!~|!=|=)")
_GROUPED = re.compile(r"\bby \(([^)]*)\)")
_FROM_PROMETHEUS = {"instance", "job", "node", "le"}


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the metrics of an agent that has admitted one pod and rejected another."""
    port = reserve_port()
    upstream = {"upstream": {"socket": "/nowhere/kubelet.sock"}}
    with running(tmp_path_factory.mktemp("agent"), http={"port": port}) as agent:
        agent.stop()
        agent.config["podResources"] = {"socket": str(agent.socket), **upstream}
        agent.config |= {"memoryManagerPolicy": "Static", "kubeReserved": {"memory": "1Gi"}}
        agent.config |= {"reservedMemory": [{"numaNode": 0, "limits": {"memory": "1124Mi"}}]}
        agent.start()
        agent.manifest("a", pod_text("a", "4"))
        agent.manifest("b", pod_text("b", "40"))
        agent.until(lambda status: len(status["pods"]) == len(status["refused"]) == 1)
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=PATIENCE_SECONDS) as answer:
            text: str = answer.read().decode()
            return text


@pytest.fixture(scope="module")
def accountant() -> str:
    """Return the metrics of an accountant with a stale node and a queue above its limit."""
    clock = Clock()
    accounts = service(clock=clock)
    accounts.apply_node_report(report(1, {"p1": 20.0}))
    clock.now += 1000
    accounts.run_periodic_tasks()
    return QueueMetrics(accounts, Counters(QUEUE_SERIES)).render_metrics().decode()


@pytest.fixture(scope="module")
def measured(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the metrics of an agent that has measured interference on simulated cgroups."""
    with metered(tmp_path_factory.mktemp("metered")) as node:
        node.elapse(own=5.0, others=5.0, full=5.0)
        return node.metrics()


@pytest.fixture(scope="module")
def labels(served: str, accountant: str, measured: str) -> dict[str, set[str]]:
    """Return the label names of each scraped series."""
    found: dict[str, set[str]] = {}
    for family in text_string_to_metric_families(served + accountant + measured):
        for sample in family.samples:
            found.setdefault(sample.name, set()).update(sample.labels)
    return found


@pytest.fixture(scope="module")
def families(served: str, accountant: str, measured: str) -> dict[str, Family]:
    """Return the scraped metric families by name, each from the scrape in which it has the most labels."""
    extender = ExtenderMetrics(LiveCluster(ConnectionSettings("http://127.0.0.1"))).serve(Request("/metrics")).body
    scraped = parse(served + accountant + measured + extender.decode())
    return {each.name: each for each in sorted(scraped, key=lambda each: len(each.labels))}


def panels() -> list[dict[str, Any]]:
    dashboard = json.loads((MONITORING / "dashboard.json").read_text())
    return [panel for panel in dashboard["panels"] if panel["type"] != "row"]


def expressions() -> Iterator[tuple[str, str]]:
    yield from ((rule["alert"], rule["expr"]) for rule in alerts())
    yield from ((panel["title"], target["expr"]) for panel in panels() for target in panel["targets"])


@pytest.mark.parametrize(("where", "expression"), list(expressions()))
def test_promql_expressions_use_only_existing_metrics_and_labels(
    where: str, expression: str, labels: dict[str, set[str]]
) -> None:
    used = _SERIES.findall(expression)
    assert used or "up{" in expression, f"{where}: no series"
    known: set[str] = set(_FROM_PROMETHEUS)
    for name, selector in used:
        assert name in labels, f"{where}: {name} is not served"
        assert set(_LABEL.findall(selector)) <= labels[name] | _FROM_PROMETHEUS, f"{where}: {name}{{{selector}}}"
        known |= labels[name]
    for group in _GROUPED.findall(expression):
        assert {label.strip() for label in group.split(",")} <= known, f"{where}: by ({group})"


@pytest.mark.parametrize("page", PAGES, ids=page_name)
def test_metrics_mentioned_in_docs_exist(page: Path, families: dict[str, Family]) -> None:
    for name, given in re.findall(r"`(pinfold_\w+)(?:\{([^}]*)\})?`", page.read_text()):
        if name not in ("pinfold_state", "pinfold_ledger"):  # these name files and file formats
            family = families.get(name) or families.get(re.sub(r"_(bucket|sum|count)$", "", name))
            assert family is not None, name
            assert set(re.findall(r"(?:^|,) ?(\w+)", given)) <= family.labels.keys() | _FROM_PROMETHEUS, name


def test_metrics_reference_matches_the_scraped_metrics(families: dict[str, Family]) -> None:
    page = (ROOT / "docs/reference/metrics.md").read_text()
    rows = re.findall(r"^\| `([\w`, ]+)` \| (gauge|counter|histogram) \| (.*) \| (.*) \|$", page, re.MULTILINE)
    listed = {
        name: (kind, set(re.findall(r"`(\w+)`", labels)), text)
        for names, kind, labels, text in rows
        for name in names.split("`, `")
    }
    assert listed == {name: (each.type, set(each.labels), each.help) for name, each in families.items()}


def test_alerts_have_unique_name_severity_summary_and_description() -> None:
    names = [rule["alert"] for rule in alerts()]
    assert len(set(names)) == len(names)
    for rule in alerts():
        assert rule["labels"]["severity"] in ("info", "warning", "critical")
        assert rule["annotations"]["summary"]
        assert rule["annotations"]["description"]


def test_panels_do_not_overlap_and_fit_the_width() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in panels():
        place = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert place["x"] + place["w"] <= 24
        assert not cells & taken, panel["title"]
        taken |= cells


def test_agent_panels_filter_by_node_instead_of_instance() -> None:
    for panel in panels():
        for target in panel["targets"]:
            assert "instance" not in target["expr"] + target["legendFormat"], panel["title"]
            assert "pinfold_queue_" in target["expr"] or 'node=~"$node"' in target["expr"], panel["title"]


@pytest.mark.real
def test_promtool_accepts_rules_and_metric_names(served: str, measured: str) -> None:
    assert_accepted("check", "rules", MONITORING / "alerts.yaml")
    complaints = [
        line for text in (served, measured) for line in promtool("check", "metrics", text=text).stderr.splitlines()
    ]
    assert [line for line in complaints if line.startswith(("pinfold_", "process_"))] == []


@pytest.mark.real
def test_promtool_accepts_the_dashboard_queries_and_the_scrape_example(tmp_path: Path) -> None:
    queries = [text.replace("$__rate_interval", "5m").replace("$node", ".*") for _, text in expressions()]
    rules = [{"record": f"query:{number}", "expr": text} for number, text in enumerate(queries)]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}))
    assert_accepted("check", "rules", tmp_path / "rules.yaml")
    (example,) = [each for each in fenced(ROOT / "docs/guides/monitoring.md", "yaml") if "static_configs" in each]
    (tmp_path / "prometheus.yaml").write_text(example)
    assert_accepted("check", "config", tmp_path / "prometheus.yaml")
    discovered = json.loads(
        promtool("check", "service-discovery", "--timeout=8s", tmp_path / "prometheus.yaml", "pinfold").stdout
    )
    assert [target["labels"]["node"] for target in discovered] == ["worker-1", "worker-2"]


POOL = {"numa_node": "0", "type": "memory"}
QUEUES = {"job": "pinfold-queues"}
FIRST, SECOND = ({**QUEUES, "instance": f"10.0.1.{number}:9558", "node": f"n{number}"} for number in (1, 2))
OVER = {"queue": "team", "resource": "cpu", "bound": "limit"}
UNNAMED = {"job": "pinfold", "instance": "127.0.0.1:9557"}
OWNER = {**AGENT, "cpus": "2-3", "level": "container"}
TAINT = {"job": "kube-state-metrics", "node": "n1", "key": STARTUP_TAINT, "effect": "NoSchedule"}
ZERO, ONE, RISING = "0x40", "1x40", "0+1x40"
ENDED = "0x13 1+1x8 9x20"  # a counter that rose from minute 14 to minute 22


def gap_buckets(slow_updates: str) -> list[tuple[str, dict[str, str], str]]:
    """Return a histogram whose 99th percentile is 1 s."""
    counts = {"0.25": ZERO, "1": ZERO, "+Inf": slow_updates}
    return [("pinfold_isolation_gap_seconds_bucket", AGENT | {"le": le}, each) for le, each in counts.items()]


@pytest.mark.real
@pytest.mark.parametrize(
    ("alert", "series", "firing"),
    [
        ("PinfoldDown", [("up", AGENT, ZERO), ("up", FIRST, ZERO)], AGENT),
        ("PinfoldNotReady", [("pinfold_ready", AGENT, ZERO)], AGENT),
        ("PinfoldNotReady", [("pinfold_ready", UNNAMED, ZERO)], UNNAMED),
        ("PinfoldNodeStaysTainted", [("pinfold_startup_taint", AGENT, ONE)], AGENT),
        ("PinfoldNodeStaysTainted", [("kube_node_spec_taint", TAINT, ONE)], TAINT),
        (
            "PinfoldNodeStaysTainted",
            [("kube_node_spec_taint", TAINT, ONE), ("pinfold_startup_taint", AGENT, ONE)],
            TAINT,
        ),
        ("PinfoldNodeStaysTainted", [("kube_node_spec_taint", TAINT | {"key": "dedicated"}, ONE)], None),
        ("PinfoldNodeStaysTainted", [("pinfold_startup_taint", AGENT, "0x27 1x3")], None),
        ("PinfoldCPUsLeaked", [("pinfold_leaked_cpus", AGENT, ZERO)], None),
        (
            "PinfoldNRIDisconnected",
            [("pinfold_nri_connected", AGENT, ZERO), ("pinfold_nri_enabled", AGENT, ONE)],
            AGENT,
        ),
        (
            "PinfoldNRIDisconnected",
            [("pinfold_nri_connected", AGENT, ZERO), ("pinfold_nri_enabled", AGENT, ZERO)],
            None,
        ),
        (
            "PinfoldStartsMissed",
            [("pinfold_container_starts_total", {**AGENT, "outcome": "late"}, RISING)],
            {"instance": AGENT["instance"], "node": "n1"},
        ),
        ("PinfoldInterference", [("pinfold_interference_disturbed", OWNER, ONE)], OWNER),
        ("PinfoldInterference", [("pinfold_interference_disturbed", OWNER, "1 1 0 " * 11)], OWNER),
        ("PinfoldInterference", [("pinfold_interference_disturbed", OWNER, ZERO)], None),
        ("PinfoldInterference", [("pinfold_interference_disturbed", OWNER, "0x27 1x3")], None),
        ("PinfoldInterference", [("pinfold_interference_disturbed", OWNER, "1x28 stale")], None),
        ("PinfoldNUMANodeFull", [("pinfold_numa_memory_shortage_bytes", AGENT | POOL, ONE)], AGENT | POOL),
        ("PinfoldNUMANodeFull", [("pinfold_numa_memory_shortage_bytes", AGENT, "0x29 1")], None),
        ("PinfoldQueueProblems", [("pinfold_problems", AGENT | {"kind": "queues"}, ONE)], AGENT | {"kind": "queues"}),
        ("PinfoldProblems", [("pinfold_problems", AGENT | {"kind": "podMetadata"}, ONE)], None),
        ("PinfoldProblems", [("pinfold_problems", AGENT | {"kind": "state"}, ONE)], AGENT | {"kind": "state"}),
        ("PinfoldProblems", [("pinfold_problems", AGENT | {"kind": "state"}, "0x27 1x3")], None),
        ("PinfoldQueueProblems", [("pinfold_problems", AGENT | {"kind": "reports"}, ONE)], None),
        ("PinfoldQueueProblems", [("pinfold_problems", AGENT | {"kind": "queues"}, "0x27 1x3")], None),
        *(
            (
                "PinfoldQueueObjectsInvalid",
                [("pinfold_queue_refused_objects", FIRST, refused), ("pinfold_queue_object_warnings", FIRST, warnings)],
                firing,
            )
            for refused, warnings, firing in ((ONE, ZERO, QUEUES), (ZERO, ONE, QUEUES), (ZERO, ZERO, None))
        ),
        ("PinfoldAccountantDown", [("up", AGENT, ZERO), ("up", FIRST, ZERO), ("up", SECOND, ONE)], FIRST),
        ("PinfoldAccountantNoLeader", [("pinfold_queue_answers", each, ZERO) for each in (FIRST, SECOND)], QUEUES),
        (
            "PinfoldAccountantNoLeader",
            [("pinfold_queue_answers", FIRST, ONE), ("pinfold_queue_answers", SECOND, ZERO)],
            None,
        ),
        ("PinfoldAccountantOutOfSync", [("pinfold_queue_in_sync", each, ZERO) for each in (FIRST, SECOND)], QUEUES),
        (
            "PinfoldAccountantNodesStale",
            [("pinfold_queue_nodes", {**each, "state": "stale"}, ONE) for each in (FIRST, SECOND)],
            QUEUES,
        ),
        (
            "PinfoldQueueOverBound",
            [("pinfold_queue_over_bound", each | OVER, ONE) for each in (FIRST, SECOND)],
            QUEUES | OVER,
        ),
        (
            "PinfoldResizeReviewsFail",
            [("pinfold_queue_resize_reviews_total", {**FIRST, "reason": "LEDGER_WRITE"}, RISING)],
            {**QUEUES, "reason": "LEDGER_WRITE"},
        ),
        (
            "PinfoldResizeReviewsFail",
            [("pinfold_queue_resize_reviews_total", {**FIRST, "reason": "UNREADY"}, ENDED)],
            None,
        ),
        ("PinfoldIsolationGapLong", gap_buckets(ENDED), None),
        ("PinfoldIsolationGapLong", gap_buckets(RISING), {"instance": AGENT["instance"], "node": "n1"}),
        (
            "PinfoldReportsFail",
            [("pinfold_report_failures_total", AGENT, RISING), ("pinfold_problems", AGENT | {"kind": "reports"}, ONE)],
            {"instance": AGENT["instance"], "node": "n1"},
        ),
    ],
)
def test_alert_fires_with_expected_labels(
    alert: str, series: list[tuple[str, dict[str, str], str]], firing: dict[str, str] | None, tmp_path: Path
) -> None:
    rule = next(each for each in alerts() if each["alert"] == alert)
    expected = []
    if firing is not None:
        values = {f"{{{{ $labels.{name} }}}}": value for name, value in firing.items()} | {"{{ $value }}": "1"}
        values["{{ $value | humanizeDuration }}"] = "1s"
        values["{{ or $labels.node $labels.instance }}"] = firing.get("node") or firing.get("instance", "")
        annotations = {
            key: re.sub("{{.*?}}", lambda match: values[match[0]], text) for key, text in rule["annotations"].items()
        }
        expected = [{"exp_labels": firing | rule["labels"], "exp_annotations": annotations}]
    given = [{"series": format_series(name, own), "values": samples} for name, own, samples in series]
    case = {"eval_time": "30m", "alertname": alert, "exp_alerts": expected}
    test = {"interval": "1m", "input_series": given, "alert_rule_test": [case]}
    (tmp_path / "test.yaml").write_text(
        yaml.safe_dump({"rule_files": [str(MONITORING / "alerts.yaml")], "tests": [test]})
    )
    assert_accepted("test", "rules", tmp_path / "test.yaml")


def test_no_alert_of_the_accountant_fires_during_three_minutes_without_the_api_server() -> None:
    """After the outage, the Lease must expire, and Prometheus must scrape the new leader."""
    _, queues = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"]
    assert [rule["alert"] for rule in queues["rules"] if int(rule["for"].removesuffix("m")) < 5] == []


def test_alert_on_a_counter_waits_for_twice_its_range_unless_a_gauge_ends_it() -> None:
    def to_minutes(text: str) -> int:
        return int(text[:-1]) * {"m": 1, "h": 60}[text[-1]]

    for rule in alerts():
        if "for" in rule and " unless " not in rule["expr"]:
            for span in re.findall(r"(?:increase|rate)\([^\[]*\[(\w+)\]", rule["expr"]):
                assert to_minutes(rule["for"]) >= 2 * to_minutes(span), rule["alert"]


def test_agent_alert_summaries_include_the_node_label() -> None:
    agent, _ = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"]
    for rule in agent["rules"]:
        assert "$labels.node" in rule["annotations"]["summary"], rule["alert"]
        assert all("node" in group.split(", ") for group in _GROUPED.findall(rule["expr"])), rule["alert"]
