"""The same manifests get one verdict from the agent, and from every interface that predicts it.

The agent is the oracle: each generated pod is first explained, and then really given to it.
"""

import json
import random
import re
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial

import pytest
from click.testing import CliRunner

from pinfold.checkpoints.store import NAME
from pinfold.client import connect
from pinfold.commands.explain import command as explain
from pinfold.daemon.control.server import ControlServer
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.inbox import ChangedInput
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.state import PodPhase
from pinfold.parts.queues.formats.queue_objects import decode_node
from pinfold.parts.scheduler.rules.placement import PodPlacer, decode_pending_pod
from pinfold.pods.formats.pods import encode_pod
from pinfold.pods.formats.workloads.pod_templates import decode_templates
from pinfold.pods.sources.listed_pods import PodCache
from pinfold.policies.grants import holds
from pinfold.proto import node_v1_pb2 as v1
from pinfold.reconcile.devices.assigned import asks_for_a_place
from pinfold.status.node_service import NodeService
from pinfold.support.servers.sockets import SocketAccess
from pinfold.tools.kubectl.rules.fit import FitVerdict, evaluate_workload_fit
from pinfold.tools.kubectl.rules.workloads import WorkloadError
from tests.daemon.simulation import Simulation
from tests.daemon.state_files import newer_copy
from tests.harness.sysfs_devices import add_devices
from tests.occupancy.cluster.agents import NOW, Worker
from tests.parts.teams.queued_host import LABEL, QueuedHost, queue
from tests.tools.kubectl.rules.fitting import workload

MEMORY = {"memoryManagerPolicy": "Static", "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}]}
STRICT = {**MEMORY, "topologyManagerPolicy": "single-numa-node"}
REFUSE = {"node": {"freeHugepages": "refuse"}}
POD_SCOPE = {**STRICT, "topologyManagerScope": "pod", "featureGates": {"PodLevelResourceManagers": True}}
KUBERNETES = {"sources": {"manifests": None, "kubelet": {"url": "http://kubelet.invalid"}}}  # `Node.view` replaces it
PREFERENCES = ("near=eth0", "near=eth1", "near=bond0", "numa-node=1", "one-numa-node", "whole-cores", "fastest")
STEPS = 10


@dataclass(frozen=True)
class Mode:
    config: dict = field(default_factory=dict)
    command: str = ""  # given to the agent after the first pods
    on_kubernetes: bool = False
    observes: bool = False
    has_queues: bool = False


MODES = {
    "enforcing": Mode(),
    "paused": Mode(STRICT, "pause"),
    "released": Mode(MEMORY, "release"),
    "policy none": Mode({"cpuManagerPolicy": "none", **REFUSE}, "pause"),
    "free hugepages": Mode({**STRICT, **REFUSE}),
    "pod scope": Mode(POD_SCOPE),
    "whole cores": Mode({"cpuManagerPolicyOptions": {"full-pcpus-only": "true"}, "node": {"minSharedCPUs": 3}}),
    "queues": Mode(has_queues=True),
    "paused queues": Mode(STRICT, "pause", has_queues=True),
    "kubernetes, wait": Mode({**STRICT, **REFUSE, "enforcement": {"unplaced": "wait", "nri": {}}}, on_kubernetes=True),
    "kubernetes, share": Mode({"enforcement": {"unplaced": "share"}, **REFUSE}, on_kubernetes=True),
    "kubernetes, pod scope": Mode(POD_SCOPE, on_kubernetes=True),
    "kubernetes, paused": Mode(STRICT, "pause", on_kubernetes=True),
    "kubernetes, released": Mode(command="release", on_kubernetes=True),
    "kubernetes, observe-only": Mode(STRICT, on_kubernetes=True, observes=True),
}


def pod(name, cpu="1", memory="256Mi", *, prefer="", in_queue="", uid="", **limits):
    container = {"name": "app", "image": "example", "resources": {"limits": {"cpu": cpu, "memory": memory, **limits}}}
    metadata = {"name": name, "labels": {LABEL: in_queue} if in_queue else {}, **({"uid": uid} if uid else {})}
    metadata["annotations"] = {CPU_PREFERENCES: prefer} if prefer else {}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container]}}


def generate_pod(chance: random.Random, name: str, mode: Mode):
    def sometimes(*values):
        return chance.choice(values) if chance.random() < 0.3 else ""

    document = pod(
        name,
        chance.choice(("500m", "1", "1", "2", "2", "3", "5")),
        chance.choice(("256Mi", "256Mi", "2Gi", "7Gi")),
        prefer=sometimes(*PREFERENCES),
        in_queue=chance.choice(("", "a", "a", "b")) if mode.has_queues else "",
    )
    spec = document["spec"]
    resources = spec["containers"][0]["resources"]
    if hugepages := sometimes("1Gi", "2Gi"):
        resources["limits"]["hugepages-1Gi"] = hugepages
    other = {**pod(name, chance.choice(("1", "2", "100m")))["spec"]["containers"][0], "name": "other"}
    match chance.randrange(8):
        case 0:
            resources["requests"] = {"cpu": "100m"}
        case 1:
            spec["containers"].append(other)
        case 2:
            spec["initContainers"] = [other | chance.choice(({}, {"restartPolicy": "Always"}))]
        case 3:
            spec["resources"] = spec["containers"][0].pop("resources")
    return document


def generate_edit(chance: random.Random, node: Node, name: str):
    """Return a manifest that resizes the pod or moves it to another queue, or an unrelated one that recreates it."""
    other = generate_pod(chance, name, node.mode)
    if chance.random() < 0.5:
        return other
    document = json.loads((node.folder / f"manifests/{name}.json").read_text())
    document["metadata"]["labels"] = chance.choice((document, other))["metadata"]["labels"]
    spec = document["spec"]
    (spec.get("resources") or spec["containers"][0]["resources"])["limits"]["cpu"] = chance.choice("1234")
    return document


class PublishedNode(Worker):
    """The objects that an agent with this view has in the API server."""

    def __init__(self, view):
        super().__init__(view.managers, in_pod=False)
        self.capacity = view.capacity
        self._reporter.update(view, (), 0.0)

    def run(self):
        pass


class Node:
    """An agent with its sockets, and the kubelet that lists its pods. A verdict is (admitted, reason, exclusive CPUs)."""

    name = "kubelet"

    def __init__(self, folder, mode, loop, stack):
        self.mode, self.folder, self.listed, self.deleted = mode, folder, {}, frozenset()
        queues = queue("a", 2, 5), queue("b", 1, 3)
        self.agent = agent = QueuedHost(folder, *queues, reclaim=False) if mode.has_queues else Simulation(folder)
        add_devices(folder / "root")
        agent.configure(**mode.config)
        if mode.on_kubernetes:
            agent.configure(**KUBERNETES)
            agent.sources, agent.observes = [self], mode.observes
        if mode.observes:
            agent.build_enforcement = partial(Enforcement, enforcer=agent.build_enforcement().enforcer)  # reads no task
        agent.start()
        stack.callback(agent.kill)
        stack.enter_context(ControlServer(folder / "control", lambda method, params, _: agent.call(method, **params)))
        self._loop, self._serving = loop, stack.enter_context(ExitStack())
        self.serve()

    def serve(self):
        """Start the node service of the agent that runs now."""
        self._serving.close()
        service = NodeService(self._loop, SocketAccess(self.folder / "node"), self.agent.views, "n1")
        service.start()
        self._serving.callback(service.stop)
        self.stub = self._serving.enter_context(connect(self.folder / "node")).stub

    def view(self):
        cache = PodCache(self.name)
        cache.replace(list(self.listed.values()))
        return replace(cache.build_source_view(1.0), deleted=self.deleted)

    def set_free_hugepages(self, *counts):
        for numa, count in enumerate(counts):
            path = f"root/sys/devices/system/node/node{numa}/hugepages/hugepages-1048576kB/free_hugepages"
            (self.folder / path).write_text(f"{count}\n")
        self.agent.notify(ChangedInput.PODS)

    def as_stored(self, document):
        """Return the pod as an API server has it."""
        text, gates = json.dumps(document).encode(), self.agent.manager.managers.gates
        decoded = decode_templates(text, "pod", gates=gates).templates[0].desired.pod
        return encode_pod(replace(decoded, uid=decoded.name))

    def put(self, document):
        name = document["metadata"]["name"]
        if self.mode.on_kubernetes:
            self.listed[name] = self.as_stored(document)
        else:
            (self.folder / "new").write_text(json.dumps(document))
            (self.folder / "new").rename(self.folder / f"manifests/{name}.json")
        self.agent.notify()
        self.agent.notify()  # the agent reads a manifest twice before it recreates a pod

    def delete(self, name):
        self.listed.pop(name, None)
        self.deleted |= {name}
        (self.folder / f"manifests/{name}.json").unlink(missing_ok=True)
        self.agent.notify()

    def find(self, name):
        return next((record for record in self.agent.state.pods.values() if record.pod.name == name), None)

    def get_verdict(self, name):
        if rejection := self.agent.manager.rejected.get(f"default/{name}"):
            return False, rejection.reason, CPUSet()
        record = self.find(name)
        if record.unplaced:
            return False, record.unplaced.reason, CPUSet()
        return True, "", self.agent.state.grants.cpu.held_by(record.pod.uid)

    def run_explain(self, *arguments):
        words = [*map(str, arguments), "-o", "json", "--socket", str(self.folder / "control")]
        result = CliRunner().invoke(explain.command, words, catch_exceptions=False)
        return json.loads(result.stdout)

    def explain(self, *documents):
        """Return the explanations on which the command and the node service agree. The command gets a file for each pod."""
        paths = [self.folder / f"draft-{number}.json" for number in range(len(documents))]
        for path, document in zip(paths, documents, strict=True):
            path.write_text(json.dumps(document))
        printed = self.run_explain(*paths)
        request = v1.ExplainRequest(manifest="\n---\n".join(map(json.dumps, documents)).encode())
        assert [json.loads(each.json) for each in self.stub.Explain(request).explanations] == printed
        return printed

    def ask_cluster(self, document):
        """Return whether the extender passes the node, and the CPUs that `kubectl pinfold fit` promises; None for none."""
        worker = PublishedNode(self.agent.views.read()[1])
        placer = PodPlacer()
        for listed in self.listed.values():
            placer.put_pod({**listed, "spec": {**listed["spec"], "nodeName": "n1"}}, NOW, is_initial=True)
        placer.put_report(worker.topology(), NOW)
        passed, _ = placer.filter(decode_pending_pod(self.as_stored(document)), ["n1"], NOW)
        try:
            (fit,) = evaluate_workload_fit(workload(document), [(decode_node(worker.node()), worker.node_view())]).nodes
        except WorkloadError:  # no node can meet its preferences
            return bool(passed), None
        return bool(passed), fit.cpus if fit.fits is FitVerdict.YES else None


@pytest.fixture
def start(tmp_path, loop):
    with ExitStack() as stack:
        yield lambda mode: Node(tmp_path, mode, loop, stack)


def to_verdict(explanation):
    if not explanation["admitted"]:
        return False, explanation["reason"], CPUSet()
    pinned = [each["cpus"] for each in explanation["containers"] if each["isolation"] != "host"]
    return True, "", CPUSet.parse(",".join(filter(None, pinned)))


def check_new_pod(node, document):
    name = document["metadata"]["name"]
    (explanation,) = node.explain(document)
    predicted = to_verdict(explanation)
    if node.mode.on_kubernetes:
        passes, promised = node.ask_cluster(document)
        if explanation["reason"].startswith("OutOf"):  # the kubelet rejects it, so the agent never sees it
            assert promised is None
            return
    node.put(document)
    assert predicted == node.get_verdict(name)
    (by_name,) = node.run_explain(name)
    assert by_name["reason"] == predicted[1]
    if node.mode.on_kubernetes:
        record, grants = node.find(name), node.agent.state.grants
        is_pinned = holds(grants, name) and not node.mode.observes
        assert passes == (is_pinned or not asks_for_a_place(node.agent.manager.managers, record.pod))
        assert promised == (predicted[2] if is_pinned else None)
    check_advice(node, document, explanation["hint"])


def check_advice(node, document, hint):
    """A pod with the advised number of CPUs is admitted, unless the hint also names the pause."""
    advised = re.match(r"request at most (\d+) CPUs?(,|$)", hint)
    container = document["spec"]["containers"][0]
    if advised and "pause" not in hint and "requests" not in container["resources"]:
        container["resources"]["limits"]["cpu"] = advised[1]
        document["metadata"]["name"] += "-smaller"
        node.put(document)
        assert node.get_verdict(document["metadata"]["name"])[:2] == (True, "")


def check_edit(node, document):
    """An edit takes effect exactly if it is predicted to, and then with the predicted CPUs."""
    name = document["metadata"]["name"]
    (explanation,) = node.explain(document)
    # the room of a recreated pod can let a pod change its queue, which `explain` does not foresee
    may_change_others = any(each.pod.uid in node.agent.state.pods for each in node.agent.manager.rejected.values())
    node.put(document)
    record = node.find(name)
    assert record is not None, "the edit has terminated the pod"
    wanted = decode_templates(json.dumps(document).encode(), "pod", gates=node.agent.manager.managers.gates)
    edited = wanted.templates[0].desired.pod
    is_applied = all(
        getattr(record.pod, part) == getattr(edited, part)
        for part in ("containers", "resources", "labels", "annotations")
    )
    assert explanation["admitted"] == is_applied
    if is_applied and not may_change_others:
        assert to_verdict(explanation) == node.get_verdict(name)


def list_cases():
    for mode in MODES:
        for seed in range(2):
            is_quick = seed == 0 and mode in ("paused", "free hugepages", "queues", "kubernetes, wait")
            yield pytest.param(mode, seed, marks=() if is_quick else pytest.mark.long(light=True))


@pytest.mark.parametrize(("mode", "seed"), list(list_cases()))
def test_every_interface_predicts_what_the_agent_decides(start, mode, seed):
    chance, node = random.Random(f"{mode} {seed}"), start(MODES[mode])
    for step in range(STEPS):
        if step == 3 and node.mode.command:
            node.agent.call(node.mode.command, on=True, apply=True)
        node.set_free_hugepages(chance.randrange(3), chance.randrange(3))
        running = [record.pod.name for record in node.agent.state.pods.values()]
        action = chance.random() if running else 1
        if action < 0.35 and not node.mode.on_kubernetes:
            check_edit(node, generate_edit(chance, node, chance.choice(running)))
            continue
        if action < 0.5:
            node.delete(chance.choice(running))
        check_new_pod(node, generate_pod(chance, f"p{step}", node.mode))


@pytest.mark.parametrize("mode", ["enforcing", "queues"])
def test_earlier_files_take_room_from_later_ones(start, mode):
    node = start(MODES[mode])
    documents = [pod(name, "3", in_queue="a") for name in "abc"]
    predicted = list(map(to_verdict, node.explain(*documents)))
    for document in documents:
        node.put(document)
    assert predicted == list(map(node.get_verdict, "abc"))
    assert not predicted[-1][0]


def fill_disk(node):
    node.agent.disk.fault = "full"
    node.put(pod("first", "100m"))


def start_with_newer_state(node):
    path = node.agent.directory / NAME
    path.write_bytes(newer_copy(path, understood=True))
    node.agent.restart()
    node.serve()


@pytest.mark.parametrize(("stall", "cause"), [(fill_disk, "No space left"), (start_with_newer_state, "schema")])
def test_agent_that_cannot_save_admits_and_resizes_no_manifest_pod(start, stall, cause):
    node = start(Mode())
    node.put(pod("db", "2"))
    stall(node)
    before = node.agent.state
    for document, resize in ((pod("web", "2"), None), (pod("shared", "500m"), None), (pod("db", "3"), "deferred")):
        (explanation,) = node.explain(document)
        node.put(document)
        assert node.agent.state is before
        assert (explanation["admitted"], explanation["reason"], explanation["resize"]) == (False, "Paused", resize)
        assert cause in explanation["message"]
        assert "pause --off" not in explanation["hint"]
    assert node.run_explain("db")[0]["admitted"]


def test_cluster_and_explain_agree_on_an_agent_that_cannot_save(start):
    node = start(Mode(on_kubernetes=True))
    fill_disk(node)
    for cpu, runs in (("2", False), ("500m", True)):
        assert node.explain(pod("web", cpu))[0]["admitted"] == node.ask_cluster(pod("web", cpu))[0] == runs
    node.agent.heal()
    node.agent.notify()
    check_new_pod(node, pod("web", "2"))


def test_slow_disk_only_delays_an_admission(start):
    node = start(Mode())
    node.agent.disk.fault = "slow"
    node.put(pod("first", "100m"))
    (explanation,) = node.explain(pod("db", "2"))
    node.put(pod("db", "2"))
    node.agent.heal()
    assert to_verdict(explanation) == node.get_verdict("db")


@pytest.mark.parametrize(("command", "file"), [("pause", NAME), ("release", "")])
def test_explain_without_an_agent_follows_the_mode_of_a_saved_state(start, command, file):
    node = start(Mode())
    node.put(pod("db", "2"))
    node.agent.call(command, on=True, apply=True)
    offline = ("--config", node.folder / "config.yaml", "--state", node.agent.directory / file)
    for document in (pod("web", "2"), pod("db", "2")):
        (expected,) = node.explain(document)
        (found,) = node.run_explain(node.folder / "draft-0.json", *offline)
        assert to_verdict(found) == to_verdict(expected)


def test_pod_that_is_a_helm_hook_takes_no_room(start):
    hook = pod("hook", "5")
    hook["metadata"]["annotations"]["helm.sh/hook"] = "pre-install"
    assert [each["admitted"] for each in start(Mode()).explain(hook, pod("web", "5"))] == [True, True]


def test_copy_of_a_manifest_with_its_uid_is_rejected(start):
    node = start(Mode())
    node.put(pod("db", "2", uid="same"))
    check_new_pod(node, pod("copy", "2", uid="same"))
    assert node.get_verdict("copy")[1] == "DuplicateUID"


def test_pod_of_a_kubelet_cannot_choose_its_numa_node(start):
    node = start(Mode(on_kubernetes=True))
    check_new_pod(node, pod("router", "2", prefer="near=eth1"))
    assert node.get_verdict("router")[1] == "CPUPreferenceUnavailable"


def test_pin_without_a_unit_makes_room(start):
    node = start(Mode(has_queues=True))
    node.put(pod("old", "4", uid="pin.old"))
    node.agent.observed.update(abandoned=("pin.old",), without_unit=frozenset({"pin.old"}))
    node.agent.notify()
    assert [each["admitted"] for each in node.explain(pod("db", "5"), pod("web", "2"), pod("x"))] == [True, True, False]
    check_new_pod(node, pod("db", "5"))
    assert node.find("old") is None


@pytest.mark.parametrize(("before", "after", "fits"), [("2", "3", True), ("2", "6", False), ("500m", "5500m", False)])
def test_earlier_pin_is_advised_only_a_command_that_succeeds(start, before, after, fits):
    node = start(Mode({"cpuManagerPolicy": "none"}, has_queues=True))
    node.put(pod("old", "2", uid="pin.old"))
    node.agent.sighup(cpuManagerPolicy="static")
    node.put(pod("web", before))
    node.put(pod("web", after))
    for output in (node.run_explain("old"), node.agent.call("status")):
        assert ("--cpu 2`" in json.dumps(output), "does not fit now" in json.dumps(output)) == (fits, not fits)
    assert "--cpu 2`" not in str(node.stub.Status(v1.StatusRequest())), "no trial has checked it"
    answer = node.agent.call("pin-nodes", manifest=json.dumps(pod("old", "2", uid="pin.old")), given=["cpu"])
    assert bool(answer.get("rejection")) != fits


def test_pod_that_was_deleted_by_force_makes_room(start):
    node = start(Mode(on_kubernetes=True, has_queues=True))
    node.put(pod("old", "5"))
    node.agent.workloads.running.add("old")
    node.delete("old")
    assert node.find("old") is not None
    (explanation,) = node.explain(pod("db", "5"))
    node.put(pod("db", "5"))
    assert to_verdict(explanation) == node.get_verdict("db")
    assert explanation["admitted"]


def test_pod_that_leaves_its_queue_is_explained_by_the_agent(start):
    node = start(Mode(has_queues=True))
    node.put(pod("db", "2", in_queue="a"))
    check_edit(node, pod("db", "2"))


@pytest.mark.parametrize(("own_queue", "other_queue"), [("", ""), ("a", ""), ("a", "a")])
def test_recreated_pod_keeps_its_room_from_a_waiting_one(start, own_queue, other_queue):
    node = start(Mode(has_queues=bool(own_queue)))
    node.put(pod("db", "5", in_queue=own_queue))
    node.put(pod("batch", "5", in_queue=other_queue))
    check_edit(node, pod("db", "4", prefer="one-numa-node", in_queue=own_queue))
    assert (node.get_verdict("db")[0], node.get_verdict("batch")[0]) == (True, False)


def test_unplaced_pod_gets_the_room_of_one_that_a_kubelet_recreates(start):
    node = start(Mode(STRICT, on_kubernetes=True))
    node.put(pod("db", "4"))
    node.put(pod("small", "2"))
    node.put(pod("late", "2"))
    assert not node.get_verdict("late")[0]
    renamed = pod("db", "3")
    renamed["spec"]["containers"][0]["name"] = "renamed"
    (explanation,) = node.explain(renamed)
    node.delete("db")
    renamed["metadata"]["name"] = "db2"
    node.put(renamed)
    assert to_verdict(explanation) == node.get_verdict("db2")


@pytest.mark.parametrize(("wanted", "is_applied"), [("1Gi", True), ("2Gi", False)])
def test_recreated_pod_can_use_only_its_own_hugepages_again(start, wanted, is_applied):
    node = start(Mode({**STRICT, **REFUSE}, has_queues=True))
    node.put(pod("db", uid="db", **{"hugepages-1Gi": "1Gi"}))
    node.agent.workloads.running.add("db")
    node.agent.observed["instances"] = {("db", "app"): ["1"]}
    node.set_free_hugepages(0, 0)
    edited = pod("db", uid="db", prefer="one-numa-node", **{"hugepages-1Gi": wanted})
    (explanation,) = node.explain(edited)
    node.put(edited)
    assert explanation["admitted"] == (node.find("db").phase is PodPhase.TERMINATING) == is_applied


def test_advice_counts_the_hugepages_that_other_processes_use(start):
    node = start(Mode({**STRICT, **REFUSE}))
    node.set_free_hugepages(0, 0)
    (explanation,) = node.explain(pod("db", "5", **{"hugepages-1Gi": "1Gi"}))
    assert explanation["reason"] == "TopologyAffinityError"
    assert "topologyManagerPolicy" not in explanation["hint"], "no policy would admit the pod"
