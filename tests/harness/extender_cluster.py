"""One simulated node and the scheduler extender's view of it."""

from dataclasses import replace

from pinfold.parts.scheduler.rules.placement import PodPlacer, decode_pending_pod
from pinfold.pods.formats.pods import encode_pod
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.occupancy.cluster.agents import NOW, Worker


def pinned(name, *cpus, memory="1Gi", **fields):
    return replace(named(name, *(guaranteed(str(n), memory, f"c{i}") for i, n in enumerate(cpus))), **fields)


def pending(pod):
    return decode_pending_pod(encode_pod(pod))


class Cluster:
    """One node and the extender's view of it. Nothing reaches the agent or the extender until a test says so."""

    def __init__(self, *pods, managers=None, **options):
        self.worker, self.placement = Worker(managers, *pods, **{"in_pod": False, **options}), PodPlacer()
        for pod in pods:
            self.show(pod, is_initial=True)
        self.report()

    def show(self, pod, status=None, node_name="n1", **options):
        document = encode_pod(replace(pod, node_name=node_name))
        self.placement.put_pod({**document, "status": status or {}}, NOW, **options)

    def report(self, document=None, now=NOW):
        return self.placement.put_report(document or self.worker.topology(), now)

    def end_on_agent(self, *pods):
        for pod in pods:
            del self.worker.pods[pod.name]
        self.worker.run()

    def reason(self, *cpus, **fields):
        return self.placement.check(pending(pinned("new", *cpus, **fields)), "n1").reason

    def reject(self, pod):
        assert self.placement.filter(pending(pod), ["n1"], NOW)[0] == []

    def woken(self):
        return [pod.name for pod in iter(self.placement.pop_pod_with_room, None)]
