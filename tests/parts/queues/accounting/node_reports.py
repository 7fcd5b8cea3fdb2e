"""Builders for node reports in the form that agents send."""

from pinfold.parts.queues.accounting.node_report import NodeReport


def changes(before: NodeReport, after: NodeReport) -> NodeReport:
    """Return the incremental report from `before`, the last acknowledged full report, to `after`."""
    return NodeReport(
        after.node,
        after.stamp,
        before.stamp,
        {uid: pod for uid, pod in after.pods.items() if before.pods.get(uid) != pod},
        tuple(uid for uid in before.pods if uid not in after.pods),
        {} if before.allocatable == after.allocatable else after.allocatable,
        after.boot_id,
    )
