"""Several simulated nodes and the scheduler extender's view of them. Each node has 3 + 4 assignable CPUs by default."""

from dataclasses import replace

from pinfold.parts.scheduler.rules.pending import decode_pending_pod
from pinfold.parts.scheduler.rules.placement import PodPlacer
from pinfold.pods.formats.pods import encode_pod
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.occupancy.cluster.agents import NOW, Worker

VOLUME = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}


def build_pod(name, cpus):
    return named(name, guaranteed(str(cpus), "1Gi"))


def pending(name, cpus, **spec):
    document = encode_pod(build_pod(name, cpus))
    return decode_pending_pod({**document, "spec": {**document["spec"], **spec}})


class Pool:
    """nodes: the CPUs of each node's pods, in the order of their arrival. The pods of node a are named a0, a1 and so on."""

    def __init__(self, managers=None, **nodes):
        self.placement, self.workers = PodPlacer(), {}
        for name, sizes in nodes.items():
            pods = [build_pod(f"{name}{index}", cpus) for index, cpus in enumerate(sizes)]
            self.workers[name] = Worker(managers, *pods, name=name, in_pod=False)
            for pod in pods:
                self.show(pod, name, is_initial=True)
            self.placement.put_report(self.workers[name].topology(), NOW)

    def show(self, pod, node, **options):
        self.placement.put_pod(encode_pod(replace(pod, node_name=node)), NOW, **options)

    def end(self, node, name):
        self.show(self.workers[node].pods[name], node, is_deleted=True)

    def filter(self, pod, names=None, now=NOW):
        """Return the reason of each node that fails, and "" for each that passes."""
        passed, failed = self.placement.filter(pod, list(names or self.workers), now)
        return dict.fromkeys(passed, "") | failed

    def best(self, pod, names=None, now=NOW):
        """Return the nodes with the highest score."""
        scores = self.placement.score(pod, self.placement.filter(pod, list(names or self.workers), now)[0])
        return sorted(name for name, score in scores.items() if score == max(scores.values()))

    def woken(self):
        return [pod.name for pod in iter(self.placement.pop_pod_with_room, None)]
