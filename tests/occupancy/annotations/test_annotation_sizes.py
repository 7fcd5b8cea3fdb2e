"""A node's annotations do not grow with its devices, and stay below the API server's limit."""

import json
from dataclasses import replace

import pytest

from pinfold.model.device_counts import CountedDevices
from pinfold.model.devices import NodeDevices
from pinfold.model.occupancy import ADMISSION, STATUS_ANNOTATION
from pinfold.occupancy.annotations.admission_inputs import decode_admission_inputs
from pinfold.occupancy.annotations.allocations import ALLOCATIONS
from pinfold.occupancy.annotations.pod_state import PodState
from pinfold.occupancy.annotations.publish import limit_node_annotations
from pinfold.occupancy.annotations.status import AgentMode, AgentStatus, PodPinning, decode_agent_status
from pinfold.reconcile.decision_log.records import decode_node_devices, encode_node_devices
from pinfold.support.parsing.fields import FieldError
from tests.harness.nodes import node
from tests.occupancy.cluster.agents import Worker
from tests.policies.cpu_machines import regular
from tests.tools.kubectl.rules.fitting import GPU, fit, fit_on_node, spec

API_SERVER_LIMIT = 262_144
STATUS = AgentStatus("0.4.0", True, AgentMode.ENFORCING, "", (), True, {}, {})


def worker_with(allocatable, held=()):
    devices = NodeDevices({"p": {"app": {GPU: held}}}, allocatable, True)
    return Worker(node(regular(16, numa=2)), devices=devices)


def annotations(worker):
    return worker.topology()["metadata"]["annotations"]


def size(texts):
    return sum(len(key) + len(text.encode()) for key, text in texts.items())


def test_57000_devices_are_published_as_counts_and_read_back():
    masks = (0,) * 1000 + (1,) * 28_000 + (2,) * 27_000 + (3,) * 1000
    many = annotations(worker_with({GPU: masks}, held=(1,) * 5000))
    assert size(many) < size(annotations(worker_with({GPU: (1,) * 8}))) + 100
    assert json.loads(many[ADMISSION])["devices"]["free"] == {GPU: {"": 1000, "0": 23_000, "1": 27_000, "0-1": 1000}}
    devices = decode_admission_inputs(many[ADMISSION]).devices
    assert (devices.allocatable, len(devices.free[GPU])) == ({GPU: masks}, 52_000)


@pytest.mark.parametrize("counts", [{"0": 10**12}, {"0": -1}, {"x": 1}, {"5000": 1}, {"0": "1"}, [[0]]])
def test_damaged_counts_are_rejected(counts):
    inputs = json.loads(annotations(worker_with({GPU: (1,) * 100}))[ADMISSION])
    inputs["devices"]["free"][GPU] = counts
    with pytest.raises(FieldError):
        decode_admission_inputs(json.dumps(inputs))


def test_fit_is_unknown_if_the_inputs_are_too_large_to_publish():
    worker = worker_with({f"{'x' * 200}.example.com/r{n}": (1,) for n in range(700)})
    assert size(annotations(worker)) < API_SERVER_LIMIT
    found = fit(worker, 2, {})
    assert found.fits == "Unknown"
    assert "omitted" in repr(found)


def test_allocations_are_omitted_before_the_admission_inputs():
    published = limit_node_annotations(STATUS, "a" * 150_000, "b" * 120_000)
    assert (published[ADMISSION], ALLOCATIONS in published) == ("a" * 150_000, False)


def test_status_says_that_it_omits_the_static_pods():
    pods = {f"p{n}": PodPinning(PodState.UNPLACED, "x" * 1000) for n in range(300)}
    published = limit_node_annotations(replace(STATUS, static_pods=pods), "a", "b")
    assert size(published) < API_SERVER_LIMIT
    assert "static pods" in decode_agent_status(published[STATUS_ANNOTATION]).problems[0]


def test_publishing_and_admitting_do_not_visit_each_device(monkeypatch):
    def fail(_):
        raise AssertionError("the devices were visited one by one")

    monkeypatch.setattr(CountedDevices, "__iter__", fail)
    worker = worker_with({GPU: CountedDevices({1: 28_500, 2: 28_500})}, held=CountedDevices({1: 26_000}))
    found = [fit_on_node(worker, spec("2", {GPU: amount}), allocatable={GPU: "57000"}) for amount in ("4096", "31001")]
    assert [each.fits for each in found] == ["Yes", "No"]


def test_decision_log_counts_devices_instead_of_listing_them():
    held, every = CountedDevices({1: 150, 2: 150}), CountedDevices({1: 57_000, 2: 200, 4: 100, 6: 90})
    devices = NodeDevices({"a": {"app": {GPU: held}}}, {GPU: every})
    text = json.dumps(encode_node_devices(devices))
    assert len(text) < 1000
    assert decode_node_devices(json.loads(text)) == devices
