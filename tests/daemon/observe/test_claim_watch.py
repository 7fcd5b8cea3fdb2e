"""CPUs beside claimed devices (DRA), with a running agent and a fake API server."""

import threading
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from pinfold.commands.cli import cli
from pinfold.config.schema import Config
from pinfold.daemon.observe.claim_readers import SLICES
from pinfold.daemon.observe.claim_watch import ClaimWatch
from pinfold.daemon.observe.observer import PodSources
from pinfold.model.resource_claims import ClaimReference
from pinfold.model.state import EMPTY_STATE, PodRecord
from pinfold.pods.desired import DesiredPod
from pinfold.pods.sources.listed_pods import PodCache
from pinfold.status.display.page.pods import render_pods
from pinfold.support.display.html_text import render
from pinfold.support.servers.health import HealthChecks
from tests.harness.claim_node import APIServer, agent_of, pinned
from tests.harness.claims import DRIVER, claiming_pod
from tests.harness.device_node import NODES, cpus
from tests.harness.nodes import named
from tests.harness.waiting import wait_until
from tests.occupancy.cluster.agents import small
from tests.support.kube.servers import served


def command(*arguments):
    return " ".join(CliRunner().invoke(cli, list(map(str, arguments))).output.split())


def doctor(agent):
    return command("doctor", "--config", agent.directory / "config.yaml")


def test_cpus_follow_claims_and_every_output_shows_the_devices(tmp_path):
    api = APIServer()
    api.denials = 2
    with agent_of(tmp_path, api) as (agent, server):
        api.add("a", "gpu-0", "12")
        first = pinned(agent, "a")
        api.add("plain")
        plain = pinned(agent, "plain")
        api.add("full", "gpu-0", "4")
        full = pinned(agent, "full")

        assert (cpus(first) <= NODES[0], first["misaligned"]) == (True, "")
        assert first["claimedDevices"] == [{"driver": DRIVER, "name": "gpu-0", "numa": 0, "containers": ["main"]}]
        assert (cpus(plain) <= NODES[1], "claimedDevices" in plain) == (True, False)
        assert cpus(full) <= NODES[1]
        assert f"has 1 {DRIVER} on NUMA node 0, but is allocated CPUs on NUMA node 1" in full["misaligned"]
        requests = [asked.path.rpartition("/")[2] for asked in server.asked if "resource.k8s.io" in asked.path]
        assert sorted(requests) == ["a", "a", "a", "full", "resourceslices", "resourceslices"]

        shown = f"has claimed {DRIVER}/gpu-0 on NUMA node 0"
        assert f"default/a {shown}" in command("status", "--socket", tmp_path / "control.sock")
        assert shown in command("explain", "a", "--socket", tmp_path / "control.sock")
        page = render(render_pods({**agent.control.call("status", {}), "pods": [first | {"readings": {}}]}, {}))
        assert f'title="{DRIVER}/gpu-0 on NUMA node 0">1 claimed device' in page
    (log,) = tmp_path.glob("**/decisions.jsonl")
    assert "0 differ" in command("replay", "--check", log)
    assert f'"driver":"{DRIVER}","name":"gpu-0","numa_node":0' in log.read_text()


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "fault", "reason"),
    [
        ("resourceclaims", 403, "permission denied; allow the agent"),
        ("resourceclaims", {"status": []}, "status: must be an object"),
        ("resourceclaims", {"status": {}}, "is not allocated"),
        ("resourceclaims", "hang", "the API server has not responded"),
        ("resourceslices", 404, "needs Kubernetes 1.34"),
        ("resourceslices", 500, "HTTP 500"),
        ("resourceslices", "hang", "the API server has not listed"),
    ],
)
def test_a_pod_is_pinned_and_doctor_says_why_if_the_api_fails(tmp_path, kind, fault, reason):
    api = APIServer()
    api.faults[kind] = fault
    with agent_of(tmp_path, api, wait=0.3 if fault == "hang" else 300.0) as (agent, _):
        api.add("a", "gpu-1")
        before = pinned(agent, "a")
        assert reason in before["misaligned"]
        if fault == "hang":
            return
        assert reason in doctor(agent)
        assert agent.control.call("status", {})["ready"]
        api.faults.clear()
        api.add("b", "gpu-1")
        assert cpus(pinned(agent, "a", lambda pod: "unknown" not in pod["misaligned"])) == cpus(before)


@pytest.mark.long
def test_running_pods_stay_and_are_judged_when_an_agent_starts_to_follow_claims(tmp_path):
    def restarted(before):
        api = APIServer()
        api.pods, api.claims = before.pods, before.claims
        return api

    blind = APIServer()
    blind.faults["resourceslices"] = 403
    blind.add("near", "gpu-0")
    blind.add("far", "gpu-1")
    with agent_of(tmp_path, blind) as (agent, _):
        before = [cpus(pinned(agent, name)) for name in ("near", "far")]
    with agent_of(tmp_path, restarted(blind)) as (agent, _):
        near, far = (pinned(agent, name, lambda pod: pod.get("claimedDevices")) for name in ("near", "far"))
    assert [cpus(near), cpus(far)] == before
    assert (near["misaligned"], "on NUMA node 1, but" in far["misaligned"]) == ("", True)


def test_a_starting_container_ends_the_wait_for_a_hanging_api_server_before_the_runtime_gives_up():
    api, starting, woken = APIServer(), set(), threading.Event()
    api.faults = {"resourceclaims": "hang", "resourceslices": "hang"}
    managers, listed = small(), [DesiredPod(named("a"), claims=(ClaimReference("a"),))]
    with served(api.answer) as server:
        settings = {
            "sources": {"apiserver": {"url": server.url, "timeoutSeconds": 60}},
            "podResources": {"upstream": {"waitSeconds": 300}},
            "enforcement": {"nri": {"waitSeconds": 0.02}},
        }
        watch = ClaimWatch(Config.model_validate(settings), woken.set, lambda: frozenset(starting))
        try:
            assert watch.update(managers, EMPTY_STATE, listed)[0]["a"].is_awaited
            starting.add("a")
            assert watch.update(managers, EMPTY_STATE, listed)[0]["a"].is_awaited
            wait_until(woken.is_set)
            assert not watch.update(managers, EMPTY_STATE, listed)[0]["a"].is_awaited
        finally:
            watch.stop()
            api.over.set()


def test_claims_are_forgotten_once_their_pod_is_neither_listed_nor_admitted():
    watch = ClaimWatch(Config(), lambda: None, frozenset)
    listed = [DesiredPod(named(name), claims=(ClaimReference(name),)) for name in ("admitted", "waiting")]
    state = replace(EMPTY_STATE, pods={"admitted": PodRecord(listed[0].pod)})
    assert list(watch.update(small(), state, listed)[0]) == ["admitted", "waiting"]
    assert list(watch.update(small(), state, [])[0]) == ["admitted"]
    assert list(watch.update(small(), EMPTY_STATE, [])[0]) == []


def test_the_names_of_generated_claims_come_from_any_source_that_has_them():
    complete, bare = claiming_pod("a"), claiming_pod("a")
    del bare["status"]["resourceClaimStatuses"]
    sources = []
    for name, listed in (("kubelet", bare), ("apiserver", complete)):
        cache = PodCache(name)
        cache.put(listed)
        sources.append(SimpleNamespace(name=name, view=partial(cache.build_source_view, 1.0)))
    (merged,) = PodSources(sources, HealthChecks()).poll().wanted
    assert (merged.source, {reference.claim for reference in merged.claims}) == ("kubelet", {"a"})


@pytest.mark.long
def test_nothing_is_requested_without_a_topology_policy(tmp_path):
    api = APIServer()
    with agent_of(tmp_path, api, policy="none") as (agent, server):
        api.add("a", "gpu-1")
        assert pinned(agent, "a")["misaligned"] == ""
        assert not [asked for asked in server.asked if "resource.k8s.io" in asked.path]
        expected = "2 of 2 claimable devices have a NUMA node with CPUs, but pinfold's topologyManagerPolicy is none"
        assert f"{DRIVER}: {expected}" in doctor(agent)
        assert SLICES in [asked.path for asked in server.asked]
