"""A node with a simulated kubelet that assigns devices and resizes pods, beside the agent's real decisions."""

import copy
from dataclasses import replace

from pinfold.model.devices import NodeDevices
from pinfold.model.state import Resize, ResizeState
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.parts.scheduler.rules.placement import PodPlacer, decode_pending_pod
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.pods import encode_pod
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.tokens.cpu_tokens import decide_tokens
from tests.harness.nodes import named
from tests.harness.pods import app
from tests.occupancy.cluster.agents import NOW, Worker

GPU = "example.com/gpu"


def job(name, cpus, gpus=0, *, memory=1, tokens=0, burstable=False, **fields):
    devices = " ".join(f"{resource}={count}" for resource, count in ((GPU, gpus), (CPU_TOKENS, tokens)) if count)
    requests = f"cpu={cpus} memory={memory}Gi {devices}"
    return replace(named(name, app(requests, devices if burstable else requests)), **fields)


def requested(pod, resource):
    return sum(
        each.resources.requests[resource].number for each in pod.containers if resource in each.resources.requests
    )


def document(pod, node_name="", **status):
    qos = "Guaranteed" if "cpu" in pod.containers[0].resources.limits else "Burstable"
    return {**encode_pod(replace(pod, node_name=node_name)), "status": {"qosClass": qos, **status}}


def pending(pod):
    return decode_pending_pod(document(pod))


class Node:
    """The kubelet has the policy single-numa-node, and acts at once. The agent acts only in `reconcile`.

    gpus: the number on each NUMA node.
    """

    def __init__(self, managers=None, gpus=(0, 0), *, name="n1", has_tokens=False, placement=None):
        every = {GPU: tuple(1 << node for node, count in enumerate(gpus) for _ in range(count))} if any(gpus) else {}
        kubelet = {"kubelet_policy": "single-numa-node", "kubelet_scope": "container", "has_tokens": has_tokens}
        devices = NodeDevices({}, every, True, wait_seconds=1e9, **kubelet)
        self.worker, self.placement = (
            Worker(managers, name=name, in_pod=False, devices=devices),
            placement or PodPlacer(),
        )
        self.gpus, self.assigned, self.tokens = gpus, {}, {}
        self.pods, self.deferred, self.clock = {}, {}, 0.0
        self.report()

    def copy(self):
        """Return the node as it is, with an extender of its own."""
        other = copy.copy(self)
        other.worker, other.placement = copy.copy(self.worker), PodPlacer()
        for name in ("assigned", "tokens", "pods", "deferred"):
            setattr(other, name, dict(getattr(self, name)))
        return other

    def show(self, pod, **options):
        self.placement.put_pod(document(pod, self.worker.name), NOW, **options)

    def bind(self, pod):
        """Return whether the kubelet admits the pod."""
        if gpus := int(requested(pod, GPU)):
            count, taken = int(requested(pod, CPU_TOKENS)), frozenset().union(*self.tokens.values())
            tokens = decide_tokens(self.worker.managers, self.worker.state, self.worker.devices) if count else ()
            for node, total in enumerate(self.gpus):
                free = [
                    each.id for each in tokens if each.is_healthy and each.numa_node == node and each.id not in taken
                ]
                used = sum(held.count(1 << node) for held in self.assigned.values())
                if total - used >= gpus and len(free) >= count:
                    self.assigned[pod.uid] = (1 << node,) * gpus
                    self.tokens |= {pod.uid: frozenset(free[:count])} if count else {}
                    break
            else:
                return False
        self.pods[pod.uid] = pod
        self.show(pod)
        return True

    def run(self, *pods):
        """Bind these pods one after another, and report the result."""
        for pod in pods:
            assert self.bind(pod)
            self.reconcile()
        self.report()
        return self

    def free_cpus(self, *, without=""):
        """Return what is left of the node's total, as the kubelet counts it."""
        used = sum(requested(pod, "cpu") for uid, pod in self.pods.items() if uid != without)
        return self.worker.capacity.allocatable["cpu"].number - used

    def resize(self, pod):
        self.deferred[pod.uid] = pod
        self.show(pod)
        self._retry_resizes()

    def _retry_resizes(self):
        for uid, pod in list(self.deferred.items()):
            if requested(pod, "cpu") <= self.free_cpus(without=uid):
                self.pods[uid] = self.deferred.pop(uid)

    def terminate(self, uid):
        self.pods[uid] = replace(self.pods[uid], deletion_timestamp="2027-01-01T00:00:00Z")
        self.show(replace(self.deferred.pop(uid, self.pods[uid]), deletion_timestamp="2027-01-01T00:00:00Z"))

    def end(self, uid, *, is_shown=True):
        pod = self.pods.pop(uid)
        for each in (self.deferred, self.assigned, self.tokens):
            each.pop(uid, None)
        if is_shown:
            self.show(pod, is_deleted=True)
        self._retry_resizes()

    def reconcile(self, *, reads_devices=True):
        """Run one pass of the agent, which handles all events since the last one."""
        worker, known = self.worker, self.pods.keys() & (self.pods if reads_devices else self.worker.devices.pods)
        worker.devices = replace(
            worker.devices,
            pods={uid: {"app": {GPU: held}} for uid, held in self.assigned.items() if uid in known},
            tokens={uid: ids for uid, ids in self.tokens.items() if uid in known},
        )
        resizes = {uid: Resize(ResizeState.DEFERRED, desired=pod) for uid, pod in self.deferred.items()}
        wanted = [DesiredPod(pod, "apiserver", resize=resizes.get(uid, Resize())) for uid, pod in self.pods.items()]
        self.clock += 1
        seen = Observation(wanted, now_seconds=self.clock, devices=worker.devices)
        worker.state = decide(worker.managers, worker.capacity, worker.state, seen, {}).state

    def publish(self):
        worker = self.worker
        worker.pods, worker.state = dict(self.pods), replace(worker.state, generation=worker.state.generation + 1)
        worker.show()
        return worker.topology()

    def report(self, published=None):
        problem = self.placement.put_report(published or self.publish(), NOW)
        assert problem == "", problem

    def is_placed(self, uid):
        return self.worker.state.pods[uid].unplaced is None

    def reason(self, pod):
        return self.placement.check(pending(pod), self.worker.name).reason

    def preempts(self, pod, *victims):
        return self.placement.is_worth_preempting(pending(pod), self.worker.name, victims)
