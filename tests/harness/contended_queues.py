"""Small clusters whose queues compete for the GPUs of one node."""

from tests.parts.queues.manifests import QUEUE, Document, node, pod, queue, template


def competing_queues(*names: str) -> list[Document]:
    """Return one node with 8 GPUs, and queues that each request all of them."""
    return [node("n1"), *(pod(name, template(8, {QUEUE: name})) for name in names)]


FLAT = [queue("a"), queue("b"), *competing_queues("a", "b")]


def contended_cluster(
    high_quota: int = 8, high_priority: int = 200, preemptibility: str = "preemptible"
) -> list[Document]:
    """Return a cluster in which `low` fills the only node within its quota, and `high` has a pending job for all of it."""
    return [
        node("n1"),
        queue("high", high_quota, priority=high_priority),
        queue("low", 8),
        pod("running", template(8, {QUEUE: "low", "kai.scheduler/preemptibility": preemptibility}, nodeName="n1")),
        pod("urgent", template(8, {QUEUE: "high"})),
    ]
