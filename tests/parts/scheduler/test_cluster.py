"""The extender's view while its watches stall, break and resume, and its reads and writes beside the scheduler's calls."""

import threading
import time
from contextlib import contextmanager
from dataclasses import replace

import pytest

from pinfold.occupancy.formats.heartbeat import Heartbeat
from pinfold.parts.scheduler import cluster as live
from pinfold.parts.scheduler.cluster import ClaimNotReservedError, LiveCluster, NotSyncedError
from pinfold.parts.scheduler.rules.placement import BINDING_VOLUMES
from pinfold.support.kube import supervised_watch
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.list_watch import WatchTimeouts
from tests.e2e.claims import with_claim
from tests.harness.waiting import wait_for_value, wait_until
from tests.occupancy.cluster.agents import Worker
from tests.parts.scheduler.rules.pool import VOLUME, pending
from tests.support.kube.servers import event, pod, served


class APIServer:
    """Serves the nodes n1 and n2. Its watches deliver no changes, so the extender learns of them only from a list."""

    def __init__(self):
        heartbeat = Heartbeat(time.time(), 3600)
        self.reports = [Worker(name=name, in_pod=False).topology(heartbeat) for name in ("n1", "n2")]
        self.pods, self.objects, self.more_pods = [], {}, False
        self.watches, self.lists_fail = "end", False
        self.closed = threading.Event()

    def answer(self, asked, answer):
        kind = "Pod" if asked.path.startswith("/api/v1") else "NodeResourceTopology"
        if asked.watch and self.watches == "fail":
            answer.json({}, 503)
        elif asked.watch:
            answer.open()
            if self.watches == "expire":
                answer.send(event("ERROR", {"code": 410}))
            self.closed.wait(None if self.watches == "stall" else 0.05)
            answer.end()
        elif "limit" not in asked.query:
            found = self.objects.get(asked.path.rpartition("/")[2]) if asked.method == "GET" else {}
            answer.json(found or {}, 404 if found is None else 200)
        elif self.lists_fail:
            answer.json({}, 503)
        else:
            metadata = {"resourceVersion": "1", "continue": "more" if self.more_pods and kind == "Pod" else ""}
            items = self.pods if kind == "Pod" else self.reports
            answer.json({"kind": f"{kind}List", "metadata": metadata, "items": items})

    @contextmanager
    def running(self):
        with served(self.answer) as self.server:
            self.cluster = LiveCluster(ConnectionSettings(self.server.url))
            self.cluster.start()
            try:
                wait_for_value(lambda: self.cluster.problem, "")
                yield self
            finally:
                self.cluster.stop()
                self.closed.set()

    def rejecting(self, cpus=4):
        with self.cluster.locked() as placement:
            return [name for name in ("n1", "n2") if placement.check(pending("new", cpus), name).reason]

    def bind(self, name, cpu, node):
        self.objects[name] = pod(name, cpu=cpu)
        self.cluster.bind("default", name, f"uid-{name}", node)


@pytest.fixture
def api(monkeypatch):
    monkeypatch.setattr(supervised_watch, "TIMEOUTS", WatchTimeouts(watch_seconds=0.2, late_seconds=0.3))
    monkeypatch.setattr(supervised_watch, "RECOVERY_SECONDS", 0.2)
    monkeypatch.setattr(live, "_MAX_BACKOFF_SECONDS", 0.2)
    with APIServer().running() as api:
        yield api


def test_stalled_watch_is_replaced_by_a_list(api):
    api.watches, api.pods = "stall", [pod("a", cpu="4")]
    wait_for_value(api.rejecting, ["n1"])


@pytest.mark.parametrize("watches", ["stall", "fail"])
def test_extender_without_a_current_view_says_so_and_binds_no_guaranteed_pod(api, monkeypatch, watches):
    if watches == "fail":
        monkeypatch.setattr(live, "OUTDATED_SECONDS", 0.2)
    api.lists_fail, api.watches = True, watches
    wait_until(lambda: api.cluster.problem.startswith("the extender has no current list"), timeout=20)
    with pytest.raises(NotSyncedError):
        api.bind("a", "1", "n1")
    assert not [each for each in api.server.asked if each.method == "POST"]
    monkeypatch.undo()
    api.lists_fail, api.watches = False, "end"
    wait_for_value(lambda: api.cluster.problem, "")


@pytest.mark.long(light=True)
def test_report_that_was_deleted_during_a_gap_in_the_watch_is_forgotten(api):
    assert api.rejecting(8) == ["n1", "n2"]
    api.reports, api.watches = api.reports[:1], "expire"
    wait_for_value(lambda: api.rejecting(8), ["n1"])


def test_first_page_of_a_sync_is_not_applied(api):
    """The watch that follows it starts at an older version."""
    api.more_pods, api.pods, api.watches = True, [pod("a", cpu="4")], "stall"
    wait_until(lambda: sum(each.path == "/api/v1/pods" and not each.watch for each in api.server.asked) > 2)
    assert api.rejecting() == []


def test_claim_tells_on_which_node_the_room_is_kept(api):
    first = replace(pending("db", 4, **VOLUME), namespace="default")
    assert api.cluster.filter(first, ["n1", "n2"]) == (["n1", "n2"], {})
    wait_until(lambda: any(each.path.endswith("/persistentvolumeclaims/data") for each in api.server.asked))
    assert api.rejecting() == ["n1", "n2"]
    api.objects["data"] = {"metadata": {"annotations": {"volume.kubernetes.io/selected-node": "n2"}}}
    wait_for_value(api.rejecting, ["n2"])
    assert api.cluster.filter(pending("next", 4), ["n1", "n2"]) == (["n1"], {"n2": BINDING_VOLUMES})


def test_only_a_pod_that_misses_its_exclusive_cpus_gets_an_event(api):
    for name, cpu, node in (("pinned", "1", "n1"), ("shared", "500m", "plain"), ("unpinned", "1", "plain")):
        api.bind(name, cpu, node)
    (found,) = wait_until(lambda: [each.body for each in api.server.asked if each.path.endswith("/default/events")])
    assert (found["involvedObject"]["uid"], found["type"], found["reason"]) == ("uid-unpinned", "Warning", "NotPinned")


OWN = {"resource": "pods", "name": "a", "uid": "uid-a"}
OTHER = {"resource": "pods", "name": "a", "uid": "uid-of-an-earlier-a"}
GROUP = {"apiGroup": "scheduling.k8s.io", "resource": "podgroups", "name": "gang", "uid": "uid-gang"}


def bind_with_claim(api, cpu, claim):
    api.objects |= {"a": with_claim(pod("a", cpu=cpu), resourceClaimName="gpu"), "gpu": claim}
    api.cluster.bind("default", "a", "uid-a", "n1")


def count_bindings(api):
    return sum(asked.path.endswith("/binding") for asked in api.server.asked)


@pytest.mark.parametrize("cpu", ["4", "0"], ids=["guaranteed", "shared"])
@pytest.mark.parametrize("status", [{}, {"reservedFor": [OTHER]}])
def test_pod_is_not_bound_while_its_claim_is_not_reserved_for_it(api, cpu, status):
    with pytest.raises(ClaimNotReservedError, match="ResourceClaim gpu"):
        bind_with_claim(api, cpu, {"status": status})
    assert (count_bindings(api), api.rejecting()) == (0, [])


@pytest.mark.parametrize("consumers", [[OTHER, OWN], [GROUP], None], ids=["shared", "group", "older API"])
def test_pod_is_bound_if_its_claim_is_reserved_or_cannot_be_checked(api, consumers):
    bind_with_claim(api, "4", consumers and {"status": {"reservedFor": consumers}})
    assert count_bindings(api) == 1
