"""Polling a kubelet that has thousands of devices, and that lists them in another order each time."""

from contextlib import contextmanager

import pytest

from pinfold.podresources import upstream as podresources_upstream
from pinfold.podresources.upstream import UpstreamAccess, UpstreamPoller
from pinfold.support.servers.loop import ServingLoop
from tests.harness.waiting import wait_for_value
from tests.podresources.kubelets import Kubelet, device, holding, serving

GPU, NIC = "example.com/gpu-memory", "example.com/nic"
DEVICES = [device(GPU, f"gpu-{number}", numa=number % 2) for number in range(2000)]


class Node:
    def __init__(self):
        self.kubelet = Kubelet(holding("a", *DEVICES[:10]), devices=list(DEVICES))
        self.uids, self.awaited = frozenset({"first"}), set()

    def add_pod(self, uid):
        """Return the devices from the poll that follows a new pod."""
        self.uids |= {uid}
        self.poller.request_poll()
        wait_for_value(lambda: uid in self.poller.devices().uids, expected=True)
        return self.poller.devices()


@contextmanager
def polled(path, period_seconds=3600):
    node = Node()
    with serving(node.kubelet, path / "kubelet.sock"), ServingLoop() as loop:
        access = UpstreamAccess(path / "kubelet.sock", period_seconds, timeout_seconds=30)
        node.poller = UpstreamPoller(
            loop, access, lambda: node.uids, lambda: None, get_awaited_resources=lambda: node.awaited
        )
        node.poller.start()
        wait_for_value(lambda: node.poller.has_responded, expected=True)
        yield node
        node.poller.stop()


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A node that is polled only when a pod is added."""
    monkeypatch.setattr(podresources_upstream, "FIRST_QUIET_SECONDS", 3600)
    with polled(tmp_path) as node:
        yield node


def test_new_pod_causes_no_request_for_a_large_inventory(node):
    node.kubelet.pods.append(holding("b", DEVICES[11]))
    node.awaited = {GPU}
    assert node.add_pod("b").nodes["default", "b"] == {"main": {GPU: (0b10,)}}
    assert node.kubelet.asked_for_devices == 1


@pytest.mark.parametrize("is_assigned", [False, True])
def test_inventory_is_requested_for_a_resource_that_it_lacks(node, is_assigned):
    node.kubelet.devices.append(nic := device(NIC, "nic-0", numa=1))
    if is_assigned:
        node.kubelet.pods.append(holding("b", nic))
    else:
        node.awaited = {NIC}
    assert node.add_pod("b").allocatable_nodes[NIC] == (0b10,)


def test_devices_in_another_order_are_not_decoded_again(node):
    before, node.awaited = node.poller.devices(), {NIC}
    node.kubelet.devices.reverse()
    node.kubelet.pods = [holding("a", *reversed(DEVICES[:10]))]
    after = node.add_pod("b")
    assert node.kubelet.asked_for_devices == 2
    assert after.allocatable_nodes is before.allocatable_nodes
    assert after.pods["default", "a"] is before.pods["default", "a"]


def test_other_devices_of_a_pod_with_the_same_name_are_noticed(node):
    node.kubelet.pods = [holding("a", *DEVICES[1:10], device(GPU, "gpu-0", numa=1))]
    assert node.add_pod("b").nodes["default", "a"] == {"main": {GPU: (0b01,) * 4 + (0b10,) * 6}}


def test_lost_device_is_noticed_without_a_new_pod(tmp_path):
    with polled(tmp_path, period_seconds=0.05) as node:
        del node.kubelet.devices[-1]
        wait_for_value(lambda: len(node.poller.devices().allocatable_nodes[GPU]), 1999)
