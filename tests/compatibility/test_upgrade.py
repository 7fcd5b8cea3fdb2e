"""Earlier releases, installed from the git history, allocate for some pods. The upgrade keeps these allocations."""

import subprocess
import sys
from dataclasses import replace
from importlib.resources import files
from pathlib import Path

import pytest
import yaml

from pinfold.client import connect_pod_resources
from pinfold.model.pod import CPU_PREFERENCES, HIDE_HYPERTHREADS
from tests.e2e import unusual_pods
from tests.harness.agents import TWO_SOCKETS, Agent, launched, pod_text, queued_pod_text
from tests.pods.sources.pods_service import Kubelet, serving
from tests.release.earlier import PREVIOUS, extract_release
from tests.support.kube.servers import pod

pytestmark = pytest.mark.real  # for the git history
POLICIES = {
    "memoryManagerPolicy": "Static",
    "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}],
    "topologyManagerPolicy": "best-effort",
    "topologyManagerScope": "pod",
    "featureGates": {"PodLevelResourceManagers": True},
    "resize": {"exclusive": True},
}


def install(version, tmp_path_factory):
    """Return the environment in which `python -P` runs a release."""
    source = extract_release(version, tmp_path_factory.mktemp("source"), ":!tests")
    target = tmp_path_factory.mktemp("installed")
    options = ("--quiet", "--no-deps", "--no-index", "--no-build-isolation", "--no-compile", f"--target={target}")
    subprocess.run([sys.executable, "-m", "pip", "install", *options, source], check=True)
    environment = {"PYTHONPATH": str(target)}
    assert run(environment, "-m", find_module(environment), "--version").startswith(f"pinfold {version} ")
    return environment


def find_module(environment):
    """Up to 0.9.0, the package is `agent`."""
    return "agent" if Path(environment["PYTHONPATH"], "agent").is_dir() else "pinfold"


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    return install(PREVIOUS, tmp_path_factory)


def run(environment, *arguments, given=""):
    command = [sys.executable, "-P", *arguments]
    done = subprocess.run(command, env=environment, input=given, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def agents(directory, previous, **config):
    """Return this release's agent and the previous release's, with the same directory."""
    node = {"root": str(TWO_SOCKETS), "kubeletRoot": str(directory / "kubelet")}
    current = Agent(directory, {"node": node, **config})
    return current, replace(current, launcher=("-P", "-m", find_module(previous)), environment=previous)


def allocations(agent):
    """Return each pod's exclusive CPUs and memory, as a monitoring agent sees them."""
    with connect_pod_resources(agent.socket) as connection:
        return {each.name: each for each in connection.list_pods()}


def until_pods(agent, count):
    return agent.until(lambda status: len(status["pods"]) == count)


def assert_nothing_set_aside(agent):
    assert [each.name for each in agent.directory.rglob("*") if "damaged" in each.name or "newer" in each.name] == []


def kubernetes_pods():
    """Return a pod for each unusual trait, and some ordinary pods."""
    pods = list(unusual_pods.generate(1, "group", "n1"))[: len(unusual_pods.TRAITS)]
    for number, each in enumerate(pods):
        each["metadata"] |= {"namespace": "default", "uid": f"uid-{number}"}
    return [*pods, pod("resized", cpu="2"), pod("waiting", cpu="2"), pod("shared"), pod("unplaced", 2, "31")]


def annotated(name, annotations):
    manifest = yaml.safe_load(pod_text(name, "2"))
    manifest["metadata"]["annotations"] = annotations
    return yaml.safe_dump(manifest)


def idle_cpus(agent):
    pods = agent.until(lambda status: status["ready"])["pods"]
    return {pod["name"]: pod["containers"][0].get("idleCpus") for pod in pods}


def test_preferences_stay_in_effect(tmp_path, previous):
    current, earlier = agents(tmp_path, previous, **POLICIES)
    with launched(earlier):
        earlier.manifest("new", annotated("new", {CPU_PREFERENCES: "one-thread-per-core,numa-node=1"}))
        earlier.until_pod("new")
        earlier.manifest("old", annotated("old", {HIDE_HYPERTHREADS: "true"}))
        earlier.until_pod("old")
        before = allocations(earlier)
    with launched(current):
        assert (idle_cpus(current), allocations(current)) == ({"new": "24", "old": "17"}, before)
    assert_nothing_set_aside(current)


def test_pod_that_0_5_0_has_left_short_without_a_mark_is_marked_and_gets_the_rest(tmp_path, tmp_path_factory):
    sources = {"manifests": None, "pods": {"socket": str(tmp_path / "pods.sock")}}
    release = install("0.5.0", tmp_path_factory)
    settings = {"sources": sources, "topologyManagerPolicy": "single-numa-node"}
    current, earlier = agents(tmp_path, release, reservedSystemCPUs="0,16", **settings)
    kubelet = Kubelet()
    kubelet.add(pod("db", cpu="4"), pod("job", cpu="10"))
    with serving(tmp_path / "pods.sock", kubelet):
        with launched(earlier):
            until_pods(earlier, 2)
            kubelet.add(pod("db", 2, "8"))
            earlier.until(lambda status: status["pods"][0]["degraded"])
        with launched(agents(tmp_path, release, reservedSystemCPUs="0-1,16", **settings)[1]) as reserving:
            reserving.until(lambda status: "now reserved" in status["pods"][0]["degraded"])
        with launched(earlier):
            earlier.until(lambda status: not status["pods"][0]["degraded"])
            before = allocations(earlier)
        with launched(current):
            current.until(lambda status: status["pods"][0]["degraded"])
            assert allocations(current) == before
            explained = run(None, "-m", "pinfold", "explain", "db", "--socket", str(tmp_path / "control.sock"))
            assert "degraded (ResizeDoesNotFit)" in explained
            kubelet.remove("uid-job")
            assert not until_pods(current, 1)["pods"][0]["degraded"]
            assert len(allocations(current)["db"].containers[0].cpu_ids) == 8


def test_pod_that_0_5_0_has_split_in_a_repair_is_marked_and_not_moved(tmp_path, tmp_path_factory):
    release = install("0.5.0", tmp_path_factory)
    settings = {"topologyManagerPolicy": "single-numa-node"}
    with launched(agents(tmp_path, release, reservedSystemCPUs="0,16", **settings)[1]) as earlier:
        for name, cpus in (("db", "4"), ("job", "10")):
            earlier.manifest(name, pod_text(name, cpus))
            earlier.until_pod(name)
    current, earlier = agents(tmp_path, release, reservedSystemCPUs="0-1,16-17", **settings)
    with launched(earlier):
        earlier.until(lambda status: status["pods"][0]["degraded"])
        run(release, "-m", "agent", "checkpoint", "repair", "--apply", f"--config={tmp_path / 'config.yaml'}")
        assert not earlier.until(lambda status: status["ready"])["pods"][0]["degraded"]
        before = allocations(earlier)
    with launched(current):
        db, job = current.until(lambda status: status["ready"])["pods"]
        assert (db["degradedReason"], job["degraded"], allocations(current)) == ("Misaligned", "", before)


def test_preferences_do_not_move_the_pods_of_0_3_0_which_ignores_them(tmp_path, tmp_path_factory):
    current, earlier = agents(tmp_path, install("0.3.0", tmp_path_factory), **POLICIES)
    with launched(earlier):
        earlier.manifest("old", annotated("old", {HIDE_HYPERTHREADS: "true"}))
        earlier.until_pod("old")
        before = allocations(earlier)
    with launched(current):
        (old,) = current.until(lambda status: status["ready"])["pods"]
        assert allocations(current) == before
    assert old["containers"][0].get("idleCpus") is None
    assert "recreate the pod" in old["unmetPreferences"]


def test_kubernetes_pods_keep_their_allocations(tmp_path, previous):
    sources = {"manifests": None, "pods": {"socket": str(tmp_path / "pods.sock")}}
    current, earlier = agents(tmp_path, previous, sources=sources, **POLICIES)
    kubelet, pods = Kubelet(), kubernetes_pods()
    kubelet.add(pod("first", cpu="3"), *pods)
    with serving(tmp_path / "pods.sock", kubelet), launched(earlier):
        until_pods(earlier, len(pods) + 1)
        kubelet.add(pod("resized", 2, "4"), pod("waiting", 2, "30"))
        kubelet.remove("uid-first")  # an agent without the state would now choose other CPUs
        until_pods(earlier, len(pods))
        before = allocations(earlier)
    assert len(before["resized"].containers[0].cpu_ids) == 4
    assert sum(bool(each.cpu_ids or each.containers[0].cpu_ids) for each in before.values()) >= 10

    with launched(current):
        assert len(current.status()["pods"]) == len(pods)  # without a kubelet, they come from the state alone
        with serving(tmp_path / "pods.sock", kubelet):
            current.until(lambda status: status["ready"])
            assert allocations(current) == before
    assert_nothing_set_aside(current)


def test_host_with_queues_keeps_its_allocations_evictions_and_mode_after_a_reclaim(tmp_path, previous):
    queues = {
        "enabled": True,
        "objects": [str(files("pinfold.tools.examples") / "queues.yaml")],
        "api": {"port": 0},
        "queuePriorityInQuotaReclaim": True,
        "stateDirectory": str(tmp_path / "accountant"),
        "ledger": True,
        "reclaim": True,
    }
    current, earlier = agents(tmp_path, previous, reservedSystemCPUs="0-25", queues=queues)
    with launched(earlier):
        earlier.manifest("z", pod_text("z", "2"))
        earlier.until_pod("z")
        preemptible = {"kai.scheduler/preemptibility": "preemptible"}
        earlier.manifest("batch", queued_pod_text("batch", "4", "research", preemptible))
        earlier.until_pod("batch")
        earlier.manifest("urgent", queued_pod_text("urgent", "4", "prod"))
        assert [each["name"] for each in earlier.until_pod("urgent")["refused"]] == ["batch"]
        run(previous, "-m", "pinfold", "pause", f"--socket={tmp_path / 'control.sock'}")
        before = allocations(earlier)
        (eviction,) = earlier.status()["evictions"]
    with launched(current):
        status = current.until(lambda status: status["refused"])
        assert (allocations(current), status["paused"]) == (before, True)
        (kept,) = status["evictions"]
        assert kept.items() >= eviction.items()
    assert_nothing_set_aside(current)
    run({}, "-m", "pinfold", "replay", "--check", *map(str, current.state.glob("decisions*")))
