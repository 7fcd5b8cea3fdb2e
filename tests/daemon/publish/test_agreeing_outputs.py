"""Generated histories of a node, with resizes and changes of the mode. After each step, all outputs must agree.

They agree on each pod's CPUs, memory and findings. `PINFOLD_HISTORY_SEEDS=100-400` selects other seeds.
"""

import json
import os
import random
from collections import Counter
from itertools import count

import pytest

from pinfold.daemon.inbox import ChangedInput
from pinfold.explain.display.explanation import explain_each
from pinfold.explain.snapshot_encoding import decode_snapshot, encode_snapshot
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.derived import find_changed_keys, without_key
from pinfold.model.occupancy import ADMISSION
from pinfold.model.pod import ContainerKind
from pinfold.model.status_keys import describe_finding, list_marks
from pinfold.occupancy.annotations.admission_inputs import decode_admission_inputs
from pinfold.occupancy.annotations.allocations import ALLOCATIONS, decode_allocations
from pinfold.occupancy.annotations.publish import StatusBuilder
from pinfold.occupancy.formats.node_resource_topology import encode_node_resource_topology
from pinfold.occupancy.formats.report import encode_occupancy
from pinfold.pods.desired import DesiredPod
from pinfold.proto import node_v1_pb2 as v1
from pinfold.proto import podresources_v1_pb2 as podresources
from pinfold.status.display.cpu_owners import cpu_owners
from pinfold.status.metrics import NodeCollector, NodeMetricsInput
from pinfold.status.node_service import NodeFeed
from pinfold.status.series import Counters
from tests.daemon.enforce.judged_node import STATIC_MEMORY
from tests.daemon.simulation import Simulation
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed, init, sidecar, sized
from tests.harness.start_gate import Kubelet

STEPS = 25
MAX_PODS = 4
SIZES = ("500m", "1", "1", "1", "2", "2", "3", "5")


def equal(cpu, memory="512Mi"):
    return (f"cpu={cpu} memory={memory}",) * 2


def pod_level(name, cpu, memory, *containers):
    total = 1 + int(cpu) if cpu.isdigit() else 1
    return named(name, *containers, resources=sized(*equal(total, f"{1 + int(memory[:-2])}Gi")))


SHAPES = {
    "plain": lambda name, cpu, memory: named(name, guaranteed(cpu, memory)),
    "init": lambda name, cpu, memory: named(name, init(*equal(2, "2Gi")), guaranteed(cpu, memory)),
    "sidecar": lambda name, cpu, memory: named(name, sidecar(*equal(1)), guaranteed(cpu, memory)),
    "helper": lambda name, cpu, memory: named(name, sidecar(*equal("100m")), init(*equal(1)), guaranteed(cpu, memory)),
    "burstable": lambda name, cpu, memory: named(name, app(f"cpu={cpu}", f"cpu={cpu}")),
    "pool": lambda name, cpu, memory: pod_level(name, cpu, memory, app(), app(name="log")),
    "slice": lambda name, cpu, memory: pod_level(name, cpu, memory, guaranteed(cpu, memory), app(name="log")),
}


class History:
    """A node with pods of a kubelet and manifest pods. The readers live as long as the agent, as its servers do."""

    def __init__(self, folder, draw, scope, *, observes):
        self.draw, self.kubelet, self.pods, self.mode = draw, Kubelet(), {}, "running"
        self.kubelet.pods, self.numbers = [], count()
        self.node = Simulation(folder)
        self.node.sources, self.node.observes = [self.kubelet], observes
        self.shapes = [*SHAPES, *(["pool", "slice"] * 3 if scope == "pod" else [])]
        self.node.configure(
            topologyManagerPolicy=draw.choice(
                ["best-effort", "single-numa-node", "restricted" if scope == "pod" else "none"]
            ),
            topologyManagerScope=scope,
            featureGates={"PodLevelResources": True, "PodLevelResourceManagers": True},
        )
        if draw.random() < 0.7:
            self.node.configure(**STATIC_MEMORY)
        self.node.start()
        self.feed, self.annotations = NodeFeed("node"), StatusBuilder(in_pod=False)

    def take_step(self):
        steps = [self.put_pod, self.put_manifest, self.end_pod, self.change_mode, self.node.restart]
        weights = [10, 2, 3, 3 if self.mode == "running" else 7, 0 if self.node.observes else 1]
        self.draw.choices(steps, weights)[0]()
        self.node.notify()
        self.node.run_containers()

    def put_pod(self):
        """Create or resize a pod of the kubelet."""
        name = self.draw.choice([*self.pods, *[f"p{next(self.numbers)}"] * (MAX_PODS - len(self.pods))])
        shape, _ = self.pods.get(name) or (self.draw.choice(self.shapes), None)
        self.pods[name] = shape, SHAPES[shape](name, self.draw.choice(SIZES), self.draw.choice(["1Gi", "1Gi", "7Gi"]))
        self.kubelet.fields[name] = {"running": "app"}
        self.kubelet.pods = [pod for _, pod in self.pods.values()]

    def put_manifest(self):
        self.node.apply(self.draw.choice("mn"), self.draw.choice(SIZES), hugepages=self.draw.choice([0, 0, 1]))

    def end_pod(self):
        if self.pods:
            del self.pods[name := self.draw.choice(sorted(self.pods))]
            self.kubelet.pods = [pod for _, pod in self.pods.values()]
            self.node.groups.run(without_key(self.node.state.pods, name))
            self.node.notify(ChangedInput.CGROUPS)

    def change_mode(self):
        if self.node.observes:
            return
        saved = self.node.state.grants
        self.mode = self.draw.choice(["paused", "released", "released"] if self.mode == "running" else ["running"])
        if self.mode == "released":
            self.node.call("release", apply=True)
            assert self.node.state.grants == saved
        else:
            self.node.call("pause", on=self.mode == "paused")

    def read_outputs(self):
        view = self.node.views.read()[1]
        self.feed.set_view(view)
        report = self.node.reports[-1]
        annotations = self.annotations.build_annotations(view.external_state, view.managers, view, report.totals)
        return Outputs(self.node, view, self.feed.full_state(), annotations)


class Outputs:
    """What a node says at one time. Each `read_` method returns the same form for one output: CPUs and memory by owner."""

    def __init__(self, node, view, served, annotations):
        self.node, self.view, self.served, self.annotations = node, view, served, annotations
        self.status = view.status()  # without the preview
        self.report = json.loads(encode_occupancy(node.reports[-1]))
        self.pods = {pod["uid"]: pod for pod in self.status["pods"]}
        collector = NodeCollector(lambda: NodeMetricsInput.of(view), Counters(), dict, kubelet_names=True)
        self.metrics = {family.name: family.samples for family in collector.collect()}

    def read_status(self):
        found = {}
        for uid, pod in self.pods.items():
            found[uid, ""] = pod["cpus"] or "", list_blocks(pod["memory"])
            for each in pod["containers"]:
                found[uid, each["name"]] = (
                    "" if each["isolation"] == "host" else each["cpus"],
                    list_blocks(each["memory"]),
                )
        return found

    def read_node_service(self):
        found = {}
        for pod in self.served.pods:
            for name, each in (("", pod), *((container.name, container) for container in pod.containers)):
                found[pod.uid, name] = each.cpus, sorted((b.type, b.size, list(b.numa)) for b in each.memory)
        return found

    def read_pod_resources(self):
        answers, found = self.node.answers[-1], {}
        for pod in podresources.ListPodResourcesResponse.FromString(answers.list).pod_resources:
            single = podresources.GetPodResourcesResponse.FromString(answers.get[pod.namespace, pod.name])
            assert single.pod_resources == pod
            for name, each in (("", pod), *((container.name, container) for container in pod.containers)):
                blocks = [(b.memory_type, b.size, [node.ID for node in b.topology.nodes]) for b in each.memory]
                found[pod.name, name] = str(CPUSet.of(each.cpu_ids)), sorted(blocks)
        return found

    def read_gauge(self, name, **labels):
        return sum(sample.value for sample in self.metrics[name] if labels.items() <= sample.labels.items())

    def count_exclusive(self, uid):
        """Return a pod's exclusive CPUs, by the status."""
        return union(CPUSet.parse(cpus) for (owner, _), (cpus, _) in self.read_status().items() if owner == uid)

    def check_pods(self):
        expected = self.read_status()
        assert self.read_node_service() == expected
        listed = self.read_pod_resources()
        for uid, record in self.view.state.pods.items():
            assert listed.pop((uid, "")) == expected[uid, ""]
            for container, shown in zip(record.pod.containers, self.pods[uid]["containers"], strict=True):
                if container.kind is ContainerKind.INIT:  # as in the kubelet, it is not listed
                    continue
                (cpus, blocks), (own_cpus, own_blocks) = (
                    listed.pop((uid, container.name)),
                    expected[uid, container.name],
                )
                assert cpus == (own_cpus if shown["isolation"] == "container" else "")
                is_share = self.pods[uid]["memory"] and not container.resources.limits
                assert blocks == ([] if is_share else own_blocks)
        assert not listed

    def check_report(self):
        assert self.report["pods"].keys() == self.pods.keys()
        for uid, entry in self.report["pods"].items():
            pod = self.pods[uid]
            assert join_cpus(entry["held"]) == self.count_exclusive(uid)
            assert add_memory(entry["held"]) == self.count_pinned_bytes(uid)
            for container, shown in zip(entry["containers"], pod["containers"], strict=True):
                assert str(join_cpus(container["held"])) == (shown["cpus"] if shown["isolation"] == "container" else "")
            assert (bool(entry.get("unplaced")), bool(entry.get("degraded"))) == (
                bool(pod["unplaced"]),
                bool(pod["degraded"]),
            )

    def count_pinned_bytes(self, uid):
        """Return a pod's pinned memory by type, from the status's NUMA nodes."""
        blocks = {
            (table["type"], held["size"], *held["numa"])
            for node in self.status["numa"]
            for table in node["memory"]
            for held in table["held"]
            if held["pod"] == f"default/{uid}"
        }
        return sum((Counter({kind: size}) for kind, size, *_ in blocks), Counter())

    def check_numa_nodes(self):
        exclusive = union(map(self.count_exclusive, self.pods))
        topology = encode_node_resource_topology(self.node.reports[-1])
        zones = zip(self.status["numa"], self.served.node.numa, self.report["zones"], topology["zones"], strict=True)
        for node, message, zone, published in zones:
            own, label = exclusive & CPUSet.parse(node["cpus"]), str(node["node"])
            assert union(CPUSet.parse(each["cpus"]) for each in node["held"]) == own
            assert union(CPUSet.parse(each.cpus) for each in message.held_cpus) == own
            assert (zone["exclusiveCpus"], zone["resources"]["cpu"]["held"]) == (str(own), len(own))
            assert self.read_gauge("pinfold_numa_cpus", numa_node=label, state="held") == len(own)
            (cpu,) = (each for each in published["resources"] if each["name"] == "cpu")
            assert int(cpu["available"]) == zone["resources"]["cpu"]["available"] <= int(cpu["allocatable"]) - len(own)
            for table in node["memory"]:
                held = table["allocatable"] - table["free"]
                assert zone["resources"][table["type"]]["held"] == held
                labels = {"numa_node": label, "type": table["type"], "state": "held"}
                assert self.read_gauge("pinfold_numa_memory_bytes", **labels) == held
        assert self.read_gauge("kubelet_cpu_manager_exclusive_cpu_allocation_count") == len(exclusive)
        assert self.read_gauge("pinfold_leaked_cpus") == 0
        assert self.served.node.shared_cpus == self.status["cpus"]["shared"]
        owners = cpu_owners(self.view.state, self.view.managers, self.view.suspension)
        assert (
            CPUSet.of(cpu for cpu, owner in owners.items() if "/" in owner.label and owner.use != "awaited")
            == exclusive
        )

    def check_annotations(self):
        decode_admission_inputs(self.annotations.node[ADMISSION])
        allocations = decode_allocations(self.annotations.node[ALLOCATIONS])
        for uid in self.pods:
            cpus = self.count_exclusive(uid)
            assert (allocations[uid].cpus if uid in allocations else CPUSet()) == cpus
            if text := self.annotations.pods.get(uid):
                assert json.loads(text)["cpus"] == str(cpus)

    def check_findings(self):
        for message in self.served.pods:
            pod = self.pods[message.uid]
            findings = [each for each in pod["findings"] if each["kind"] != "splitInMemoryGroup"]  # that takes advice
            assert [each.kind for each in message.findings] == [each["kind"] for each in findings]
            for served, finding in zip(message.findings, findings, strict=True):
                if finding["kind"] not in (
                    "unplaced",
                    "resize",
                ):  # the status repeats the admission for a current message
                    assert finding["message"].startswith(served.message)
            if text := self.annotations.pods.get(message.uid):
                check_pod_annotation(json.loads(text), message)
        for mark in ("unplaced", "degraded"):
            assert self.read_gauge("pinfold_marked_pods", mark=mark) == sum(
                bool(pod[mark]) for pod in self.pods.values()
            )

    def check_explanation(self, uid):
        """`explain` shows the same as `pinfold status`, by the pod's name and by its manifest."""
        view = self.view.with_preview
        record = view.state.pods[uid]
        (pod,) = (each for each in view.status()["pods"] if each["uid"] == uid)
        found = [view.explain(record.pod)]
        for mark in list_marks(pod):
            assert mark["kind"] in found[0].text or mark["label"] in found[0].text or mark["message"] in found[0].text
        if record.source == "kubelet":
            node = decode_snapshot(json.loads(json.dumps(encode_snapshot(view.take_snapshot()))))
            found += explain_each(node, [DesiredPod(record.pod)])
        for explanation in found:
            for explained, shown in zip(explanation.encoded["containers"], pod["containers"], strict=True):
                assert [explained[key] for key in ("cpus", "isolation", "memory")] == [
                    shown[key] for key in ("cpus", "isolation", "memory")
                ]

    def check_events(self):
        """The last Event about a finding says whether the pod has it."""
        for uid, pod in self.pods.items():
            if self.view.state.pods[uid].source == "kubelet":
                reasons = [event.reason for event in self.node.events if event.pod.uid == uid]
                assert (
                    not pod["unplaced"]
                    or [each for each in reasons if each in ("Unplaced", "Placed")][-1] == "Unplaced"
                )
                assert not pod["degraded"] or pod["degradedReason"] in reasons

    def check_nothing_is_pinned(self):
        assert all(allocation == ("", []) for allocation in self.read_status().values())
        for uid, pod in self.pods.items():
            assert {each["cpus"] for each in pod["containers"]} == {self.status["cpus"]["online"]}
            assert (pod["degraded"], pod["reservation"]) == ("", None)
            assert "earlier configuration" not in json.dumps(pod)
            if uid in self.node.state.grants.holders:
                assert "suspended" in [each["kind"] for each in pod["findings"]]
                assert pod["notPinned"] in map(describe_finding, pod["findings"])
        assert {each.isolation for pod in self.served.pods for each in pod.containers} <= {v1.Container.HOST}
        assert self.report["policies"]["cpuManagerPolicy"] == "none"

    def check_everything_is_pinned(self):
        for uid in self.pods:
            assert self.count_exclusive(uid) == self.node.state.grants.cpu.held_by(uid)


def check_pod_annotation(annotation, message):
    marks = [each for each in message.findings if each.severity != "note"]
    decisive = [each for each in marks if each.kind == "suspended"] or [
        each for each in marks if each.kind == "unplaced"
    ]
    for mark in decisive or marks:
        assert mark.message in annotation["reason"]


def list_blocks(blocks):
    return sorted((each["type"], each["size"], each["numa"]) for each in blocks)


def join_cpus(held):
    return union(CPUSet.parse(zone["cpus"]) for zone in held.values())


def add_memory(held):
    return sum((Counter(zone["memory"]) for zone in held.values()), Counter())


def list_seeds():
    if chosen := os.environ.get("PINFOLD_HISTORY_SEEDS"):
        return list(CPUSet.parse(chosen))
    return [pytest.param(seed, marks=[pytest.mark.long(light=True)] if seed > 1 else []) for seed in range(10)]


def test_new_pod_changes_no_input_of_the_other_pods_findings(tmp_path):
    """Otherwise, each output would rebuild all pods after every change."""
    history = History(tmp_path, random.Random(0), "container", observes=False)
    inputs = []
    for name in "ab":
        history.kubelet.pods = [*history.kubelet.pods, named(name, guaranteed("1"))]
        history.kubelet.fields[name] = {"running": "app"}
        history.node.notify()
        history.node.run_containers()
        view = history.node.views.read()[1]
        inputs.append(view.list_inputs(view.state))
    assert view.late_starts.keys() == view.verification.by_pod.keys() == {"a", "b"}
    assert {uid for pair in zip(*inputs, strict=True) for uid in find_changed_keys(*pair)} == {"b"}
    history.node.kill()


@pytest.mark.parametrize("seed", list_seeds())
def test_outputs_agree_on_each_pod(tmp_path, caplog, seed):
    draw = random.Random(seed)
    history = History(tmp_path, draw, ["pod", "container"][seed % 2], observes=seed % 5 == 1)
    for _ in range(STEPS):
        history.take_step()
        outputs = history.read_outputs()
        outputs.check_pods()
        outputs.check_report()
        outputs.check_numa_nodes()
        outputs.check_annotations()
        outputs.check_findings()
        if outputs.pods:
            outputs.check_explanation(draw.choice(sorted(outputs.pods)))
        if history.node.observes or history.mode == "released":
            outputs.check_nothing_is_pinned()
        else:
            outputs.check_everything_is_pinned()
            outputs.check_events()
    history.node.kill()
    assert [record.getMessage() for record in caplog.records if record.exc_info] == []
