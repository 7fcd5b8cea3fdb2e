"""Which pods need CPU tokens, and whether their requests cover the CPUs beside their devices."""

import pytest

from pinfold.model.token_resource import CPU_TOKENS
from pinfold.reconcile.tokens.token_requests import TokenRequest, classify_token_requests
from tests.harness.nodes import named, node
from tests.harness.pods import app
from tests.occupancy.cluster.agents import Worker
from tests.policies.cpu_machines import regular

GPU = "example.com/gpu"


def pod(*containers):
    return named("a", *(app(f"memory=1Gi {asks}", f"memory=1Gi {asks}", f"c{n}") for n, asks in enumerate(containers)))


def classify(worker):
    return [request for _, request in classify_token_requests(worker.managers, worker.state, [GPU])]


@pytest.mark.parametrize(
    ("scope", "containers", "expected"),
    [
        pytest.param("container", ["cpu=2"], None, id="no device"),
        pytest.param("container", ["cpu=2 example.com/fuse=1"], None, id="a device without a NUMA node"),
        pytest.param("container", [f"cpu=2 {GPU}=0"], None, id="zero devices"),
        pytest.param("container", [f"cpu=500m {GPU}=1"], None, id="not pinned"),
        pytest.param("container", [f"cpu=99 {GPU}=1"], TokenRequest.MISSING, id="unplaced"),
        pytest.param("container", [f"cpu=2 {GPU}=1 {CPU_TOKENS}=0"], TokenRequest.MISSING, id="zero tokens"),
        pytest.param("container", [f"cpu=2 {GPU}=1", f"cpu=2 {CPU_TOKENS}=4"], TokenRequest.TOO_SMALL, id="elsewhere"),
        pytest.param("pod", [f"cpu=2 {GPU}=1", f"cpu=2 {CPU_TOKENS}=4"], TokenRequest.WRITTEN, id="the pod's total"),
        pytest.param("pod", [f"cpu=2 {GPU}=1 {CPU_TOKENS}=2", "cpu=2"], TokenRequest.TOO_SMALL, id="half of the pod"),
    ],
)
def test_request_must_cover_the_cpus_that_are_aligned_with_a_device(scope, containers, expected):
    managers = node(regular(16, numa=2), topology_policy="best-effort", topology_scope=scope)
    assert classify(Worker(managers, pod(*containers))) == ([] if expected is None else [expected])


def test_pod_that_has_grown_needs_no_more_tokens():
    worker = Worker(node(regular(16, numa=2), topology_policy="best-effort"), pod(f"cpu=2 {GPU}=1 {CPU_TOKENS}=2"))
    worker.run(pod(f"cpu=4 {GPU}=1 {CPU_TOKENS}=2"))
    assert len(worker.state.grants.cpu.held_by("a")) == 4
    assert classify(worker) == [TokenRequest.WRITTEN]
