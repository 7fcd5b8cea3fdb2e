"""metrics.md: the metric families that the real collectors export for the sample node and cluster, and the alert rules."""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field

import yaml
from prometheus_client import ProcessCollector

from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES, QueueMetrics
from pinfold.parts.scheduler.cluster import LiveCluster
from pinfold.parts.scheduler.metrics import ExtenderMetrics
from pinfold.podresources.server import PodResourcesCallLabels
from pinfold.status.metrics import NodeCollector, NodeMetricsInput, format_metrics
from pinfold.status.series import Counters
from pinfold.support.kube.access import ConnectionSettings
from release.reference import DOCS, samples
from release.reference.markdown import code_list, table

_SAMPLE = re.compile(r"(\w+)(?:\{(.*)\})? \S+")
_LABEL = re.compile(r'(\w+)="([^"]*)"')
# Labels whose values depend on the node or the cluster, and are therefore not listed.
_OPEN_LABELS = re.compile(r"version|numa_node|type|queue\w*|client_group|method|code|server_api_version")
_INTERFERENCE_LABELS = {
    "cpus": [],
    "level": ["container", "pod"],
    "pod_namespace": [],
    "pod_name": [],
    "container_name": [],
}
# The labels of the families that have no series for the samples. tests/docs compares them with real scrapes.
_DECLARED_LABELS: dict[str, dict[str, list[str]]] = {
    "pinfold_interference_lost_seconds_total": _INTERFERENCE_LABELS,
    "pinfold_interference_others_seconds_total": _INTERFERENCE_LABELS,
    "pinfold_interference_steal_seconds_total": _INTERFERENCE_LABELS,
    "pinfold_interference_disturbed": _INTERFERENCE_LABELS,
    "pinfold_source_readable": {"source": []},
    "pinfold_source_age_seconds": {"source": []},
    "pinfold_queue_stale": {"queue": [], "resource": ["cpu", "memory", "gpu"]},
    "pinfold_queue_over_bound": {"queue": [], "resource": ["cpu", "memory", "gpu"], "bound": ["limit", "quota"]},
}


@dataclass
class Family:
    """A metric family, with the values of each label."""

    name: str
    help: str
    type: str = ""
    labels: dict[str, list[str]] = field(default_factory=dict)


def regions() -> dict[str, str]:
    """Return the generated regions of the page."""
    agent, accountant = parse(_agent_text()), parse(_accountant_text())
    return {
        "agent": _table(each for each in agent if each.name.startswith("pinfold_")),
        "kubelet": _table(each for each in agent if not each.name.startswith("pinfold_")),
        "process": _table(parse(format_metrics(ProcessCollector(registry=None).collect()))),
        "accountant": _table(each for each in accountant if each.name.startswith("pinfold_")),
        "kai": _table(each for each in accountant if not each.name.startswith("pinfold_")),
        "extender": _table(each for each in parse(_extender_text()) if each.name.startswith("pinfold_")),
        "alerts": _alerts(),
    }


def parse(text: str) -> list[Family]:
    """Parse the Prometheus text format. prometheus-client's parser is not used because it renames counters."""
    families: list[Family] = []
    for line in text.splitlines():
        if line.startswith("# HELP "):
            _, _, name, help_text = line.split(" ", 3)
            families.append(Family(name, help_text))
        elif line.startswith("# TYPE "):
            families[-1].type = line.rpartition(" ")[2]
        elif sample := _SAMPLE.fullmatch(line):
            for label, value in _LABEL.findall(sample[2] or ""):
                if label != "le" and value not in (values := families[-1].labels.setdefault(label, [])):
                    values.append(value)
    return families


def _agent_text() -> str:
    view = samples.node_view()
    node = NodeMetricsInput(view.state, view.managers.machine, ready=True)
    calls = {PodResourcesCallLabels("default", "v1", "List", "OK"): 1}
    return format_metrics(NodeCollector(lambda: node, Counters(), lambda: calls, kubelet_names=True).collect())


def _extender_text() -> str:
    return format_metrics(ExtenderMetrics(LiveCluster(ConnectionSettings("http://127.0.0.1"))).registry.collect())


def _accountant_text() -> str:
    return QueueMetrics(samples.accountant(), Counters(QUEUE_SERIES)).render_metrics().decode()


def _table(families: Iterable[Family]) -> str:
    names_by_cells: dict[tuple[str, str, str], list[str]] = {}  # a metric that has two names gets one row
    for family in sorted(families, key=lambda family: family.name):
        names_by_cells.setdefault((family.type, _labels(family), family.help), []).append(family.name)
    rows = [(code_list(names), *cells) for cells, names in names_by_cells.items()]
    return table(("Metric", "Type", "Labels", "Description"), rows)


def _labels(family: Family) -> str:
    return "; ".join(
        f"`{name}` ({', '.join(values)})" if values and not _OPEN_LABELS.fullmatch(name) else code_list([name])
        for name, values in (family.labels or _DECLARED_LABELS.get(family.name, {})).items()
    )


def _alerts() -> str:
    groups = yaml.safe_load((DOCS / "monitoring/alerts.yaml").read_text(encoding="utf-8"))["groups"]
    rows = (
        (
            rule["alert"],
            rule["labels"]["severity"],
            f"`{rule['expr']}`",
            rule.get("for", ""),
            rule["annotations"]["description"],
        )
        for group in groups
        for rule in group["rules"]
    )
    return table(("Alert", "Severity", "Condition", "For", "Description"), rows)
