"""A judged node whose agent has the chart's two pod sources, and publishes reports, annotations and PodResources."""

import json
import time
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import replace

from pinfold.daemon.publish.reporter import Reporter
from pinfold.model.cgroup_names import Driver
from pinfold.model.queue import POD_GROUP_ANNOTATION, QUEUE_LABEL
from pinfold.occupancy.annotations.publish import StatusBuilder
from pinfold.occupancy.delivery.newest_report import ReportMailbox
from pinfold.occupancy.delivery.options import WriterOptions
from pinfold.occupancy.delivery.pod_annotations import NOT_PINNED, PLACEMENT, SHORTAGE, STATUS, PodAnnotationWriter
from pinfold.occupancy.formats.report import OccupancyEncoder
from pinfold.occupancy.rules.report import NodeIdentity
from pinfold.pods.sources.listed_pods import PodCache
from pinfold.pods.sources.source import PodSourceRunner
from pinfold.policies.pods import kai
from pinfold.status.series import Counters
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from tests.daemon.enforce.judged_node import JudgedNode
from tests.daemon.enforce.remembering_node import remembering_node
from tests.daemon.enforce.stepped_agent import SteppedAgent
from tests.daemon.systemd_node import KERNELS
from tests.occupancy.delivery.report_cluster import Cluster, serving

SOURCES = ("kubelet", "apiserver")
UNLABELED = ("", "", None, None)


def encode_metadata(queue, group, preemptible, gpus):
    labels = {
        QUEUE_LABEL: queue,
        kai.PREEMPTIBILITY_LABEL: {True: "preemptible", False: "non-preemptible"}.get(preemptible),
    }
    annotations = {POD_GROUP_ANNOTATION: group, kai.FRACTION: gpus and str(gpus)}
    return {
        "labels": {key: text for key, text in labels.items() if text},
        "annotations": {key: text for key, text in annotations.items() if text},
    }


class AnnotationSink:
    """Runs the writers of the pod annotations in the loop's thread, so that a history repeats exactly."""

    name = "kubernetes"

    def __init__(self, cluster: Cluster) -> None:
        self.report = None
        options, server = (
            WriterOptions(pods_per_second=1e9, delay_seconds=0, start_seconds=0),
            HTTPClient(ConnectionSettings(cluster.url)),
        )
        self._writers = [
            PodAnnotationWriter(annotation, server, options, ReportMailbox(), time.monotonic, print)
            for annotation in (PLACEMENT, NOT_PINNED, SHORTAGE, STATUS)
        ]

    def deliver(self, report, observed_at) -> bool:
        for writer in self._writers:
            if self.report is None:
                writer.resync_with_server(report.node)
            writer.write(report)
            while writer.has_backlog:
                writer.write(report)
        self.report = report
        return True


class PublishingNode(JudgedNode):
    """Each source shows a pod's newest labels only once it is told to. Only the sources wake the loop, apart from NRI."""

    def __init__(self, node, config, cluster):
        super().__init__(node, config)
        self.cluster = cluster
        self.labels = defaultdict(lambda: UNLABELED)  # by UID: the arguments of `encode_metadata`
        self.shown = {name: defaultdict(lambda: UNLABELED) for name in SOURCES}
        self.caches = {name: PodCache(name) for name in SOURCES}
        self.feeds = {}
        self.sink = None

    # --- the agent ---

    def start_agent(self, *, answering=SOURCES):
        self.tell("the agent starts, and hears from", answering)
        self.feeds = {name: PodSourceRunner(name, lambda: 3600.0, lambda: None) for name in SOURCES}
        self.sink = AnnotationSink(self.cluster)
        statuses = StatusBuilder(in_pod=True)
        reporter = Reporter(NodeIdentity("worker-1"), (self.sink,), Counters(), status_builder=statuses)
        feeds = list(self.feeds.values())
        self.agent = SteppedAgent(self.node, self.config, self.disk, self.runtime_name, feeds=feeds, reporter=reporter)
        self.node.on_report = lambda: None
        for feed in feeds:
            feed.start(self.agent.inbox.notify)
            self.agent._stack.callback(feed.stop)
        self.answer(*answering)
        self.agent.start()

    def restart_agent(self, *, answering=SOURCES):
        self.agent.close()
        self.start_agent(answering=answering)
        self.agent.drain()

    # --- the sources ---

    def answer(self, *sources):
        for name in sources:
            self.feeds[name].publish(self.caches[name].build_source_view(time.monotonic()))

    def fail(self, source):
        self.tell(source, "fails")
        self.feeds[source].publish(replace(self.feeds[source].view(), fault="connection refused"))

    def _list_answering(self):
        return [name for name, feed in self.feeds.items() if not feed.view().is_stale]

    def _put(self, source, pod):
        encoded = self.delivered[pod]
        metadata = encoded["metadata"] | encode_metadata(*self.shown[source][pod.uid])
        self.caches[source].put({**encoded, "metadata": metadata})

    def deliver(self, pod):
        self.delivered[pod] = self.in_transit[pod].popleft()
        self.cluster.pods.setdefault(pod.uid, {"uid": pod.uid, "annotations": {}, "managers": []})
        for source in SOURCES:
            self._put(source, pod)
        self.answer(*self._list_answering())

    def relabel(self, pod, labels, sources=SOURCES):
        """Set the pod's queue, group, preemptibility and GPU fraction, and let these sources show them."""
        self.tell("label", pod.uid, labels, "in", sources)
        self.labels[pod.uid] = labels
        for source in sources:
            self.shown[source][pod.uid] = labels
            if pod in self.delivered:
                self._put(source, pod)
        self.answer(*self._list_answering())

    def delete_pod(self, pod, *, by_force=False):
        super().delete_pod(pod, by_force=by_force)
        self.cluster.pods.pop(pod.uid, None)
        for cache in self.caches.values():
            cache.mark_deleted(pod.uid)
        self.answer(*self._list_answering())

    # --- what is published ---

    def read_report(self):
        report = json.loads(OccupancyEncoder().encode(self.sink.report))
        return {key: value for key, value in report.items() if key not in ("epoch", "generation", "time")}

    def read_labels(self, pod):
        entry = self.read_report()["pods"][pod.uid]
        return entry["queue"], entry["podGroup"], entry.get("preemptible"), entry.get("gpus")

    def read_published(self):
        return {
            "report": self.read_report(),
            "node annotations": {key: json.loads(text) for key, text in self.sink.report.status.node.items()},
            "pod annotations": {name: dict(pod["annotations"]) for name, pod in self.cluster.pods.items()},
            "PodResources": self.agent.publisher.answers,
        }


@contextmanager
def publishing_node(folder, config, caplog):
    cluster = Cluster()
    with (
        serving(cluster),
        remembering_node(folder, Driver.CGROUPFS, KERNELS[-1]) as node,
        PublishingNode(node, config, cluster).judging(caplog) as judged,
    ):
        yield judged
