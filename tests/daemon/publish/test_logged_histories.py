"""Generated histories go through the real `StateManager` and the real decision log, and replay as they were decided."""

import json
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.publish.decision_log import CURRENT, PREVIOUS, DecisionLog
from pinfold.model.devices import NodeDevices
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.resource_claims import ClaimedDevice, PodClaims
from pinfold.model.state import Resize, ResizeState, State
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.manifests import decode_manifests
from pinfold.policies.grants import fresh
from pinfold.policies.managers import policy_in_force
from pinfold.policies.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.resize.state import Actuation, in_progress
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.unchanged_pods import UnchangedPodTracker
from tests.harness.nodes import GIB, PODS_ON, named, node
from tests.harness.pods import amounts, guaranteed
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE
from tests.tools.replay.recordings import differences, list_events, read_records, redacted

GPU = "example.com/gpu"
SECRET, NAME = "swordfish", "payroll"  # no log has the first, and no redacted one has the second


class LoggingNode:
    """Decides like the loop, but saves no state."""

    def __init__(self, directory, managers, capacity, max_bytes):
        store = SimpleNamespace(path=directory / "state", files=FileOps(), save=lambda state: None)
        rules = NodeRules(managers, NodeCapacity(capacity, capacity), policy_in_force(managers, managers.config))
        self.manager = StateManager(store, rules, State(EPOCH, grants=fresh(managers)))
        self.log, self.steady = DecisionLog(directory, max_bytes), UnchangedPodTracker()
        self.events = []

    def iterate(self, seen, written=None):
        manager = self.manager
        scope = self.steady.select_pods_to_reconcile(manager.managers, manager.state, seen.wanted)
        decisions = manager.reconcile(replace(seen, scope=scope))
        decisions += manager.save_resize_results(written or Actuation())
        self.events += [each.event for each in decisions]
        self.log.record(manager.drain_rounds())
        assert not self.log.problem


def draw_manifest(random, number):
    """Pods 0 and 1 are pins, pod 2 has an init container, and pod 3 has pod-level resources. Odd ones have no UID."""

    def container(name, cpu):
        limits = {"cpu": cpu, "memory": random.choice(["1Gi", "1Gi", "3Gi", "9Gi"])}
        limits |= {"hugepages-2Mi": "1Gi"} if number == 4 else {GPU: "1"} if number == 7 else {}
        secret = SECRET + random.choice("aaaaaaab")  # another one recreates the pod
        return {
            "name": name,
            "args": [secret],
            "env": [{"name": "A", "value": SECRET}],
            "resources": {"limits": limits},
        }

    spec = {"containers": [container(f"{NAME}-app", random.choice(["1", "2", "2", "3", "6", "500m", "40"]))]}
    if number == 2:
        spec["initContainers"] = [container(f"{NAME}-init", "3")]
    if number == 3:
        spec["resources"] = {"limits": {"cpu": random.choice("346"), "memory": "9Gi"}}
    uid = f"pin.{NAME}-{number}" if number < 2 else f"{NAME}uid-{number}" if number > 5 or number % 2 == 0 else ""
    annotations = {"example.com/token": SECRET + random.choice("ab")}
    if number < 2 and random.random() < 0.4:
        annotations[CPU_PREFERENCES] = f"numa-node={random.randrange(2)}"
    metadata = {"name": f"{NAME}-{number}", "namespace": NAME, "uid": uid, "labels": {"team": SECRET}}
    text = json.dumps(
        {"apiVersion": "v1", "kind": "Pod", "metadata": metadata | {"annotations": annotations}, "spec": spec}
    )
    (desired,) = decode_manifests(text.encode(), "manifest").pods
    return desired


def draw_kubelet_pod(random, number):
    pod, other = (draw_manifest(random, number).pod for _ in range(2))
    if number == 9:
        pod = replace(pod, annotations={"target.workload.openshift.io/management": SECRET})
    resizes = [Resize(), Resize(), Resize(ResizeState.DEFERRED, message="no room", desired=other)]
    resize = random.choice([*resizes, Resize(ResizeState.ERROR, actual=other, error="busy")])
    pod = replace(pod, deletion_timestamp="2026-01-01T00:00:00Z" if random.random() < 0.1 else "")
    return DesiredPod(pod, "kubelet", running=random.choice(["", f"{NAME}-app"]), resize=resize)


def draw_devices(random):
    own = {f"{NAME}uid-7": {f"{NAME}-app": {GPU: (0b10,)}}} if random.random() < 0.7 else {}
    claimed = PodClaims((ClaimedDevice("gpu.example.com", f"{NAME}-serial", 1, (f"{NAME}-app",)),))
    return NodeDevices(own, {GPU: (0b01, 0b10)}, answering=True, wait_seconds=3, claims={f"{NAME}uid-8": claimed})


def run_history(directory, seed, max_bytes=1 << 30):
    random = Random(seed)
    managers = node(
        regular(16, sockets=2, numa=2, smt=2),
        memory_gib=20,
        hugepages={"2Mi": 2},
        memory_policy=random.choice(["None", "Static"]),
        topology_policy=random.choice(["none", "best-effort", "restricted", "single-numa-node"]),
        topology_scope=random.choice(["container", "pod"]),
        feature_gates=EXCLUSIVE | PODS_ON,
    )
    here = LoggingNode(directory, managers, amounts("cpu=15 memory=34Gi hugepages-2Mi=4Gi pods=9"), max_bytes)
    listed, instances = {}, {}
    for now in range(1, 50):
        for number in random.sample(range(10), random.choice([0, 1, 1, 1, 3])):
            if random.random() < 0.25:
                listed.pop(number, None)
            else:
                listed[number] = (draw_manifest if number < 6 else draw_kubelet_pod)(random, number)
        pods = here.manager.state.pods
        for uid in pods:
            if random.random() < 0.2:
                instances[uid, f"{NAME}-app"] = random.choice([(), (f"{SECRET}-{now}",)])
        pins = tuple(uid for uid in pods if uid.startswith("pin.") and random.random() < 0.15)
        unlisted = pods.keys() - {each.pod.uid for each in listed.values()}
        seen = Observation(
            list(listed.values()),
            silent_sources=frozenset(each for each in ("kubelet", "manifests") if random.random() < 0.03),
            alive=frozenset((uid, f"{NAME}-app") for uid in pods if random.random() < 0.5),
            fresh_uids=[f"fresh-{now}-{number}" for number in listed],
            now_seconds=float(now),
            hugepages=FreeHugepages(FreeHugepagesRule.REFUSE, {0: {"hugepages-2Mi": random.randrange(3) * GIB}}),
            paused=random.random() < 0.08,
            cgroups_seen=True,
            devices=draw_devices(random),
            abandoned=pins,
            without_unit=frozenset(pins),
            deleted=tuple(uid for uid in sorted(unlisted) if pods[uid].source == "kubelet"),
            instances=dict(instances),
        )
        resizing = sorted(in_progress(here.manager.state))
        errors = {uid: random.choice(["busy", "denied"]) for uid in resizing if random.random() < 0.5}
        here.iterate(seen, Actuation(errors, frozenset(uid for uid in pods if random.random() < 0.5)))
    return here


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 8), marks=pytest.mark.long(light=True))])
def test_every_decision_is_logged_and_replays_also_with_pseudonyms(tmp_path, seeds):
    events = set()
    for seed in seeds:
        (directory := tmp_path / str(seed)).mkdir()
        here = run_history(directory, seed)
        records = read_records(directory / CURRENT)
        hidden = redacted(records)
        assert list_events(records) == here.events, seed
        assert (differences(records), differences(hidden)) == ([], []), seed
        assert SECRET not in json.dumps(records), seed
        assert NAME not in json.dumps(hidden), seed
        events.update(here.events)
    resizes = {f"resize-{word}" for word in ("requested", "deferred", "infeasible", "started", "completed", "error")}
    assert events >= {"admitted", "refused", "unplaced", "released", *resizes}


def test_each_file_stays_within_its_limit_and_replays_alone(tmp_path):
    run_history(tmp_path, seed=0, max_bytes=80_000)
    for path in (tmp_path / PREVIOUS, tmp_path / CURRENT):
        assert path.stat().st_size <= 40_000
        assert differences(read_records(path)) == []


def test_size_of_a_resize_depends_neither_on_the_running_nor_on_the_waiting_pods(tmp_path):
    def measure(count):
        (directory := tmp_path / str(count)).mkdir()
        managers = node(regular(16), memory_policy="Static", feature_gates=EXCLUSIVE)
        here = LoggingNode(directory, managers, amounts("cpu=15 memory=60Gi pods=999"), 1 << 20)
        others = [DesiredPod(named(f"p{number}", guaranteed("10m", "1Mi"))) for number in range(count)]
        others += [DesiredPod(named(f"waits{number}", guaranteed("99"))) for number in range(count // 5)]
        sizes = []
        for cpus in "2242":
            here.iterate(Observation([DesiredPod(named("db", guaranteed(cpus))), *others]))
            sizes.append((directory / CURRENT).stat().st_size)
        assert sizes[0] == sizes[1], "an iteration without a decision writes nothing"
        return sizes[3] - sizes[2]

    assert 0 < measure(5) <= measure(100) < measure(6) + 100
