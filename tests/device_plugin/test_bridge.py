"""The upgrade hook waits for the temporary plugin pods, but not forever."""

from __future__ import annotations

import pytest

from agent.kube.access import ConnectionSettings
from agent.kube.client import HTTPClient
from agent.migration.plugin_bridge import wait_for_pods
from tests.kube.servers import served

FORBIDDEN, NEW = None, {}


def ready(count):
    return {"observedGeneration": 1, "desiredNumberScheduled": 3, "numberReady": count}


@pytest.mark.parametrize(
    ("statuses", "unready_nodes", "problem"),
    [
        ([FORBIDDEN, NEW, ready(2), ready(3)], 0, ""),
        ([ready(1), ready(2)], 1, ""),
        ([ready(2)] * 4, 0, "pods that are not ready: 1"),
    ],
)
def test_hook_ends_when_the_pods_of_all_ready_nodes_run(statuses, unready_nodes, problem):
    sleeps = []

    def answer(asked, to):
        assert asked.path == "/apis/apps/v1/namespaces/ns/daemonsets"
        status = statuses[len(sleeps)]
        to.json({"items": [{"status": status}]}, 403 if status is FORBIDDEN else 200)

    with served(answer) as server:
        client = HTTPClient(ConnectionSettings(server.url))
        assert wait_for_pods(client, "ns", unready_nodes, sleeps.append, lambda: 40.0 * len(sleeps)) == problem
        assert len(server.asked) == len(statuses)
