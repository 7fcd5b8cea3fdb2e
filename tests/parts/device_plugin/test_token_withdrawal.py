"""The plugin stops only while the Node shows no tokens, long before the kubelet restores them, and after bound pods."""

import pytest

from pinfold.model.token_resource import CPU_TOKENS
from pinfold.parts.device_plugin.token_withdrawal import withdraw_tokens
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from tests.support.kube.servers import served

SPEC = {"containers": [{"resources": {"limits": {CPU_TOKENS: "2"}}}]}
ADMITTED = {"metadata": {}, "spec": SPEC, "status": {"startTime": "2026-01-01T00:00:00Z"}}
BOUND = {"metadata": {}, "spec": SPEC, "status": {}}
WITHOUT_TOKENS = {"metadata": {}, "spec": {"containers": [{}]}, "status": {}}


class Cluster:
    """A Node whose kubelet restores the tokens every ten seconds, and admits a pod at a given time. Time is simulated."""

    def __init__(self, first_update, admitted_at):
        self.now, self.next_update, self.admitted_at = 0.0, first_update, admitted_at
        self.amount, self.at_stop = "128", None

    def sleep(self, seconds):
        self.now += seconds
        if self.now >= self.next_update:
            self.amount = "128"
            self.next_update += 10

    def stop(self):
        self.at_stop = {"amount": self.amount, "time": self.now, "until update": self.next_update - self.now}

    def answer(self, asked, to):
        if asked.method == "PATCH":
            assert asked.path == "/api/v1/nodes/n1/status"
            self.amount = asked.body["status"]["allocatable"][CPU_TOKENS]
        pods = [WITHOUT_TOKENS, ADMITTED if self.now >= self.admitted_at else BOUND]
        to.json({"items": pods, "status": {"allocatable": {CPU_TOKENS: self.amount}}})

    def withdraw(self):
        with served(self.answer) as server:
            withdraw_tokens(HTTPClient(ConnectionSettings(server.url)), "n1", self.stop, self.sleep, lambda: self.now)
        return self.at_stop


@pytest.mark.parametrize("first_update", [0.1, 1.05, 2.01, 10.4])
def test_plugin_stops_soon_after_an_update_by_the_kubelet(first_update):
    stopped = Cluster(first_update, admitted_at=0).withdraw()
    assert stopped["amount"] == "0"
    assert stopped["until update"] > 8


def test_plugin_waits_for_a_pod_that_is_on_its_way():
    assert 4 <= Cluster(first_update=0.5, admitted_at=4).withdraw()["time"] < 5


def test_plugin_stops_before_systemd_kills_the_agent_if_the_kubelet_hangs():
    stopped = Cluster(first_update=1000, admitted_at=1000).withdraw()
    assert (stopped["amount"], stopped["time"] < 14) == ("0", True)
