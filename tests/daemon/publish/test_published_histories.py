"""Generated histories of a node. Whenever it is at rest, it has published what a fresh agent would.

To see the events of a history, run its test with `-s`. `PINFOLD_HISTORY_SEEDS=100-400` selects other seeds.
"""

import os
import random

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from pinfold.model.quantity import Quantity
from tests.daemon.enforce.judged_node import GUARANTEED, NODE_MIB, STATIC_MEMORY, configure, machine  # noqa: F401
from tests.daemon.enforce.remembering_node import POD, Size
from tests.daemon.publish.publishing_node import SOURCES, publishing_node

SHAPES = [  # the QoS class, the millicores of each container, and those of the pod
    (GUARANTEED, {"app": 2000}, 0),
    (GUARANTEED, {"app": 5000}, 0),
    (GUARANTEED, {"app": 7000, "side": 100}, 0),
    (GUARANTEED, {"init": 3000, "app": 1000}, 0),
    (GUARANTEED, {"init": 1000, "app": 500}, 0),
    (GUARANTEED, {"app": 1000, "side": 0}, 3000),
    (GUARANTEED, {"app": 500}, 0),
    (QOSClass.BURSTABLE, {"app": 100}, 0),
]
MAX_PODS = 6
ROUNDS = 4
STEPS = 25  # in each round


class History:
    def __init__(self, node, draw):
        self.node = node
        self.draw = draw
        self.count = 0

    @property
    def pods(self):
        return [pod for pod in self.node.node.pods.values() if not pod.is_deleted]

    def take_step(self):
        self.run_kubelet_event()
        self.draw.choices([self.node.catch_up, self.node.agent.step, self.interrupt], [12, 6, 1])[0]()

    def run_kubelet_event(self):
        started = [pod for pod in self.pods if not pod.next_container]
        starting = [pod for pod in self.pods if pod.next_container]
        events = [(self.relabel, self.pods)] * 3 + [(self.resize, started)] * 5 + [(self.advance, starting)] * 6
        events += [(self.delete, list(self.node.node.pods.values())), (self.restart, started)]
        event, pods = self.draw.choice(events)
        if pods and self.draw.random() < 0.9:
            event(self.draw.choice(pods))
        elif len(self.pods) < MAX_PODS:
            self.count += 1
            qos, millis, pod_millis = self.draw.choice(SHAPES)
            self.node.bind_pod(f"p{self.count:02}", millis, qos, pod_millis)

    def interrupt(self):
        """Let one source fail, or let the kubelet go on without the agent."""
        if self.draw.random() < 0.3:
            self.node.fail(self.draw.choice(SOURCES))
        else:
            self.node.agent.close()
            for _ in range(self.draw.randrange(4)):
                self.run_kubelet_event()
            self.node.start_agent(answering=self.draw.choice([SOURCES, SOURCES, SOURCES[:1], SOURCES[1:]]))
        self.node.agent.drain()
        self.run_kubelet_event()
        self.node.answer(*SOURCES)

    def advance(self, pod):
        for _ in range(self.draw.randint(1, 4)):
            if pod.next_container:
                self.node.advance_pod(pod)
        self.node.send_status(pod)

    def relabel(self, pod):
        values = [("", "prod", "research"), ("", "job"), (None, True, False), (None, 0.5)]
        sources = self.draw.choice([SOURCES, SOURCES[:1], SOURCES[1:]])
        self.node.relabel(pod, tuple(map(self.draw.choice, values)), sources)

    def restart(self, pod):
        if pod.actual == pod.allocated:
            self.node.stop(pod, "app")
            self.node.send_status(pod)
            if self.draw.random() < 0.7:
                self.node.create_and_start(pod, "app")

    def delete(self, pod):
        self.node.deliver_all(pod)
        self.node.delete_pod(pod, by_force=not (pod.next_container or pod.is_deleted) and self.draw.random() < 0.3)

    def resize(self, pod):
        """Take a pod through some steps of a resize."""
        if not pod.requested or self.draw.random() < 0.3:
            millis = self.draw.choice((500, 1000, 2000, 4000, 7000, 9000))
            if POD in pod.allocated:
                self.node.request_resize(pod, pod_level=pod.allocated["app"].millis + millis)
            else:
                self.node.request_resize(pod, app=Size(millis, self.draw.choice((64, 64, 1200, NODE_MIB + 64))))
        if pod.requested and self.draw.random() < 0.8:
            verdict = self.draw.choices(["", "Deferred", "Infeasible"], [6, 1, 1])[0]
            self.node.decide_resize(pod, verdict, is_blocked=self.draw.random() < 0.2)
        if pod.actual != pod.allocated and self.draw.random() < 0.8:
            self.node.apply_resize(pod)

    def check_at_rest(self):
        node = self.node
        for pod in self.pods:
            node.relabel(pod, node.labels[pod.uid])
        node.catch_up()
        published = node.read_published()

        # A fresh agent reads the same state, so the facts that the state has from the pods are compared with the pods.
        entries = published["report"]["pods"]
        assert entries.keys() <= node.node.pods.keys()  # one that was deleted by force stays while it has its CPUs
        for pod in self.pods:
            assert node.read_labels(pod) == node.labels[pod.uid], pod.uid
            requested = Quantity.parse(entries[pod.uid]["requested"]["cpu"]).milli_value()
            assert requested == pod.request_millis(pod.allocated | pod.requested), pod.uid

        node.agent.close()
        for stored in node.cluster.pods.values():
            stored["annotations"].clear()
        node.start_agent()
        node.agent.drain()
        assert not (differences := list(list_differences(published, node.read_published()))), "\n".join(differences)


def list_differences(published, fresh, path=""):
    if isinstance(published, dict) and isinstance(fresh, dict):
        for key in sorted({*published, *fresh}):
            yield from list_differences(published.get(key), fresh.get(key), f"{path}/{key}")
    elif published != fresh:
        yield f"{path} is {published}, but a fresh agent has {fresh}"


def list_seeds():
    if chosen := os.environ.get("PINFOLD_HISTORY_SEEDS"):
        return list(CPUSet.parse(chosen))
    return [pytest.param(seed, marks=[pytest.mark.long(light=True)] if seed else []) for seed in range(12)]


@pytest.mark.parametrize("seed", list_seeds())
def test_node_at_rest_has_published_what_a_fresh_agent_would(tmp_path, machine, caplog, seed):  # noqa: F811
    draw = random.Random(seed)
    settings = {
        "topologyManagerPolicy": draw.choice(["best-effort", "single-numa-node"]),
        "topologyManagerScope": draw.choice(["container", "pod"]),
        **draw.choice([STATIC_MEMORY, {}]),
    }
    config = configure(tmp_path, machine, draw.choice(["share", "wait"]), **settings)
    with publishing_node(tmp_path, config, caplog) as node:
        history = History(node, draw)
        for _ in range(ROUNDS):
            for _ in range(STEPS):
                history.take_step()
            history.check_at_rest()
