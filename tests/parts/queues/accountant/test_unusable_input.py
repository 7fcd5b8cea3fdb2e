"""Input from the API server that the accountant cannot use is reported, and follows `failOpen`."""

import json
import time
from contextlib import ExitStack

import pytest

from pinfold.parts.queues.accountant.object_loading import ClusterObjectCache, QueueObjectPoller
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.resize_check import Unready
from pinfold.pods.formats.pods import decode_pod
from pinfold.support.kube import supervised_watch
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.list_watch import WatchTimeouts
from pinfold.support.servers.health import HealthChecks
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.clusters import queue
from tests.parts.queues.accountant.deployment import deployed, growth, running_pod
from tests.parts.queues.accountant.processes import review_status_code

pytestmark = pytest.mark.long


def assert_reported(replica, text):
    """Assert that the log, the metric and the queue page show one problem."""
    wait_until(lambda: text in replica.client.get("/"))
    wait_until(lambda: "pinfold_queue_refused_objects 1\n" in replica.client.get("/metrics"))
    assert any(text in line and json.loads(line)["level"] != "info" for line in replica.log())


@pytest.mark.parametrize(
    ("valid", "invalid", "text"),
    [
        (running_pod("p1", 1), running_pod("p1", "lots", 2), "prod/p1"),
        (queue("leaf", "dept", 10_000), queue("leaf", "dept", "4"), "spec.resources.cpu.limit"),
        (queue("dept"), queue("dept", cpu_quota=[]), "spec.resources.cpu.quota"),
        (queue("leaf", "dept", 10_000), queue("leaf", "gone", 10_000), "gone"),
    ],
    ids=["pod", "queue", "ancestor", "missing parent"],
)
def test_invalid_update_stops_growth_until_it_is_corrected_also_after_a_restart(tmp_path, valid, invalid, text):
    with deployed(tmp_path) as site:
        running = site.start("a", duration=None)
        site.api.put(invalid)
        assert_reported(running, text)
        restarted = site.start("b", duration=None, failOpen=True)
        assert [review_status_code(running, growth("p0", 1, cores)) for cores in (2, 0.5)] == [503, 200]
        response = restarted.review(growth("p0"))
        assert (response["allowed"], len(response["warnings"])) == (True, 1)
        site.api.put(valid)
        wait_until(lambda: review_status_code(running, growth("p0")) == 200)
        wait_until(lambda: "pinfold_queue_refused_objects 0\n" in running.client.get("/metrics"))


def test_update_with_an_invalid_weight_still_changes_the_limit(tmp_path):
    with deployed(tmp_path) as site:
        replica, lower = site.start("a", duration=None), queue("leaf", "dept", 4000)
        lower["spec"]["resources"]["cpu"]["overQuotaWeight"] = "high"
        site.api.put(lower)
        assert_reported(replica, "overQuotaWeight")
        assert [review_status_code(replica, growth("p0", 1, cores)) for cores in (4, 3)] == [403, 200]


@pytest.mark.parametrize(
    ("kind", "status", "code"), [("Config", 503, 503), ("Config", 403, 503), ("Topology", 500, 200)]
)
def test_failed_list_of_an_optional_kind_is_not_an_empty_list(tmp_path, kind, status, code):
    with deployed(tmp_path) as site:
        site.api.failing[kind] = status
        replica = site.start("a", duration=None)
        assert_reported(replica, f"{kind} objects cannot be listed")
        assert review_status_code(replica, growth("p0")) == code
        site.api.failing[kind] = 404
        wait_until(lambda: review_status_code(replica, growth("p0")) == 200)


@pytest.mark.parametrize("pods", [2, 150], ids=["one page", "two pages"])
def test_leader_notices_that_its_watch_has_stalled(tmp_path, monkeypatch, pods):
    monkeypatch.setattr(supervised_watch, "TIMEOUTS", WatchTimeouts(watch_seconds=0.6, late_seconds=1.0))
    monkeypatch.setattr(supervised_watch, "RECOVERY_SECONDS", 0.5)
    with deployed(tmp_path, pods=pods, limit=pods + 8) as site, ExitStack() as stack:
        cluster = ClusterObjectCache(ConnectionSettings(site.api.part.url))
        stack.callback(cluster.stop)
        cluster.start()
        service, health = AccountantService(AccountantOptions(), time.time), HealthChecks()
        poller = QueueObjectPoller([], cluster, service, health)

        def review():
            poller.poll()
            result = service.review_resize(*(decode_pod(running_pod("p1", cpu)) for cpu in (1, 2)), reserve=False)
            return result.unready or result.answer.allowed

        wait_until(lambda: review() is True)
        site.api.pause_pod_watches()
        site.api.failing["PodList"] = 503
        site.api.put(running_pod("p0", 9, 2))
        wait_until(lambda: review() is Unready.OUTDATED)
        assert not service.can_lead()
        site.api.failing.clear()
        wait_until(lambda: review() is False and service.can_lead())
