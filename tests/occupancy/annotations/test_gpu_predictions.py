"""`explain`, `fit`, the extender and the CPU tokens agree with the agent, in generated histories of nodes with GPUs."""

import json
from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from pinfold.explain.display.explanation import explain_each
from pinfold.explain.snapshot_encoding import decode_snapshot, encode_snapshot
from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.occupancy import ALLOCATION_DETAILS
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.resource_claims import ClaimedDevice, PodClaims
from pinfold.model.state import FirstGrant, nodes_of
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.occupancy.annotations.allocation_details import decode_allocation_details
from pinfold.occupancy.annotations.allocations import ALLOCATIONS, decode_allocations
from pinfold.occupancy.cluster.estimate import get_admission_inputs
from pinfold.parts.queues.formats.queue_objects import decode_node
from pinfold.parts.scheduler.rules.pending import decode_pending_pod
from pinfold.parts.scheduler.rules.placement import PodPlacer
from pinfold.parts.scheduler.rules.rebuilt_state import RebuiltState
from pinfold.pods.formats.pods import encode_pod
from pinfold.pods.formats.workloads.pod_templates import decode_templates
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.resize_reservations import waiting_target
from pinfold.reconcile.devices.assigned import asks_for_a_place, misaligned, requested_tokens
from pinfold.reconcile.tokens.cpu_tokens import decide_tokens
from pinfold.tools.kubectl.rules.fit import evaluate_workload_fit
from tests.harness.claims import DRIVER
from tests.harness.nodes import named, node
from tests.harness.pods import amounts, app, init, sidecar, sized
from tests.harness.snapshots import snapshot_of
from tests.occupancy.cluster.agents import NOW, Worker
from tests.parts.scheduler.rules.device_manager import assign_devices, with_tokens
from tests.policies.cpu_machines import regular
from tests.reconcile.lifetime_model import init_containers, lasting, peak_of
from tests.reconcile.resizing import EXCLUSIVE, capacity
from tests.tools.kubectl.rules.fitting import GPU, workload

SHAPES = [[app], [app], [app, app], [sidecar, app], [init, app], [sidecar, init, app], [init, app, app]]


def to_document(pod):
    return {"apiVersion": "v1", "kind": "Pod", **encode_pod(pod)}


class History:
    """One node. The tools read only what its agent publishes."""

    def __init__(self, seed):
        self.random = random = Random(seed)
        numa = random.choice([2, 2, 4])
        policy = random.choice(["best-effort"] * 4 + ["restricted", "single-numa-node"] * 2 + ["none"])
        scope = random.choice(["container", "pod"])
        option = random.choice(["", "", "full-pcpus-only", "distribute-cpus-across-numa"])
        self.managers = node(
            regular(numa * random.choice([8, 16]), sockets=2, numa=numa, smt=random.choice([1, 2])),
            memory_gib=16,
            topology_policy=policy,
            topology_scope=scope,
            memory_policy=random.choice(["None", "Static"]),
            cpu_options={option: "true"} if option else {},
            feature_gates=EXCLUSIVE,
        )
        self.gpus = dict(enumerate(1 << index for index in range(numa) for _ in range(random.choice([2, 4, 4]))))
        kubelet = random.choice([policy, policy, policy, "none"])
        devices = NodeDevices(
            allocatable={GPU: tuple(self.gpus.values())},
            claimable={DRIVER: tuple(self.gpus.values())} if random.random() < 0.4 else {},
            has_tokens=kubelet != "none" and random.random() < 0.6,
            kubelet_policy=kubelet,
            kubelet_scope=scope,
            pods={},
            tokens={},
            claims={},
        )
        self.worker = Worker(self.managers, in_pod=False, devices=devices)
        ample = capacity(f"cpu=999 memory=999Gi {GPU}=999 {CPU_TOKENS}=999")  # the scheduler checks the totals
        self.worker.capacity = replace(ample, has_kubelet=True)
        self.taken = {}  # the device IDs of each pod

    def draw_pod(self, name, gpu_counts):
        """Return a manifest, and the pod that the API server stores for it."""
        random, containers = self.random, []
        is_burstable = random.random() < 0.15
        for index, kind in enumerate(random.choice(SHAPES)):
            gpus = f"{GPU}={count}" if (count := random.choice(gpu_counts)) else ""
            size = f"cpu={random.choice([1, 2, 2, 4, 4, 6, 10, '3500m'])} memory={random.choice([1, 1, 6])}Gi {gpus}"
            containers.append(kind(size, gpus if is_burstable else size, f"c{index}"))
        pod = named(name, *containers)
        if is_burstable:
            return pod, pod
        if random.random() < 0.25:
            pod = self.with_pod_resources(pod)
        if random.random() < 0.2:
            pod = replace(pod, annotations={CPU_PREFERENCES: "one-numa-node"})
        stored = with_tokens(pod) if self.worker.devices.has_tokens else pod
        return random.choice([pod, stored]), stored

    def with_pod_resources(self, pod):
        def peak(resource):
            return peak_of(pod, {own.name: own.resources.requests[resource].value() for own in pod.containers})

        total = f"cpu={peak('cpu') + self.random.choice([1, 2, 4])} memory={peak('memory') + 2**30}"
        return replace(pod, resources=sized(total, total))

    def list_free_tokens(self):
        tokens = decide_tokens(self.managers, self.worker.state, self.worker.devices)
        taken = set().union(*self.taken.values())
        return tokens, [token for token in tokens if token.is_healthy and token.id not in taken]

    def bind(self, pod) -> bool:
        """Return whether the kubelet admits the pod. PodResources omits the devices that only an init container has."""
        devices = self.worker.devices
        tokens, free_tokens = self.list_free_tokens()
        labels = {token.id: 0 if token.numa_node is None else 1 << token.numa_node for token in tokens}
        free_gpus = sorted(set(self.gpus).difference(*self.taken.values()))
        masks, free = {GPU: self.gpus, CPU_TOKENS: labels}, {GPU: free_gpus, CPU_TOKENS: [t.id for t in free_tokens]}
        policy = devices.kubelet_policy, devices.kubelet_scope
        assigned = assign_devices(self.random, self.managers.machine, *policy, pod, masks, free)
        if assigned is None:
            return False
        self.taken[pod.uid] = set()
        for name, ids in assigned.items():
            self.taken[pod.uid].update(*ids.values())
            if GPU in ids:
                devices.pods.setdefault(pod.uid, {})[name] = {GPU: tuple(sorted(map(self.gpus.get, ids[GPU])))}
        devices.tokens[pod.uid] = frozenset(self.taken[pod.uid] & labels.keys())
        self.worker.run(pod)
        return True

    def explain(self, pod):
        worker = self.worker
        snapshot = snapshot_of(self.managers, worker.capacity, worker.state, devices=worker.devices)
        text = json.dumps(to_document(pod)).encode()
        templates = decode_templates(text, "pod.yaml", gates=self.managers.gates).templates
        (explanation,) = explain_each(decode_snapshot(json.loads(json.dumps(encode_snapshot(snapshot)))), templates)
        return explanation

    def fit(self, pod):
        nodes = [(decode_node(self.worker.node()), self.worker.node_view())]
        return evaluate_workload_fit(workload(to_document(pod)), nodes).nodes[0]

    def passes_extender(self, pod) -> bool:
        placer = PodPlacer()
        assert placer.put_report(self.worker.topology(), NOW) == ""
        return not placer.check(decode_pending_pod(to_document(pod)), self.worker.name).reason

    def rebuild(self) -> RebuiltState:
        """Return the extender's copy of the node."""
        annotations = self.worker.topology()["metadata"]["annotations"]
        inputs, _ = get_admission_inputs(self.worker.node_view().published)
        details = decode_allocation_details(annotations[ALLOCATION_DETAILS])
        return RebuiltState.of(inputs, decode_allocations(annotations[ALLOCATIONS]), details)

    def list_allocations(self, grants):
        return [(grants.cpu.held_by(uid), nodes_of(charged_blocks(grants.memory, uid))) for uid in self.worker.pods]

    def check_explanation(self, explanation, uid) -> None:
        state = self.worker.state
        assert FirstGrant.of(explanation.verdict.grants, uid) == FirstGrant.of(state.grants, uid)

    def is_misaligned(self, uid) -> bool:
        return uid in misaligned(self.managers, self.worker.state, self.worker.devices)

    def arrive(self, name) -> None:
        worker = self.worker
        has_claims = worker.devices.claimable and self.random.random() < 0.4
        manifest, pod = self.draw_pod(name, [0] if has_claims else [0, 0, 1, 1, 1, 2, 4])
        if has_claims:
            self.claim_gpus(pod)
        explanation, fit = self.explain(manifest), self.fit(manifest)
        passes, rebuilt = self.passes_extender(pod), self.rebuild()
        has_waiting_claims = self.has_waiting_claims
        is_bound = self.bind(pod)
        is_placed = is_bound and worker.state.pods[name].unplaced is None
        grants = worker.state.grants
        if not asks_for_a_place(self.managers, pod):
            assert passes
            assert fit.fits == "No"
        elif "through a kubelet, its preferences are ignored" in explanation.text:
            assert name not in worker.devices.pods
            assert not grants.cpu.held_by(name)
        elif has_claims:  # nothing foresees the scheduler's choice, but claims never keep a pod from being pinned
            assert explanation.verdict.admitted == (fit.fits == "Yes") == passes <= is_placed
        else:
            assert explanation.verdict.admitted == (fit.fits == "Yes")
            if not any("not predicted exactly" in caveat for caveat in fit.estimate):
                assert rebuilt.predict(pod).is_certain <= is_placed
                assert is_placed <= explanation.verdict.admitted
                assert is_placed <= passes or rebuilt.has_waiting_pods  # it leaves them their room
                if is_bound and not has_waiting_claims:
                    foreseen = [self.list_allocations(after.state.grants) for after in rebuilt.bind(pod)]
                    assert self.list_allocations(grants) in foreseen
            if not any("whether the pod fits" in caveat or "exactly" in caveat for caveat in fit.estimate):
                assert explanation.verdict.admitted == passes == is_placed
            if is_placed and not fit.estimate:
                self.check_explanation(explanation, name)
                cpus, memory_nodes = self.list_allocations(grants)[-1]
                cpu_nodes = CPUSet.of(self.managers.machine.topology.by_id[cpu].numa for cpu in cpus)
                assert (fit.cpus, fit.numa_nodes) == (cpus, cpu_nodes | CPUSet(memory_nodes))
                assert ("misaligned" in fit.reason) == ("misaligned" in explanation.text) == self.is_misaligned(name)
        if is_bound and self.do_tokens_cover(pod):
            assert is_placed, "the kubelet has found tokens where the agent finds no CPUs"
        if is_bound and not is_placed and self.random.random() < 0.7:
            self.end(name)

    def do_tokens_cover(self, pod) -> bool:
        """Tokens say nothing about memory, whole cores, preferences or the CPUs of init containers."""
        config = self.managers.config
        if self.managers.memory or config.cpu_options or pod.annotations or init_containers(pod):
            return False
        if pod.resources and config.topology_scope == "container":
            return False  # one container has all tokens
        return bool(requested_tokens(pod)) and config.topology_policy == "single-numa-node"

    def claim_gpus(self, pod) -> None:
        claimed = []
        for container in lasting(pod):
            for numa in self.random.choices(self.managers.machine.numa_nodes, k=self.random.choice([1, 2])):
                claimed.append(ClaimedDevice(DRIVER, str(len(claimed)), numa, (container.name,)))
        self.worker.devices.claims[pod.uid] = PodClaims(tuple(claimed))

    @property
    def has_waiting_claims(self) -> bool:
        """Whether a pod with claims can take released CPUs. The extender then waits for the next report."""
        pods = self.worker.state.pods
        return any(pods[uid].unplaced or pods[uid].degraded for uid in self.worker.devices.claims.keys() & pods.keys())

    def resize(self, name) -> None:
        pod = self.worker.pods[name]
        *others, last = pod.containers
        if "cpu" not in last.resources.limits:
            return
        size = last.resources.limits | amounts(f"cpu={self.random.choice([2, 4, 8, 12])}")
        last = replace(last, resources=replace(last.resources, requests=size, limits=size))
        pod = replace(pod, containers=(*others, last))
        if pod.resources:
            pod = self.with_pod_resources(pod)
        explanation = self.explain(pod)
        self.worker.run(pod)
        self.check_explanation(explanation, name)
        if explanation.encoded["resize"]:
            record = self.worker.state.pods[name]
            assert explanation.verdict.admitted == (not record.degraded and not record.unplaced)
            assert ("misaligned" in explanation.text) == self.is_misaligned(name)

    def end(self, name) -> None:
        worker, has_waiting_claims = self.worker, self.has_waiting_claims
        foreseen = self.rebuild().release([name])
        for by_pod in (worker.pods, worker.devices.pods, worker.devices.tokens, worker.devices.claims, self.taken):
            by_pod.pop(name, None)
        worker.run()
        if not has_waiting_claims:
            assert self.list_allocations(foreseen.state.grants) == self.list_allocations(worker.state.grants)
            assert foreseen.inventory.unpinned == self.rebuild().inventory.unpinned

    def check_tokens(self) -> None:
        """Each free CPU has a free token on its NUMA node, unless a resize waits for it."""
        state, manager = self.worker.state, self.managers.cpu
        free = manager.usable(state.grants.cpu.default - manager.reserved)
        cpus = Counter(manager.topology.by_id[cpu].numa for cpu in free)
        tokens = Counter(token.numa_node for token in self.list_free_tokens()[1] if token.numa_node is not None)
        assert tokens <= cpus
        if self.worker.devices.has_tokens and not any(map(waiting_target, state.pods.values())):
            assert tokens == cpus


def run_history(seed) -> None:
    print("seed", seed)
    history = History(seed)
    for number in range(12):
        step = history.random.choice([history.arrive, history.arrive, history.resize, history.end])
        if step == history.arrive or len(history.worker.pods) < 2:
            history.arrive(f"p{number}")
        else:
            step(history.random.choice(list(history.worker.pods)))
        history.check_tokens()


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param([13, 15], id="quick"),
        pytest.param([1, 3, 6, 12, 20, 24, 37, 41, 42], id="long", marks=pytest.mark.long),
        pytest.param(range(200), id="exhaustive", marks=pytest.mark.exhaustive),
    ],
)
def test_predictions_agree_with_the_agent(seeds):
    for seed in seeds:
        run_history(seed)
