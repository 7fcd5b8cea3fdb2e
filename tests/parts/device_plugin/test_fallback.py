"""A list that may be outdated makes the kubelet reject no pod."""

import pytest

from pinfold.daemon.inbox import Inbox
from pinfold.parts.device_plugin.fallback import build_fallback
from pinfold.parts.device_plugin.in_agent import AgentPlugin
from pinfold.proto import deviceplugin_v1beta1_pb2 as api
from tests.harness.waiting import wait_for_value, wait_until
from tests.parts.device_plugin.node import plugin_node, tokens

STRICT = "single-numa-node"


def listed(*free):
    """Return the list for NUMA nodes with 8 CPUs, of which pods without tokens leave this many."""
    response = api.ListAndWatchResponse()
    for node, count in enumerate(free):
        label = {"nodes": [{"ID": node}]}
        for index in range(32):
            response.devices.add(ID=f"{node}-{index}", health="Healthy", topology=label if index < count else None)
        for index in range(8):
            response.devices.add(ID=f"{node}-x{index}", health="Unhealthy", topology=None if index < count else label)
    return response


@pytest.fixture
def node(tmp_path):
    with plugin_node(tmp_path) as node, node.kubelet.running():
        yield node


@pytest.mark.parametrize(
    ("policy", "free"),
    [(STRICT, (32, 32)), ("restricted", (8, 8)), ("", (8, 8)), ("best-effort", (2, 0)), ("none", (2, 0))],
)
def test_fallback_labels_what_the_kubelets_policy_needs(policy, free):
    last = listed(2, 0)
    fallback = build_fallback(last, policy)
    assert fallback == build_fallback(fallback, policy) == listed(*free)
    assert last == listed(2, 0)


def test_saved_list_of_0_5_0_is_advertised_as_its_fallback(node):
    node.directory.subdirectory.mkdir()
    node.directory.saved_tokens.write_bytes(listed(2, 0).SerializeToString())
    node.start_process()
    wait_for_value(node.kubelet.healthy, {0: 8, 1: 8})


def test_last_list_of_a_stopping_agent_is_the_fallback(node):
    node.start_agent()
    node.agent.publish(tokens(2), STRICT)
    wait_for_value(node.kubelet.healthy, {0: 2})
    node.agent.begin_stopping()
    wait_for_value(node.kubelet.healthy, {0: 64})


@pytest.mark.long
def test_fallback_is_advertised_while_only_the_reconcile_loop_is_stalled(node):
    inbox = Inbox()
    node.start_process()
    wait_until(lambda: node.kubelet.plugin)
    node.agent = AgentPlugin(node.loop, node.directory, lambda: None, inbox.is_loop_stalled)
    node.agent.start()
    node.agent.publish(tokens(2), STRICT)
    wait_for_value(node.kubelet.healthy, {0: 2})
    inbox.next_request(0)
    wait_for_value(node.kubelet.healthy, {0: 64})
    wait_for_value(lambda: inbox.next_request(0) or node.kubelet.healthy(), {0: 2})
