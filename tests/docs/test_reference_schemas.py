"""Validates real configurations, occupancy reports and status output against the published schemas and samples."""

import json
from dataclasses import replace

import pytest
import yaml
from jsonschema import Draft202012Validator
from pydantic import ValidationError

from pinfold.config.schema import Config
from pinfold.model.devices import NodeDevices
from pinfold.model.state import PodProblem
from pinfold.occupancy.formats.report import encode_changes, encode_occupancy
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.occupancy.rules.values import Pinning
from pinfold.parts.queues.accounting.node_report import decode_report
from pinfold.reconcile.queue_gate import describe_claim
from release.reference.schema_rows import rows
from release.reference.status_schema import status_schema
from tests.docs.pages import PAGES, ROOT, fenced
from tests.harness.agents import pod_text, running
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE, Node, capacity, sizes

REFERENCE = ROOT / "docs/reference"


def published(name):
    return json.loads((REFERENCE / name).read_text())


def closed(schema):
    """Return a copy of a schema that rejects the fields it does not describe."""
    if not isinstance(schema, dict):
        return schema
    copy = {key: closed(value) for key, value in schema.items()}
    return {**copy, "additionalProperties": False} if "required" in schema else copy


CONFIG = Draft202012Validator(published("config.schema.json"))
REPORT = Draft202012Validator(published("report.schema.json"))
CLOSED_REPORT = Draft202012Validator(closed(REPORT.schema))


@pytest.mark.parametrize("validator", [CONFIG, REPORT], ids=["config", "report"])
def test_schema_is_valid_and_describes_every_field(validator):
    Draft202012Validator.check_schema(validator.schema)
    assert [row.key for row in rows(validator.schema) if not row.schema["description"]] == []


def shipped_configurations():
    texts = [path.read_text() for name in ("systemd", "examples") for path in (ROOT / name).rglob("*config*.yaml")]
    texts += [block for page in PAGES for block in fenced(page, "yaml")]
    documents = [each for text in texts for each in yaml.safe_load_all(text)]
    documents += (yaml.safe_load(path.read_text())["config"] for path in (ROOT / "charts/pinfold").glob("values*.yaml"))
    return [each for each in documents if isinstance(each, dict) and each.keys() <= Config.model_fields.keys()]


def test_config_schema_accepts_shipped_and_documented_configurations():
    configurations = shipped_configurations()
    assert len(configurations) > 5
    for each in (*configurations, Config().model_dump(), {"enforcement": {"hostIsolation": True}}):
        CONFIG.validate(each)


@pytest.mark.parametrize(
    "values",
    [
        {"cpuManagerPolcy": "static"},
        {"cpuManagerPolicy": "Static"},
        {"reservedSystemCPUs": 0},
        {"http": {"port": 70000}},
        {"enforcement": {"nri": {"wait": 1}}},
        {"nodeService": {"mode": "rw"}},
        {"podResources": {"clients": {"Bad Name": {"socket": "/a"}}}},
        {"reports": {"spool": {}}},
    ],
    ids=json.dumps,
)
def test_config_schema_and_agent_reject_the_same_mistakes(values):
    assert not CONFIG.is_valid(values)
    with pytest.raises(ValidationError):
        Config.model_validate(values)


@pytest.fixture(scope="module")
def reports():
    """Return encoded reports by scenario. Together they contain every field of the schema."""
    managers = node(
        regular(16, numa=2),
        feature_gates=EXCLUSIVE,
        memory_policy="Static",
        topology_policy="single-numa-node",
        topology_scope="pod",
    )
    here = Node(managers, capacity("cpu=15 memory=200Gi"))

    def report(**options):
        return OccupancyMaker(NodeIdentity("n1")).report(here.state, managers, here.node, 1e9, **options)

    found = {"empty": report()}
    labels, annotations = {"kai.scheduler/preemptibility": "preemptible"}, {"gpu-memory": "2000"}
    db = replace(named("db", guaranteed("2")), labels=labels, annotations=annotations, priority=7)
    here.want(db, named("whole", app(), resources=guaranteed("2").resources), named("web", app("cpu=500m")))
    found |= {"pod-level": report(), "paused": report(pinning=Pinning.PAUSED), "released": report(pinning=Pinning.OFF)}
    found["devices"] = report(devices=NodeDevices(allocatable={"example.com/nic": (1, 2)}))
    here.want(sizes(db, "cpu=3 memory=1Gi"))
    found["resizing"] = report()
    here.kernel()
    here.want(sizes(db, "cpu=12 memory=1Gi"))
    found["lacks CPUs"] = report()
    here.want(sizes(db, "cpu=3 memory=300Gi"))
    found["lacks memory"] = report()
    problem = PodProblem("Reason", "message")
    marked = replace(here.record("web"), unplaced=problem, degraded=problem)
    unplaced = replace(marked, pod=named("late", guaranteed("2")))
    here.state = replace(here.state, pods={**here.state.pods, "web": marked, "late": unplaced})
    found["marked"] = report()
    found["pending"] = replace(report(), pending={"db": replace(describe_claim(db, None, "queue"), gpu_hundredths=50)})
    here.end("web")
    texts = {name: encode_occupancy(each) for name, each in found.items()}
    texts["delta"] = encode_changes(found["pod-level"], report())
    return {name: json.loads(text) for name, text in texts.items()}


def test_report_schema_describes_every_field_of_real_reports(reports):
    assert reports["resizing"]["pods"]["db"]["resize"]["state"] == "in-progress"
    assert (
        reports["pod-level"]["pods"]["whole"]["held"] != reports["pod-level"]["pods"]["whole"]["containers"][0]["held"]
    )
    assert reports["delta"]["gone"] == ["web"]
    for each in (*reports.values(), published("report.sample.json")):
        CLOSED_REPORT.validate(each)


def test_every_field_of_the_report_schema_occurs_in_a_real_report(reports):
    text = json.dumps(reports)
    assert [row.key for row in rows(REPORT.schema) if f'"{row.key.rpartition(".")[2]}":' not in text] == []


def test_only_strict_schema_rejects_unknown_report_field():
    sample = published("report.sample.json")
    sample["zones"][0]["later"] = 1
    assert REPORT.is_valid(sample)
    assert not CLOSED_REPORT.is_valid(sample)


@pytest.mark.parametrize(
    "change",
    [{"schema": 3}, {"epoch": "1"}, {"pods": {"a": {}}}, {"totals": {"cpu": 2}}, {"zones": [{}]}],
    ids=json.dumps,
)
def test_report_schema_rejects_invalid_report(change):
    assert not REPORT.is_valid(published("report.sample.json") | change)


def test_accountant_decodes_the_sample_report():
    assert [pod.name for pod in decode_report((REFERENCE / "report.sample.json").read_bytes()).pods.values()] == ["db"]


def test_documented_status_keys_match_a_running_agent(tmp_path):
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "2"))
        real = agent.until_pod("a")
    sample = published("status.sample.json")
    for keys in (lambda each: each, lambda each: each["agent"], lambda each: each["pods"][0]):
        assert list(keys(sample)) == list(keys(real))
    Draft202012Validator(closed(status_schema())).validate(real)
