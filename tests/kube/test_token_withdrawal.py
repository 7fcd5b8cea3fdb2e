"""The plugin stops only while the Node shows no tokens and no bound pod waits for the kubelet."""

from __future__ import annotations

import pytest

from agent.kube.access import ConnectionSettings
from agent.kube.client import HTTPClient
from agent.kube.token_withdrawal import withdraw_tokens
from agent.model.podresources import CPU_TOKENS
from tests.kube.servers import served

SPEC = {"containers": [{"resources": {"limits": {CPU_TOKENS: "2"}}}]}
ADMITTED = {"metadata": {}, "spec": SPEC, "status": {"startTime": "2026-01-01T00:00:00Z"}}
BOUND = {"metadata": {}, "spec": SPEC, "status": {}}
WITHOUT_TOKENS = {"metadata": {}, "spec": {"containers": [{}]}, "status": {}}


@pytest.mark.parametrize(
    ("rounds", "waits"),
    [
        pytest.param([("0", [ADMITTED, WITHOUT_TOKENS])], 1, id="idle"),
        pytest.param([("128", []), ("0", [])], 2, id="the kubelet restores the amount"),
        pytest.param([("0", [BOUND]), ("0", [BOUND]), ("0", [ADMITTED])], 3, id="a pod is on its way"),
        pytest.param([("0", [BOUND])] * 9, 6, id="the kubelet hangs"),
    ],
)
def test_plugin_stops_after_the_node_has_stopped_attracting_pods(rounds, waits):
    steps = []

    def answer(asked, to):
        if asked.method == "PATCH":
            assert (asked.path, asked.body) == (
                "/api/v1/nodes/n1/status",
                {"status": {"allocatable": {CPU_TOKENS: "0"}}},
            )
            steps.append("hide")
            return to.json({})
        amount, pods = rounds[steps.count("wait") - 1]
        return to.json({"items": pods, "status": {"allocatable": {CPU_TOKENS: amount}}})

    with served(answer) as server:
        client = HTTPClient(ConnectionSettings(server.url))
        withdraw_tokens(client, "n1", lambda: steps.append("stop"), lambda _: steps.append("wait"))
    assert steps == ["hide", "wait"] * waits + ["stop", "hide"]
