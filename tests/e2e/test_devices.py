"""CPUs beside devices, with a real kubelet that is shown two NUMA nodes."""

from __future__ import annotations

import pytest

from agent.model.cpuset import CPUSet
from tests.e2e.node import POLLING
from tests.e2e.numa_node import GPU, NUMA_CPUS, allocatable, device_pod, numa_agent, numa_worker, status
from tests.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]  # the first test builds the image


def test_cpus_follow_the_gpus_that_the_kubelet_assigns(cluster):
    def cpus_of(name):
        return next((each["containers"][0]["cpus"] for each in status(cluster)["pods"] if each["name"] == name), "")

    upstream = {"upstream": {"waitSeconds": 30}}
    with (
        numa_worker(cluster, "topologyManagerPolicy: single-numa-node\n"),
        numa_agent(cluster, topologyManagerPolicy="single-numa-node", podResources=upstream),
    ):
        assert allocatable(cluster)["cpu"] == "30"
        # The first pod takes all GPUs of NUMA node 0, which still has CPUs for the second.
        for name, numa_cpus in zip(("first", "second"), NUMA_CPUS, strict=True):
            cluster.apply(device_pod(name, 2, {GPU: 4}))
            cpus = CPUSet.parse(wait_until(lambda name=name: cpus_of(name), f"the CPUs of {name}", **POLLING))
            assert (len(cpus), cpus <= numa_cpus) == (2, True)
