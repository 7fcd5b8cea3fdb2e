"""Tests that every synced replica is ready and forwards to the leader, and that no handover admits unchecked growth."""

import http.client
import itertools
import json
import signal
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from pinfold.parts.queues.accounting.node_report import encode_report
from pinfold.proto import queues_v1_pb2 as v1
from pinfold.proto.queues_v1_pb2_grpc import QueuesStub
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.api_server import token
from tests.parts.queues.accountant.clusters import pod_group, report
from tests.parts.queues.accountant.deployment import deployed, growth, running_pod
from tests.parts.queues.accountant.processes import review_status_code

pytestmark = pytest.mark.long


def is_leader(replica):
    return "pinfold_queue_answers 1\n" in replica.client.get("/metrics")


def two_replicas(site, **options):
    holder = site.start("a", **options)
    wait_until(lambda: is_leader(holder))
    return holder, site.start("b", **options)


def test_standby_is_ready_and_forwards_requests_to_leader(tmp_path):
    with deployed(tmp_path) as site:
        holder, standby = two_replicas(site)
        assert review_status_code(holder, growth("p0", 1, 6)) == 200
        assert "reserved by admitted resizes 5 cores" in standby.review(growth("p1", 1, 5))["status"]["message"]
        assert review_status_code(standby, growth("p1", 1, 4)) == 200

        sent = encode_report(report(1, {"p0": 2}))
        assert site.call(standby, "/v1/reports", sent, token=token("agent", "n2"))[0] == 403
        assert json.loads(site.call(standby, "/v1/reports", sent, token=token("agent", "n1"))[1])["taken"] == "applied"
        assert holder.send(sent) == "old"

        status, text = site.call(standby, "/v1/reservations", token=token("reader"))
        assert (status, len(json.loads(text)["reservations"])) == (200, 2)
        assert site.call(standby, "/v1/queue?name=none", token=token("reader"))[0] == 404
        trust = grpc.ssl_channel_credentials(site.ca.certificate.read_bytes())
        with grpc.secure_channel(f"127.0.0.1:{standby.grpc_port}", trust) as channel:
            stub, options = (
                QueuesStub(channel),
                {"metadata": [("authorization", f"Bearer {token('reader')}")], "timeout": 30},
            )
            assert len(stub.ListReservations(v1.ListReservationsRequest(), **options).reservations) == 2
            assert stub.GetQueue(v1.GetQueueRequest(name="leaf"), **options).queue.name == "leaf"
            assert not stub.CheckResize(v1.CheckResizeRequest(pod="prod/p1", set={"c.cpu": "9"}), **options).allowed
            with pytest.raises(grpc.RpcError, match="NOT_FOUND"):
                stub.GetQueue(v1.GetQueueRequest(name="none"), **options)


def test_new_leader_counts_resize_admitted_by_previous_leader(tmp_path):
    with deployed(tmp_path) as site:
        holder, standby = two_replicas(site)
        assert review_status_code(holder, growth("p0", 1, 9)) == 200
        holder.process.send_signal(signal.SIGTERM)
        wait_until(lambda: is_leader(standby))
        assert review_status_code(standby, growth("p1")) == 403
        assert holder.process.wait(30) == 0


def test_new_leader_delays_upsizes_if_ledger_handover_fails(tmp_path):
    with deployed(tmp_path) as site:
        site.api.leases.put("an earlier release, without an address", 3600)
        forward = {"address": "127.0.0.1", "tokenFile": str(tmp_path / "token")}
        replica = site.start(
            "a", lease={"name": "queues", "namespace": "pinfold", "durationSeconds": 3600, "forward": forward}
        )
        site.api.leases.put("")
        wait_until(lambda: "is waiting until the API server" in site.call(replica, "/readyz?verbose")[1])
        assert review_status_code(replica, growth("p0")) == 503


def test_a_terminating_replica_is_unready_and_still_forwards(tmp_path):
    with deployed(tmp_path) as site:
        forward = {"address": "127.0.0.1", "tokenFile": str(tmp_path / "token"), "drainSeconds": 3600}
        holder, standby = two_replicas(site, lease={"name": "queues", "namespace": "pinfold", "forward": forward})
        holder.process.send_signal(signal.SIGTERM)
        wait_until(lambda: is_leader(standby))
        assert site.call(holder, "/readyz")[0] == 503
        assert [review_status_code(holder, growth("p0", 1, cores)) for cores in (10, 9)] == [403, 200]


@pytest.mark.parametrize(
    ("ending", "pods"), [(signal.SIGTERM, 2), (signal.SIGKILL, 150)], ids=["one page", "two pages"]
)
def test_new_leader_counts_the_pod_events_that_its_stalled_watch_has_missed(tmp_path, ending, pods):
    with deployed(tmp_path, pods=pods, limit=pods + 8) as site:
        holder, standby = two_replicas(site, duration=3)
        with site.api.delaying_last_pod_watch():
            assert review_status_code(holder, growth("p0", 1, 9)) == 200
            site.api.put(running_pod("p0", 9, 2))
            wait_until(lambda: not holder.get("/v1/reservations")["reservations"])
            holder.process.send_signal(ending)
            assert wait_until(lambda: {review_status_code(standby, growth("p1"))} - {503}) == {403}


def test_new_leader_admits_no_growth_until_it_has_seen_the_cluster(tmp_path):
    with deployed(tmp_path) as site:
        holder, standby = two_replicas(site)
        site.api.failing["PodGroup"] = 503
        holder.process.send_signal(signal.SIGTERM)
        wait_until(lambda: "is waiting until the API server" in site.call(standby, "/readyz?verbose")[1])
        assert [review_status_code(standby, growth("p1", 1, cores)) for cores in (2, 0.5)] == [503, 200]
        site.api.failing.clear()
        wait_until(lambda: is_leader(standby))
        assert review_status_code(standby, growth("p1")) == 200


def test_query_to_a_frozen_leader_delays_no_metrics_and_is_answered_by_its_successor(tmp_path):
    with deployed(tmp_path) as site, ThreadPoolExecutor() as threads:
        holder, standby = two_replicas(site, duration=4)
        assert site.call(standby, "/v1/queues", token=token("reader"))[0] == 200
        holder.process.send_signal(signal.SIGSTOP)
        query = threads.submit(site.call, standby, "/v1/queues", token=token("reader"))
        wait_until(lambda: is_leader(standby))
        assert query.result()[0] == 200


def test_leader_keeps_the_lease_if_a_node_report_cannot_be_saved(tmp_path):
    with deployed(tmp_path) as site:
        holder, nodes = site.start("a"), tmp_path / "a/state/nodes"
        wait_until(lambda: is_leader(holder))
        nodes.rmdir()
        assert holder.send(encode_report(report(1, {"p0": 1}))) == "applied"
        (saved,) = nodes.iterdir()
        saved.unlink()
        nodes.rmdir()
        nodes.write_text("in the way")
        assert holder.send(encode_report(report(2, {"p0": 2}))) == "applied"
        renewals = site.api.count("/leases/queues")
        wait_until(lambda: site.api.count("/leases/queues") >= renewals + 2)
        status, text = site.call(holder, "/readyz?verbose")
        assert (status, str(nodes) in text, review_status_code(holder, growth("p1"))) == (200, True, 200)


def test_leader_crash_defers_upsizes_but_allows_downsizes(tmp_path):
    with deployed(tmp_path) as site:
        holder, standby = two_replicas(site)
        holder.process.kill()
        holder.process.wait()
        status = standby.review(growth("p0"))["status"]
        assert (status["code"], status["details"]) == (503, {"retryAfterSeconds": 1})
        assert "try again" in status["message"]
        assert review_status_code(standby, growth("p0", 1, 0.5)) == 200


def test_replica_does_not_acquire_lease_before_listing_pods(tmp_path):
    with deployed(tmp_path) as site, ThreadPoolExecutor() as threads:
        site.api.generated["Pod"] = (1, lambda _: 1 / 0)
        starting = threads.submit(site.start, "a")
        wait_until(lambda: site.api.count("/leases/queues") >= 3)
        assert site.api.leases.holder() == ""
        del site.api.generated["Pod"]
        wait_until(lambda: is_leader(starting.result()))


@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGKILL], ids=lambda each: each.name)
def test_concurrent_resizes_stop_exactly_at_the_limit(tmp_path, ending):
    with deployed(tmp_path, pods=60, limit=100) as site:
        holder, standby = two_replicas(site, duration=6)
        replicas, admitted = itertools.cycle([holder, standby]), []

        def resize(name):
            while True:
                try:
                    code = review_status_code(next(replicas), growth(name))
                except OSError, http.client.HTTPException:
                    continue  # failurePolicy: Fail
                if code == 200:
                    site.api.put(running_pod(name, 2, 2))
                    admitted.append(name)
                    if len(admitted) >= 10:
                        holder.process.send_signal(ending)
                if code != 503:
                    return code

        with ThreadPoolExecutor(8) as threads:
            codes = list(threads.map(resize, (f"p{each}" for each in range(60))))
        # A killed holder's last reservations are lost with their responses, so these resizes are simply repeated.
        assert (codes.count(200), codes.count(403)) == (40, 20)


def test_forged_admission_review_neither_reserves_quota_nor_reveals_usage(tmp_path):
    with deployed(tmp_path) as site:
        site.api.put(pod_group("other", "dept"))
        site.api.put(running_pod("own", 1, group="other"))
        replica = site.start("a", duration=None)
        for forged in (growth("guess", 1, 9), growth("guess", 1, 99), growth("own", 1, 9)):
            status = replica.review(forged)["status"]
            assert "has not seen this pod" in status["message"]
            assert "limit" not in status["message"]
        assert review_status_code(replica, growth("p0", 1, 9)) == 200
