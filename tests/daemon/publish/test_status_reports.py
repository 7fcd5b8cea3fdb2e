"""`reports.kubernetes.status`: heartbeats and status annotations reach the API server."""

import time
from typing import Any

import pytest
from pydantic import ValidationError

from pinfold.config.schema import Config
from pinfold.enforcement.rules.verification import APPLIED, NodeVerification
from pinfold.model.occupancy import STATUS_ANNOTATION
from pinfold.occupancy.cluster.nodes import PublishedTopology, decode_published_topology
from pinfold.occupancy.delivery.kubernetes import ReportWriter
from pinfold.occupancy.delivery.options import WriterOptions
from pinfold.support.kube.access import ConnectionSettings
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed
from tests.harness.waiting import wait_until
from tests.occupancy.cluster.agents import Worker, small
from tests.occupancy.delivery.report_cluster import Cluster, serving, started, writing

DENIALS = [
    (422, "ValidatingAdmissionPolicy 'own-node' with binding 'own-node' denied request: no"),
    (403, 'admission webhook "validation.gatekeeper.sh" denied the request: [owner] missing label'),
    (400, 'admission webhook "validate.kyverno.svc-fail" denied the request: blocked'),
    (500, 'Internal error occurred: failed calling webhook "team.example": connection refused'),
    (403, 'pods "db" is forbidden: violates PodSecurity "restricted:latest"'),
    (422, 'Pod "db" is invalid: metadata.annotations: Too long: may not be more than 262144 bytes'),
]


class DenyingCluster(Cluster):
    """A fake cluster whose admission policy denies patches of the pods in `denied`."""

    denied: tuple[str, ...] = ()
    denial = DENIALS[0]

    def _patch_pod(self, name: str, body: Any) -> tuple[int, Any]:
        if name in self.denied:
            return self.denial[0], {"message": self.denial[1]}
        return super()._patch_pod(name, body)


def worker() -> Worker:
    return Worker(
        small(), named("db", guaranteed("2")), named("cache", guaranteed("1")), named("web", app()), name="worker-1"
    )


def published(cluster: Cluster) -> PublishedTopology:
    return decode_published_topology(wait_until(lambda: cluster.topologies.get("worker-1")))


def status(cluster: Cluster, pod: str) -> str:
    return cluster.pods[pod]["annotations"].get(STATUS_ANNOTATION, "")


def test_pod_annotation_is_updated_when_only_verification_result_changes() -> None:
    cluster, node = Cluster("db", "cache", "web"), worker()
    with writing(cluster, status=True, placement=False) as running:
        running.writer.submit(node.reports[-1])
        wait_until(lambda: '"Pinned"' in status(cluster, "db"))
        node.show(verification=NodeVerification())
        running.writer.submit(node.reports[-1])
        wait_until(lambda: '"Pending"' in status(cluster, "db"))
        assert status(cluster, "web") == ""


def test_starting_agent_keeps_an_annotation_to_which_it_cannot_add_the_generation_yet() -> None:
    cluster, node = Cluster("db", "cache", "web"), worker()
    verified = cluster.pods["db"]["annotations"][STATUS_ANNOTATION] = node.reports[-1].status.pods["db"]
    node.show(verification=NodeVerification({"db": {"app": APPLIED}, "cache": {"app": APPLIED}}))
    with writing(cluster, status=True, placement=False) as running:
        running.writer.submit(node.reports[-1])
        wait_until(lambda: '"Pinned"' in status(cluster, "cache"))  # it comes after db
        assert status(cluster, "db") == verified


def test_heartbeat_reports_stalled_reconcile_loop() -> None:
    cluster, stalled, errors = Cluster("db", "cache", "web"), [], []
    with serving(cluster):
        options = WriterOptions(status=True, resync_seconds=0.05, topology_interval_seconds=0.0)
        writer = ReportWriter(
            ConnectionSettings(cluster.url),
            options,
            errors.append,
            lambda: None,
            get_stall_reasons=lambda: stalled,
        )
        before = int(time.time())
        with started(writer):
            writer.submit(worker().reports[-1])
            first = published(cluster).heartbeat
            assert (first.unix_seconds >= before, first.problems) == (True, ())
            wait_until(lambda: published(cluster).heartbeat.unix_seconds > first.unix_seconds)
            stalled.append("reconcile loop stalled")
            wait_until(lambda: published(cluster).heartbeat.problems == ("reconcile loop stalled",))
    assert errors == []


def test_heartbeat_is_written_every_minute_despite_longer_resync_period() -> None:
    cluster = Cluster("db", "cache", "web")
    with writing(cluster, status=True, resync_seconds=3600) as running:
        running.writer.submit(worker().reports[-1])
        assert published(cluster).heartbeat.period_seconds == 60


@pytest.mark.parametrize("denial", DENIALS, ids=lambda denial: denial[1][:30])
@pytest.mark.parametrize(("denied", "other"), [("db", "cache"), ("cache", "db")])
def test_denied_pod_annotation_does_not_delay_other_pods(denial, denied, other) -> None:
    cluster = DenyingCluster("db", "cache", "web")
    cluster.denied, cluster.denial = (denied,), denial
    with writing(cluster, status=True, placement=False, resync_seconds=0.05) as running:
        running.writer.submit(worker().reports[-1])
        wait_until(lambda: status(cluster, other))
        problem = wait_until(lambda: published(cluster).heartbeat.pod_problem)
        assert problem.startswith("cannot annotate pods")
        assert published(cluster).heartbeat.problems == ()
        cluster.denied = ()
        wait_until(lambda: status(cluster, denied) and not published(cluster).heartbeat.pod_problem)
        (error,) = running.errors
        assert denial[1] in str(error)


def test_status_reporting_requires_node_resource_topology() -> None:
    with pytest.raises(ValidationError, match="set nodeResourceTopology: true"):
        Config.model_validate({"reports": {"kubernetes": {"status": True, "nodeResourceTopology": False}}})
