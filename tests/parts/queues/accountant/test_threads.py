"""Tests that the accountant's probes are cheap, and that a failed write of a node file is retried."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

from pinfold.config.schema import QueuesSection
from pinfold.parts.queues.accountant.server import QueueServer
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accountant.store import AccountantStore, StoreError
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.support.servers.health import HealthChecks
from pinfold.support.servers.http import HTTPServer
from pinfold.support.servers.routes import health_routes
from tests.harness.waiting import wait_for_value
from tests.parts.queues.accountant.clusters import report


def test_readiness_counts_nodes_without_computing_fair_shares(loop, monkeypatch):
    monkeypatch.setattr(
        "pinfold.parts.queues.accountant.service.view_of", lambda *_: pytest.fail("a probe computed fair shares")
    )
    section = QueuesSection.model_validate({"api": {"port": 0}, "objectsPeriodSeconds": 0.01})
    with QueueServer(section, loop) as server:
        server.service.apply_node_report(report(1, {"p": 1}))
        wait_for_value(
            lambda: server.health_checks.readiness_results()["nodes"].reason, "1 counted, 0 of them stale, 0 missing"
        )


@pytest.mark.parametrize("path", ["/livez", "/readyz"])
def test_probe_responds_while_the_thread_pool_is_busy(loop, path):
    pool, done = ThreadPoolExecutor(1), threading.Event()
    loop.call_soon(lambda: asyncio.get_running_loop().set_default_executor(pool))
    server = HTTPServer(loop, "127.0.0.1", 0, health_routes(HealthChecks()))
    server.start()
    pool.submit(done.wait)
    try:
        with closing(HTTPConnection("127.0.0.1", server.port, timeout=15)) as connection:
            connection.request("GET", path)
            assert connection.getresponse().read() == b"ok"
    finally:
        done.set()
        server.stop()


def test_failed_deletion_of_node_report_is_retried(tmp_path, monkeypatch):
    def fail(node):
        raise StoreError(tmp_path, "Input/output error")

    with AccountantStore(tmp_path) as store:
        service = AccountantService(AccountantOptions(), lambda: 1e9, store)
        service.apply_node_report(report(1, {"p": 1}))
        with monkeypatch.context() as patch:
            patch.setattr(store, "delete_node_report", fail)
            service.remove_node("n1")
        assert service.storage_error
        service.run_periodic_tasks()
        assert (list(store.load_reports()), service.storage_error) == ([], "")
