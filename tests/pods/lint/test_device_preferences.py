"""A pod whose device is on a NUMA node that cannot meet its CPU preferences gets the remedy from every command."""

import json
from dataclasses import replace

import pytest
from click.testing import CliRunner

from pinfold.commands.cli import cli
from pinfold.explain.display.explanation import explain_each
from pinfold.explain.rules.waiting import WaitingPods
from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.parts.queues.formats.queue_objects import decode_node
from pinfold.pods.formats.workloads.pod_templates import decode_templates
from pinfold.policies.managers import start
from pinfold.reconcile.devices.assigned import misaligned
from pinfold.reconcile.observation import Observation
from pinfold.tools.kubectl.rules.fit import evaluate_workload_fit
from tests.harness.extender_cluster import Cluster, pending
from tests.harness.nodes import named, node
from tests.harness.pods import app
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular
from tests.tools.kubectl.rules.fitting import spec, workload

GPU = "example.com/gpu"
CAUSE = "devices are chosen without regard to CPU preferences"
WHOLE = "set the CPU policy option full-pcpus-only for the node pool, or remove"
# NUMA node 0 has the cores 0+8 to 3+11, in two L3 caches. Each case reserves all but two of its CPUs.
CASES = [
    ("whole-cores", "1,2", f"{WHOLE} whole-cores"),
    ("one-thread-per-core", "1,2", f"{WHOLE} one-thread-per-core"),
    ("one-l3-cache", "1,2", "remove one-l3-cache"),
    ("performance-cores", "1,9", "remove performance-cores"),
    ("whole-cores,one-l3-cache", "2,3", f"{WHOLE} whole-cores from"),
    ("whole-cores,one-l3-cache", "1,2", "remove whole-cores,one-l3-cache"),
]


def cluster_with(free, policy="single-numa-node", **config):
    """Return a node with these free CPUs on NUMA node 0, and an empty NUMA node 1. Both have GPUs."""
    reserved = CPUSet.parse("0-3,8-11") - CPUSet.parse(free)
    managers = node(regular(16, numa=2, smt=2, cache_cores=2), str(reserved), topology_policy=policy, **config)
    types = {"efficiency": CPUSet.parse("0-1,8-9"), "performance": CPUSet.parse("2-7,10-15")}
    managers = start(replace(managers.machine, core_types=types), managers.config)
    devices = NodeDevices({}, {GPU: (1, 1, 2, 2)}, True, has_tokens=True, kubelet_policy=policy)
    return Cluster(managers=managers, devices=devices)


def manifest(preferences, cpus=2, limits=None):
    limits = {GPU: "1", CPU_TOKENS: str(cpus)} if limits is None else limits
    metadata = {"name": "new", "annotations": {CPU_PREFERENCES: preferences}}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec(str(cpus), limits)}


def ask_everyone(cluster, preferences, cpus=2):
    """Return what `explain`, `fit` and the extender say about a new pod, and `status` once it has a GPU of NUMA node 0."""
    worker, document = cluster.worker, manifest(preferences, cpus)
    asks = f"cpu={cpus} memory=1Gi {GPU}=1 {CPU_TOKENS}={cpus}"
    pod = replace(named("new", app(asks, asks)), annotations={CPU_PREFERENCES: preferences})
    templates = decode_templates(json.dumps(document).encode(), "new.yaml", gates=worker.managers.gates).templates
    capacity = replace(worker.capacity, has_kubelet=True)
    (explained,) = explain_each(snapshot_of(worker.managers, capacity, worker.state, devices=worker.devices), templates)
    nodes = [(decode_node(worker.node(allocatable={GPU: "4", CPU_TOKENS: "64"})), worker.node_view())]
    answers = {
        "explain": explained.text,
        "fit": evaluate_workload_fit(workload(document), nodes).nodes[0].reason,
        "extender": cluster.placement.check(pending(pod), "n1").reason,
    }
    tokens = {"new": frozenset(f"0-{index}" for index in range(cpus))}
    worker.devices = replace(worker.devices, pods={"new": {"app": {GPU: (1,)}}}, tokens=tokens)
    worker.run(pod)
    shown = WaitingPods(worker.managers, capacity, worker.state, Observation(devices=worker.devices)).advised_state
    mark = shown.pods["new"].unplaced or misaligned(worker.managers, worker.state, worker.devices).get("new")
    return answers | {"status": mark.message if mark else ""}


@pytest.mark.long(light=True)
@pytest.mark.parametrize("policy", ["single-numa-node", "restricted"])
@pytest.mark.parametrize(("preferences", "free", "remedy"), CASES)
def test_pod_that_waits_beside_an_empty_numa_node_gets_the_remedy(policy, preferences, free, remedy):
    answers = ask_everyone(cluster_with(free, policy), preferences)
    counts = {who: text.count(f"{CAUSE}: {remedy}") for who, text in answers.items()}
    assert counts == dict.fromkeys(answers, 1)


@pytest.mark.parametrize(("preferences", "free", "remedy"), CASES[:4])
def test_misaligned_pod_gets_the_remedy(preferences, free, remedy):
    answers = ask_everyone(cluster_with(free, "best-effort"), preferences)
    assert answers.pop("extender") == ""
    assert [who for who, text in answers.items() if f"{CAUSE}: {remedy}" not in text] == []


def test_pod_is_pinned_although_its_misalignment_cannot_be_described(monkeypatch):
    monkeypatch.setattr("pinfold.reconcile.devices.assigned.add_misalignment_advice", lambda *_: 1 / 0)
    worker = cluster_with("1,2").worker
    asks = f"cpu=2 memory=1Gi {GPU}=1"
    worker.devices = replace(worker.devices, pods={"new": {"app": {GPU: (1,)}}})
    worker.run(named("new", app(asks, asks)))
    assert str(worker.state.grants.cpu.held_by("new")) == "1-2"
    assert "ZeroDivisionError" in misaligned(worker.managers, worker.state, worker.devices)["new"].message


def test_remedies_work():
    with_option = ask_everyone(cluster_with("1,2", cpu_options={"full-pcpus-only": "true"}), "whole-cores")
    assert (with_option["extender"], with_option["fit"]) == ("", "")
    assert "CPUs 4,12 (exclusive)" in with_option["explain"]
    assert CAUSE not in with_option["explain"]
    without_preference = ask_everyone(cluster_with("1,2"), "")
    assert (without_preference["extender"], without_preference["status"]) == ("", "")


@pytest.mark.parametrize(("free", "cpus"), [("1,2,3", 3), ("1,2", 10)], ids=["no whole cores", "too large"])
def test_pod_that_fits_on_no_numa_node_does_not_get_the_remedy(free, cpus):
    answers = ask_everyone(cluster_with(free), "whole-cores", cpus)
    assert all(answers.values())
    assert [who for who, text in answers.items() if CAUSE in text] == []


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("flags", "preferences", "limits", "remedy"),
    [
        (["--lint"], "whole-cores", {GPU: "1"}, WHOLE),
        (["--lint"], "whole-cores", {CPU_TOKENS: "2"}, ""),
        (["--lint", "--set=topologyManagerPolicy=none"], "whole-cores", {GPU: "1"}, ""),
        (["--lint", "--set=cpuManagerPolicyOptions.full-pcpus-only=true"], "whole-cores", {GPU: "1"}, ""),
        (["--lint", "--set=cpuManagerPolicyOptions.full-pcpus-only=true"], "one-l3-cache", {GPU: "1"}, "remove one-l3"),
        (["--sample", "--set=topologyManagerPolicy=restricted"], "whole-cores", {GPU: "1"}, WHOLE),
        (["--sample", "--set=topologyManagerPolicy=restricted"], "whole-cores", {}, ""),
    ],
)
def test_explain_warns_without_an_agent(tmp_path, flags, preferences, limits, remedy):
    (tmp_path / "new.json").write_text(json.dumps(manifest(preferences, limits=limits)))
    (tmp_path / "config.yaml").write_text("cpuManagerPolicy: static\nreservedSystemCPUs: '0'\n")
    arguments = ["explain", "--config", str(tmp_path / "config.yaml"), *flags, str(tmp_path / "new.json")]
    result = CliRunner().invoke(cli, arguments, standalone_mode=False, catch_exceptions=False)
    text = " ".join(result.output.split())
    assert (CAUSE in text, remedy in text, result.return_value) == (bool(remedy), True, 0)
