"""Checks node fit for a list of pods."""

from pinfold.model.state import PodRecord
from pinfold.policies.node_fit import PodAmounts, check_node_fit


def check_fit_beside(node, running, pod, amounts=None):
    """Raise OutOfResource if the pod does not fit beside the running pods."""
    others = {each.uid: PodRecord(each) for each in running}
    requests = (amounts or PodAmounts()).sum_requests(others, lambda record: record.pod)
    check_node_fit(node, len(others), requests, pod)
